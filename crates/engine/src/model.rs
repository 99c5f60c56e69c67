//! Loading of a GGUF language model, with its metadata, digest and prompt tokenization.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::conversation::{ChatMessageRef, Role};
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::model_store::index::model_digest;
use bizra_proof::bytes::to_hex;
use bizra_proof::digest::sha256_hex;
use candle_core::quantized::GgmlDType;
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tracing::warn;

use crate::chat_template::{ChatTemplate, RenderedPrompt, TemplateError};
use crate::constraint::{GrammarConstraint, GrammarConstraintFactory};
use crate::encoding::VocabularyError;
use crate::files::{FileSetFingerprint, ModelBytes, model_files};
use crate::gguf::{GgufHeader, GgufHeaderError};
use crate::inspect::model_name_from_path;
use crate::layout;
use crate::metadata::{GgufMetadata, MetadataError};
use crate::network::{Hyperparameters, Transformer};
use crate::session::{ForwardPassError, InferenceSession};
use crate::vocabulary::{PromptSegment, Vocabulary};
use crate::weights::{WeightsError, read_supported_architecture, read_transformer};

/// Maximum length of a model name taken from metadata, in characters.
const NAME_CHARS_MAX: usize = 128;

/// Location of a model's GGUF data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ModelSource {
    /// Path of a model on disk.
    Path(PathBuf),
    /// Model embedded in the binary.
    Embedded {
        /// Name of the model, used in errors.
        name: &'static str,
        /// The bytes of a GGUF file.
        bytes: &'static [u8],
        /// Precomputed SHA-256 of `bytes`, in hex. Hashing at run time would page the whole model into memory.
        digest: Option<&'static str>,
    },
}

impl ModelSource {
    /// Returns the path or embedded name, for use in errors.
    #[must_use]
    pub fn display_name(&self) -> String {
        match self {
            Self::Path(path) => path.display().to_string(),
            Self::Embedded { name, .. } => (*name).to_owned(),
        }
    }
}

/// Cached digest of a model, valid while the fingerprint of its files is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedModelDigest {
    /// Fingerprint of the files when they were hashed; `None` for an embedded model.
    pub fingerprint: Option<FileSetFingerprint>,
    /// Hash that identifies the model in signed answers; see [`model_digest`].
    pub digest: String,
}

/// Error loading a model, with the model's path or name.
#[derive(Debug, thiserror::Error)]
#[error("model {model}: {kind}")]
pub struct LoadError {
    /// The path, or the name of an embedded model.
    pub model: String,
    /// Cause of the failure.
    #[source]
    pub kind: Box<LoadErrorKind>,
}

/// Cause of a failure to load a model.
#[derive(Debug, thiserror::Error)]
pub enum LoadErrorKind {
    /// The file cannot be read.
    #[error("{0}; specify the path of a GGUF file with --model or inference.edge.model")]
    Unreadable(#[from] io::Error),
    /// The path is a directory or a device.
    #[error(
        "not a regular file; specify the path of a GGUF file with --model or inference.edge.model"
    )]
    NotAFile,
    /// A shard or another file of the model is missing.
    #[error("{0} is missing; all files of a model must be in one directory")]
    MissingFile(String),
    /// The file is part of a split GGUF model, but is not the first shard or lacks the first shard's file name.
    #[error(
        "file is shard {number} of {count}; specify the first shard, named NAME-00001-of-{count:05}.gguf, with the others in the same directory"
    )]
    Shard {
        /// Shard number, starting at 1.
        number: usize,
        /// Total number of shards according to the header.
        count: usize,
    },
    /// Valid GGUF file that is not a model, such as a projector or a LoRA adapter.
    #[error("this GGUF file is {0}, not a model")]
    NotAModel(&'static str),
    /// The encoder model (for embeddings) is invalid or unsupported.
    #[error("{0}")]
    Encoder(String),
    /// Invalid GGUF header.
    #[error("{0}")]
    Header(#[from] GgufHeaderError),
    /// Missing or mistyped metadata.
    #[error("{0}")]
    Metadata(#[from] MetadataError),
    /// Invalid or unsupported vocabulary.
    #[error("cannot load the vocabulary: {0}")]
    Vocabulary(#[from] VocabularyError),
    /// Invalid or unsupported hyperparameters or tensors.
    #[error("{0}")]
    Weights(#[from] WeightsError),
}

impl LoadErrorKind {
    /// Whether the file may be valid, and merely unsupported by the built-in engine.
    pub(crate) fn is_unsupported(&self) -> bool {
        matches!(
            self,
            Self::Header(GgufHeaderError::TensorType { .. })
                | Self::Vocabulary(
                    VocabularyError::UnsupportedModel(_) | VocabularyError::Pretokenizer(_)
                )
                | Self::Weights(WeightsError::Architecture(_) | WeightsError::Feature(_))
        )
    }
}

/// Properties of a loaded model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelProperties {
    /// Value of `general.name`, otherwise the file stem.
    pub name: String,
    /// Parameter count.
    pub parameters: u64,
    /// Quantization type, such as `Q4_K_M`.
    pub quantization: String,
    /// Context length (prompt plus answer), in tokens.
    pub context_length: usize,
    /// Total file size, in bytes.
    pub bytes: u64,
}

/// Decoder-only language model loaded by the built-in engine. Cheap to clone; the weights are shared and immutable.
#[derive(Clone, Debug)]
pub struct EdgeModel {
    properties: Arc<ModelProperties>,
    transformer: Arc<Transformer>,
    vocabulary: Arc<Vocabulary>,
    template: Arc<Result<Option<ChatTemplate>, TemplateError>>,
    /// Compiler of JSON-schema constraints for this vocabulary, built on the first request for structured output.
    constraint_factory: Arc<OnceLock<Result<GrammarConstraintFactory, String>>>,
    /// Date that chat templates see; `None` uses the current time.
    template_time: Option<Timestamp>,
}

impl EdgeModel {
    /// Loads a model into memory. Blocks while the file is read.
    ///
    /// # Errors
    /// See [`LoadErrorKind`].
    pub fn load(source: &ModelSource) -> Result<Self, LoadError> {
        let loaded = match source {
            ModelSource::Path(path) => ModelBytes::open(path)
                .and_then(|content| load_from_model_bytes(&content, &model_name_from_path(path))),
            ModelSource::Embedded { name, bytes, .. } => {
                load_from_model_bytes(&ModelBytes::Memory(bytes), name)
            }
        };
        loaded.map_err(|kind| LoadError { model: source.display_name(), kind: Box::new(kind) })
    }

    /// Returns the model's name, size, quantization and context length.
    #[must_use]
    pub fn properties(&self) -> &ModelProperties {
        &self.properties
    }

    /// Returns the model's vocabulary and tokenizer.
    #[must_use]
    pub fn vocabulary(&self) -> &Vocabulary {
        &self.vocabulary
    }

    /// Compiles `format` into a constraint for structured output.
    ///
    /// # Errors
    /// If the format cannot be enforced.
    pub(super) fn compile_constraint(
        &self,
        format: &StructuredOutputFormat,
    ) -> Result<GrammarConstraint, String> {
        let factory =
            self.constraint_factory.get_or_init(|| GrammarConstraintFactory::new(&self.vocabulary));
        factory.as_ref().map_err(Clone::clone)?.compile(format)
    }

    /// Sets the time that chat templates use as the current date.
    #[must_use]
    pub fn with_chat_template_time(self, time: Timestamp) -> Self {
        Self { template_time: Some(time), ..self }
    }

    /// Creates a session with an empty KV cache for `capacity` tokens.
    ///
    /// # Errors
    /// If the KV cache cannot be allocated.
    pub fn new_session(&self, capacity: usize) -> Result<InferenceSession<'_>, ForwardPassError> {
        InferenceSession::new(&self.transformer, capacity)
    }

    /// Tokenizes the prompt of `request`. A conversation is rendered with the chat template, or joined by blank lines
    /// if there is none; a completion prompt is used verbatim. A final assistant message is placed after the generation
    /// prompt, as a prefill for the model to continue.
    ///
    /// # Errors
    /// If the chat template is unusable or rejects the conversation.
    pub fn tokenize_prompt(&self, request: &InferenceRequest) -> Result<Vec<u32>, TemplateError> {
        let prefix =
            request.prefix.as_ref().map(|it| PromptSegment { text: &it.text, is_trusted: false });
        let encode = |segments: Vec<PromptSegment<'_>>| {
            Ok(self.vocabulary.encode(&segments.into_iter().chain(prefix).collect::<Vec<_>>()))
        };
        if let Task::Completion(text) = &*request.task {
            // Completion clients apply the template themselves, so their control tokens are parsed.
            let prompt = PromptSegment { text, is_trusted: true };
            return encode(vec![prompt]);
        }
        let mut messages: Vec<ChatMessageRef<'_>> = request.messages().collect();
        let template = match &*self.template {
            Ok(Some(template)) => template,
            Ok(None) => {
                return encode(RenderedPrompt::without_template(&messages).segments());
            }
            Err(error) => return Err(TemplateError::ChatUnsupported(Box::new(error.clone()))),
        };
        let has_prefill = messages.len() > 1 && request.task.prompt_role() == Role::Assistant;
        let prefill = messages.pop_if(|_| has_prefill);
        let now = self.template_time.unwrap_or_else(Timestamp::now);
        let rendered = template.render(&messages, request.reasoning_effort, now)?;
        let mut segments = rendered.segments();
        segments
            .extend(prefill.map(|prefill| PromptSegment { text: prefill.text, is_trusted: false }));
        encode(segments)
    }

    /// Counts the tokens of the partial answer that is appended to the prompt when `request` resumes an interrupted
    /// generation; 0 for other requests. `total_tokens` is the length of [`Self::tokenize_prompt`].
    #[must_use]
    pub fn count_resumed_answer_tokens(
        &self,
        request: &InferenceRequest,
        total_tokens: usize,
    ) -> usize {
        request.prefix.as_ref().map_or(0, |_| {
            let tokens_without_prefix =
                self.tokenize_prompt(&InferenceRequest { prefix: None, ..request.clone() });
            total_tokens.saturating_sub(tokens_without_prefix.map_or(0, |it| it.len()))
        })
    }

    /// Answers a request to the tokenizer.
    ///
    /// # Errors
    /// If a token id is not in the vocabulary.
    pub fn run_tokenizer(&self, request: &TokenizerRequest) -> Result<TokenizerResponse, String> {
        let (vocabulary, mut response) = (&self.vocabulary, TokenizerResponse::default());
        match request {
            TokenizerRequest::Encode { text, adds_special } => {
                response.tokens = vocabulary.encode(&[PromptSegment { text, is_trusted: true }]);
                if !adds_special && vocabulary.starts_with_auto_added_bos(&response.tokens, text) {
                    response.tokens.remove(0);
                }
            }
            TokenizerRequest::Decode(tokens) => {
                response.text = vocabulary.decode(tokens).map_err(|token| {
                    format!(
                        "token id {token} is not below {}, the size of the vocabulary",
                        vocabulary.size()
                    )
                })?;
            }
            TokenizerRequest::Describe => {
                let text = |it: &String| (!it.is_empty()).then(|| it.clone());
                response.bos_token = text(&vocabulary.bos_text);
                response.eos_token = text(&vocabulary.eos_text);
                response.chat_template =
                    self.template.iter().flatten().next().map(|it| it.source().to_owned());
            }
        }
        Ok(response)
    }

    /// Tokenizes `text` without chat template and without parsing control tokens.
    #[must_use]
    pub fn encode(&self, text: &str) -> Vec<u32> {
        self.vocabulary.encode(&[PromptSegment { text, is_trusted: false }])
    }
}

/// Computes the [`model_digest`] of a model's files, or reuses the cached digest `cached` if the files are
/// unchanged.
///
/// # Errors
/// If a file cannot be read.
pub fn compute_model_digest(
    source: &ModelSource,
    cached: Option<&CachedModelDigest>,
) -> Result<CachedModelDigest, LoadErrorKind> {
    let (hashes, fingerprint) = match source {
        ModelSource::Embedded { bytes, digest, .. } => {
            (vec![digest.map_or_else(|| sha256_hex(bytes), str::to_owned)], None)
        }
        ModelSource::Path(path) => {
            let fingerprint = Some(FileSetFingerprint::for_model(path)?);
            if let Some(entry) = cached.filter(|known| known.fingerprint == fingerprint) {
                return Ok(entry.clone());
            }
            (
                model_files(path).iter().map(|it| hash_file(it)).collect::<io::Result<_>>()?,
                fingerprint,
            )
        }
    };
    Ok(CachedModelDigest { fingerprint, digest: model_digest(&hashes) })
}

fn hash_file(path: &Path) -> io::Result<String> {
    let (mut file, mut hasher) =
        (BufReader::with_capacity(1 << 20, File::open(path)?), Sha256::new());
    while let chunk @ [_, ..] = file.fill_buf()? {
        hasher.update(chunk);
        let length = chunk.len();
        file.consume(length);
    }
    Ok(to_hex(&hasher.finalize()))
}

/// Computes a model's digest in the legacy format found in older signed answers: `blake3:` followed by the hash of all
/// its bytes.
///
/// # Errors
/// If a file cannot be read.
pub fn compute_legacy_model_digest(source: &ModelSource) -> Result<String, LoadErrorKind> {
    let hash = match source {
        ModelSource::Embedded { bytes, .. } => blake3::hash(bytes),
        ModelSource::Path(path) => {
            blake3::Hasher::new().update_reader(ModelBytes::open(path)?.reader())?.finalize()
        }
    };
    Ok(format!("blake3:{hash}"))
}

/// Validated contents of a GGUF header (hyperparameters, vocabulary and chat template) of a model that the built-in
/// engine supports.
#[derive(Debug)]
pub(crate) struct ValidatedModelHeader {
    pub(crate) hyperparameters: Hyperparameters,
    vocabulary: Vocabulary,
    /// Compiled chat template; `Ok(None)` if the file has none. After an error the model still supports text
    /// completion.
    pub(crate) template: Result<Option<ChatTemplate>, TemplateError>,
}

/// Validates everything that can be checked without reading the weights. Installing and loading use the same checks, so
/// a model that passed them can be run.
///
/// # Errors
/// See [`LoadErrorKind`].
pub(crate) fn validate_header(header: &GgufHeader) -> Result<ValidatedModelHeader, LoadErrorKind> {
    let metadata = GgufMetadata(&header.metadata);
    // Check the architecture first: an unknown tokenizer usually belongs to one, which is the clearer error.
    read_supported_architecture(metadata)?;
    let vocabulary = Vocabulary::from_metadata(metadata)?;
    let hyperparameters = layout::validate_tensor_layout(header, vocabulary.size())?;
    let template = metadata
        .get_str("tokenizer.chat_template")?
        .map(|source| ChatTemplate::new(source, &vocabulary.bos_text, &vocabulary.eos_text));
    Ok(ValidatedModelHeader { hyperparameters, vocabulary, template: template.transpose() })
}

fn load_from_model_bytes(
    content: &ModelBytes<'_>,
    fallback_name: &str,
) -> Result<EdgeModel, LoadErrorKind> {
    let header = content.header()?;
    let metadata = GgufMetadata(&header.metadata);
    let ValidatedModelHeader { hyperparameters, vocabulary, template } = validate_header(&header)?;
    if let Err(error) = &template {
        warn!(model = fallback_name, %error, "unusable chat template; this model supports only text completion");
    }
    let properties = ModelProperties {
        name: sanitize_model_name(metadata.get_str("general.name")?, fallback_name),
        parameters: header.tensors.values().map(|tensor| tensor.element_count()).sum(),
        quantization: quantization_name(metadata.get_usize("general.file_type")?, &header),
        context_length: hyperparameters.context_length,
        bytes: content.total_bytes(),
    };
    Ok(EdgeModel {
        properties: Arc::new(properties),
        transformer: read_transformer(&header, content.reader(), hyperparameters)?.into(),
        vocabulary: Arc::new(vocabulary),
        template: Arc::new(template),
        constraint_factory: Arc::default(),
        template_time: None,
    })
}

/// Returns the model name `declared_name`, or `fallback` if it is empty, without control characters that would corrupt
/// logs.
pub(super) fn sanitize_model_name(declared_name: Option<&str>, fallback: &str) -> String {
    let sanitize = |name: &str| -> String {
        name.trim().chars().filter(|ch| !ch.is_control()).take(NAME_CHARS_MAX).collect()
    };
    let declared = declared_name.map(sanitize).filter(|name| !name.is_empty());
    declared.unwrap_or_else(|| sanitize(fallback))
}

/// Names of llama.cpp's `llama_ftype` values.
const FILE_TYPES: [(usize, &str); 25] = [
    (0, "F32"),
    (1, "F16"),
    (2, "Q4_0"),
    (3, "Q4_1"),
    (7, "Q8_0"),
    (8, "Q5_0"),
    (9, "Q5_1"),
    (10, "Q2_K"),
    (11, "Q3_K_S"),
    (12, "Q3_K_M"),
    (13, "Q3_K_L"),
    (14, "Q4_K_S"),
    (15, "Q4_K_M"),
    (16, "Q5_K_S"),
    (17, "Q5_K_M"),
    (18, "Q6_K"),
    (19, "IQ2_XXS"),
    (23, "IQ3_XXS"),
    (25, "IQ4_NL"),
    (26, "IQ3_S"),
    (27, "IQ3_M"),
    (29, "IQ2_M"),
    (30, "IQ4_XS"),
    (32, "BF16"),
    (38, "MXFP4"),
];

/// Returns the quantization name of a `general.file_type` value.
pub(crate) fn file_type_name(file_type: Option<usize>) -> Option<&'static str> {
    FILE_TYPES.iter().find(|(code, _)| Some(*code) == file_type).map(|(_, name)| *name)
}

/// Returns the `general.file_type` value of a quantization name.
pub(crate) fn file_type_code(name: &str) -> Option<usize> {
    FILE_TYPES.iter().find(|(_, type_name)| *type_name == name).map(|(code, _)| *code)
}

/// Returns the quantization that `file_type` names, otherwise the tensor type that accounts for the most bytes.
pub(crate) fn quantization_name(file_type: Option<usize>, header: &GgufHeader) -> String {
    file_type_name(file_type)
        .unwrap_or_else(|| ggml_dtype_name(dominant_tensor_dtype(header)))
        .to_owned()
}

fn dominant_tensor_dtype(header: &GgufHeader) -> GgmlDType {
    let bytes_of = |format| {
        header.tensors.values().filter(|t| t.format == format).map(|t| t.bytes).sum::<u64>()
    };
    let formats = header.tensors.values().map(|tensor| tensor.format);
    formats.max_by_key(|format| bytes_of(*format)).unwrap_or(GgmlDType::F32)
}

fn ggml_dtype_name(format: GgmlDType) -> &'static str {
    match format {
        GgmlDType::F32 => "F32",
        GgmlDType::F16 => "F16",
        GgmlDType::BF16 => "BF16",
        GgmlDType::Q4_0 => "Q4_0",
        GgmlDType::Q4_1 => "Q4_1",
        GgmlDType::Q5_0 => "Q5_0",
        GgmlDType::Q5_1 => "Q5_1",
        GgmlDType::Q8_0 => "Q8_0",
        GgmlDType::Q8_1 => "Q8_1",
        GgmlDType::Q2K => "Q2_K",
        GgmlDType::Q3K => "Q3_K",
        GgmlDType::Q4K => "Q4_K",
        GgmlDType::Q5K => "Q5_K",
        GgmlDType::Q6K => "Q6_K",
        GgmlDType::Q8K => "Q8_K",
    }
}
