//! Model metadata from a GGUF header, read without loading the weights.

use std::path::Path;

use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::model_store::file_stem;
use serde::{Deserialize, Serialize};

use crate::embedding::{self, BertEncoderModel};
use crate::encoding::token_type;
use crate::files::ModelBytes;
use crate::gguf::{GgufHeader, GgufHeaderError};
use crate::kv_layout::KvLayout;
use crate::metadata::{GgufMetadata, require_metadata_value};
use crate::model::{
    LoadErrorKind, file_type_name, quantization_name, sanitize_model_name, validate_header,
};

/// Prefix, suffix and middle tokens of fill-in-the-middle models: Qwen, StarCoder, DeepSeek, Granite and Code Llama.
const INFILL_TOKENS: [[&str; 3]; 5] = [
    ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"],
    ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"],
    [
        "<\u{ff5c}fim\u{2581}begin\u{ff5c}>",
        "<\u{ff5c}fim\u{2581}hole\u{ff5c}>",
        "<\u{ff5c}fim\u{2581}end\u{ff5c}>",
    ],
    ["<fim-prefix>", "<fim-suffix>", "<fim-middle>"],
    ["\u{2581}<PRE>", "\u{2581}<SUF>", "\u{2581}<MID>"],
];

/// Description of a model, read from its GGUF header without loading the weights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelHeaderInfo {
    /// Value of `general.name`, otherwise the file stem.
    pub name: String,
    /// Value of `general.architecture`, such as `llama`.
    pub architecture: String,
    /// Parameter count; `None` if a tensor has an unsupported ggml type.
    pub parameters: Option<u64>,
    /// Name of the quantization, such as `Q4_K_M`.
    pub quantization: Option<String>,
    /// Context length (prompt plus answer), in tokens.
    pub context_length: usize,
    /// Size of the weights in bytes, which is also their memory use.
    pub weights_bytes: u64,
    /// Size and kind of the KV cache in `llama-server`.
    pub kv_layout: KvLayout,
    /// Reason why the model supports only text completion, if its chat template is unusable.
    pub no_chat_reason: Option<String>,
    /// Whether the chat template mentions `tools`, which indicates tool call support.
    pub supports_tools: bool,
    /// Whether the chat template mentions `think`, which indicates a reasoning model.
    pub supports_reasoning: bool,
    /// Whether the file contains a chat template. llama.cpp's `/props` cannot tell, since it reports a template for
    /// every file.
    pub has_template: bool,
    /// Kind of request that the model is trained for: chat, decision, embedding or rerank.
    pub kind: InferenceRequestKind,
    /// Prefix, suffix and middle tokens, if the model supports fill-in-the-middle.
    pub infill_tokens: Option<[String; 3]>,
    /// Reason why the built-in engine cannot run the model, if it requires llama.cpp.
    pub needs_server: Option<String>,
}

impl ModelHeaderInfo {
    /// Returns the request kinds that the model supports.
    #[must_use]
    pub fn supported_request_kinds(&self) -> Vec<InferenceRequestKind> {
        let infill = self.infill_tokens.as_ref().map(|_| InferenceRequestKind::Infill);
        let completion =
            (self.kind == InferenceRequestKind::Chat).then_some(InferenceRequestKind::Completion);
        [self.kind].into_iter().chain(completion).chain(infill).collect()
    }
}

/// Returns the file name without extension and shard suffix.
pub fn model_name_from_path(path: &Path) -> String {
    file_stem(&path.file_name().unwrap_or_default().to_string_lossy()).to_owned()
}

/// Reads the header of the model at `path`, for [`inspect_models_in_subprocess`](crate::program::inspect_models_in_subprocess).
pub(super) fn inspect_model_at_path(
    path: &Path,
    has_llama_server: bool,
) -> Result<ModelHeaderInfo, LoadErrorKind> {
    let content = ModelBytes::open(path)?;
    if !path.is_dir() {
        return validate_and_describe_model(
            &content,
            &model_name_from_path(path),
            has_llama_server,
        );
    }
    let metadata = BertEncoderModel::metadata_from_dir(path).map_err(LoadErrorKind::Encoder)?;
    describe_model(
        GgufMetadata(&metadata),
        None,
        content.total_bytes(),
        &model_name_from_path(path),
    )
}

/// Reads the header of a GGUF file in memory.
///
/// # Errors
/// When the header is unreadable, truncated, or describes no model.
pub fn inspect_in_memory_gguf(
    bytes: &[u8],
    fallback_name: &str,
) -> Result<ModelHeaderInfo, LoadErrorKind> {
    validate_and_describe_model(&ModelBytes::Memory(bytes), fallback_name, false)
}

/// Returns the text of each token that the model's vocabulary marks as a control token (such as `</s>`) or as the
/// unknown token.
pub(super) fn read_control_tokens(path: &Path) -> Result<Vec<String>, LoadErrorKind> {
    let metadata = ModelBytes::open(path)?.metadata()?;
    let metadata = GgufMetadata(&metadata);
    let texts = metadata.get_strings("tokenizer.ggml.tokens").ok().flatten().unwrap_or_default();
    let types = metadata.get_integers("tokenizer.ggml.token_type").ok().flatten();
    let is_control = |kind: i64| [token_type::CONTROL, token_type::UNKNOWN].contains(&kind);
    let control =
        texts.iter().zip(types.unwrap_or_default()).filter(|(_, kind)| is_control(**kind));
    Ok(control.map(|(text, _)| text.clone()).collect())
}

/// Validates a model file and returns its header information. If llama.cpp is available (`has_llama_server`), a
/// complete file that the built-in engine rejects is still accepted, since llama.cpp supports more variants.
fn validate_and_describe_model(
    content: &ModelBytes<'_>,
    fallback_name: &str,
    has_llama_server: bool,
) -> Result<ModelHeaderInfo, LoadErrorKind> {
    let describe_for_llama_server = |error: LoadErrorKind, metadata, header| {
        let info = describe_model(metadata, header, content.total_bytes(), fallback_name)?;
        if !has_llama_server && !error.is_unsupported() {
            return Err(error);
        }
        Ok(ModelHeaderInfo { needs_server: Some(error.to_string()), ..info })
    };
    let header = match content.header() {
        Ok(header) => header,
        Err(error @ LoadErrorKind::Header(GgufHeaderError::TensorType { .. })) => {
            let metadata = content.metadata()?;
            let info = describe_model(
                GgufMetadata(&metadata),
                None,
                content.total_bytes(),
                fallback_name,
            )?;
            return Ok(ModelHeaderInfo { needs_server: Some(error.to_string()), ..info });
        }
        Err(error) => return Err(error),
    };
    let metadata = GgufMetadata(&header.metadata);
    let validated = match embedding::is_supported_bert_encoder(metadata) {
        true => BertEncoderModel::validated_context_length(metadata)
            .map(|context| (context, None))
            .map_err(LoadErrorKind::Encoder),
        false => validate_header(&header).map(|it| {
            (it.hyperparameters.context_length, it.template.err().map(|error| error.to_string()))
        }),
    };
    let (context_length, no_chat_reason) = match validated {
        Ok(validated) => validated,
        Err(error) => return describe_for_llama_server(error, metadata, Some(&header)),
    };
    Ok(ModelHeaderInfo {
        quantization: Some(quantization_name(metadata.get_usize("general.file_type")?, &header)),
        context_length,
        weights_bytes: header.tensors.values().map(|tensor| tensor.bytes).sum(),
        no_chat_reason,
        ..describe_model(metadata, Some(&header), content.total_bytes(), fallback_name)?
    })
}

/// Describes a model of any architecture. `header` is `None` if the tensor infos are unavailable, as with unsupported
/// ggml types.
fn describe_model(
    metadata: GgufMetadata<'_>,
    header: Option<&GgufHeader>,
    size_bytes: u64,
    fallback_name: &str,
) -> Result<ModelHeaderInfo, LoadErrorKind> {
    let non_model_kind =
        match (metadata.get_str("general.type")?, metadata.get_str("general.architecture")?) {
            (Some("mmproj"), _) | (_, Some("clip")) => Some("a vision projector"),
            (Some("adapter"), _) => Some("a LoRA adapter"),
            (Some("imatrix"), _) => Some("an importance matrix"),
            _ if header.is_some_and(|header| header.tensors.is_empty()) => {
                Some("a file without weights")
            }
            _ => None,
        };
    if let Some(description) = non_model_kind {
        return Err(LoadErrorKind::NotAModel(description));
    }
    let architecture =
        require_metadata_value(metadata.get_str("general.architecture"), "general.architecture")?;
    let count = |name: &str| metadata.get_usize(&format!("{architecture}.{name}")).ok().flatten();
    let has_classifier =
        header.is_some_and(|it| it.tensors.keys().any(|name| name.starts_with("cls.")));
    let kind = match count("pooling_type") {
        _ if metadata.0.contains_key(&format!("{architecture}.decision.type")) => {
            InferenceRequestKind::Decision
        }
        Some(embedding::POOLING_RANK) => InferenceRequestKind::Rerank,
        Some(1..) => InferenceRequestKind::Embedding,
        _ if has_classifier => InferenceRequestKind::Rerank,
        _ if architecture.contains("bert") => InferenceRequestKind::Embedding,
        _ => InferenceRequestKind::Chat,
    };
    // Some models have a separate template for tool use.
    let templates = ["tokenizer.chat_template", "tokenizer.chat_template.tool_use"]
        .map(|key| metadata.get_str(key).ok().flatten());
    Ok(ModelHeaderInfo {
        name: sanitize_model_name(metadata.get_str("general.name")?, fallback_name),
        architecture: architecture.to_owned(),
        parameters: header.map(|it| it.tensors.values().map(|tensor| tensor.element_count()).sum()),
        quantization: file_type_name(metadata.get_usize("general.file_type")?).map(str::to_owned),
        context_length: count("context_length").unwrap_or(4096),
        weights_bytes: size_bytes,
        kv_layout: KvLayout::from_metadata(metadata, architecture),
        no_chat_reason: None,
        supports_tools: templates.iter().flatten().any(|template| template.contains("tools")),
        supports_reasoning: templates.iter().flatten().any(|template| template.contains("think")),
        has_template: templates[0].is_some_and(|template| !template.is_empty()),
        kind,
        infill_tokens: infill_tokens(metadata).filter(|_| kind == InferenceRequestKind::Chat),
        needs_server: None,
    })
}

fn infill_tokens(metadata: GgufMetadata<'_>) -> Option<[String; 3]> {
    let texts = metadata.get_strings("tokenizer.ggml.tokens").ok()??;
    let declared = ["pre", "suf", "mid"].map(|part| {
        texts.get(metadata.get_usize(&format!("tokenizer.ggml.fim_{part}_token_id")).ok()??)
    });
    if let [Some(prefix), Some(suffix), Some(middle)] = declared {
        return Some([prefix, suffix, middle].map(String::clone));
    }
    let is_in_vocabulary = |token: &&str| texts.iter().any(|text| text == token);
    INFILL_TOKENS
        .iter()
        .find(|tokens| tokens.iter().all(is_in_vocabulary))
        .map(|tokens| tokens.map(str::to_owned))
}
