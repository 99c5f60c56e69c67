//! Encoders of the BERT family: embedding models such as all-MiniLM-L6-v2, and cross-encoders for rerank.
//!
//! They load from a Hugging Face model directory, or from a GGUF file that [`convert`](crate::convert) wrote.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use bizra_domain::embedding::{
    Embed, EmbedError, EmbedderId, l2_normalize, validate_text_to_embed,
};
use bizra_domain::inference::BackendError;
use bizra_domain::inference::answer::GenerationEndEvent;
use bizra_domain::inference::task::{EmbedOrRerankInput, EncoderOutputVector};
use bizra_domain::name::is_ascii_identifier;
use candle_core::Device;
use candle_core::quantized::gguf_file::TensorInfo;
use serde::Deserialize;
use tokenizers::{Encoding, PostProcessor, Tokenizer, TruncationDirection, TruncationParams};

use crate::embedding::bert::{Bert, BertHyperparameters, Pooling};
use crate::files::{ENCODER_FILES, ModelBytes};
use crate::gguf::Value;
use crate::metadata::{GgufMetadata, require_metadata_value};
use crate::threads::thread_count;

mod bert;
pub(crate) mod tokenizer_file;

pub(crate) use bert::hf_to_gguf_tensor_name;

/// Embedder version. Increment it whenever a code change alters the embedding of any text.
const VERSION: u32 = 1;

/// Maximum sequence length, including special tokens, of an encoder loaded from a directory: the training length of
/// all-MiniLM-L6-v2.
pub const SEQUENCE_TOKENS_MAX: usize = 256;

/// Value of `bert.pooling_type` for mean pooling. The `POOLING_*` constants follow llama.cpp's `llama_pooling_type`.
pub(crate) const POOLING_MEAN: usize = 1;
pub(crate) const POOLING_CLS: usize = 2;
pub(crate) const POOLING_RANK: usize = 4;

/// The GGUF key for a whole `tokenizer.json`.
pub(crate) const TOKENIZER_KEY: &str = "tokenizer.huggingface.json";

/// Target number of tokens per batch. Larger batches no longer fit the CPU cache.
const BATCH_TOKENS: usize = 256;

/// Maximum size of an embedding model's config file, in bytes.
///
/// This limit and those for the tokenizer and weight files are several times the sizes of the largest encoders that are
/// practical on a CPU.
const CONFIG_BYTES_MAX: u64 = 1 << 20;
const TOKENIZER_BYTES_MAX: u64 = 64 << 20;
const WEIGHTS_BYTES_MAX: u64 = 4 << 30;

/// Maximum length of a directory name that is used in the embedder's name, in characters.
const LABEL_CHARS_MAX: usize = 64;

/// Number of bytes of the model's file digest that appear in the embedder's name. Short, because it need not resist
/// deliberate collisions.
const DIGEST_BYTES: usize = 6;

/// Error loading an embedding model from a directory.
#[derive(Debug, thiserror::Error)]
#[error(
    "{folder}: {problem}; an embedding model is a directory with config.json, tokenizer.json and \
     model.safetensors, like the published all-MiniLM-L6-v2"
)]
pub struct EmbedderLoadError {
    /// Path of the directory.
    folder: String,
    /// Description of the problem.
    problem: String,
}

/// Whether a GGUF file is a BERT encoder that the built-in engine can run. The file must embed `tokenizer.json`; GGUF
/// files from other converters keep too little of the tokenizer.
pub(crate) fn is_supported_bert_encoder(metadata: GgufMetadata<'_>) -> bool {
    metadata.get_str("general.architecture") == Ok(Some("bert"))
        && metadata.0.contains_key(TOKENIZER_KEY)
}

/// A loaded embedding or rerank model.
pub(crate) struct BertEncoderModel {
    tokenizer: Tokenizer,
    /// Copy of `tokenizer` that truncates inputs to the context length.
    truncating_tokenizer: Tokenizer,
    context_tokens: usize,
    bert: Bert,
}

impl BertEncoderModel {
    /// Loads a GGUF file for which [`is_supported_bert_encoder`] holds.
    pub(crate) fn from_gguf(content: &ModelBytes<'_>) -> Result<Self, String> {
        let header = content.header().map_err(|error| error.to_string())?;
        let metadata = GgufMetadata(&header.metadata);

        let (mut reader, mut tensors) = (content.reader(), HashMap::new());
        for (name, entry) in &header.tensors {
            let info = TensorInfo {
                ggml_dtype: entry.format,
                shape: entry.dimensions.clone().into(),
                offset: entry.offset,
            };
            let tensor = info
                .read(&mut reader, header.data_offset, &Device::Cpu)
                .and_then(|it| it.dequantize(&Device::Cpu));
            tensors
                .insert(name.clone(), tensor.map_err(|error| format!("tensor {name}: {error}"))?);
        }
        let tokenizer = metadata.get_str(TOKENIZER_KEY).map_err(|error| error.to_string())?;
        let hyperparameters = read_hyperparameters(metadata)?;
        Self::new(
            &hyperparameters,
            hyperparameters.positions_max,
            tokenizer.unwrap_or_default().as_bytes(),
            tensors,
        )
    }

    /// Loads a Hugging Face model directory that contains the [`ENCODER_FILES`].
    pub(crate) fn from_dir(dir: &Path) -> Result<Self, String> {
        let hyperparameters =
            read_hyperparameters(GgufMetadata(&read_config_as_gguf_metadata(dir)?))
                .map_err(|error| format!("config.json: {error}"))?;
        let tokenizer = read_file(dir, "tokenizer.json", TOKENIZER_BYTES_MAX)?;
        let weights = read_file(dir, "model.safetensors", WEIGHTS_BYTES_MAX)?;
        let tensors = candle_core::safetensors::load_buffer(&weights, &Device::Cpu);
        let tensors = tensors.map_err(|error| format!("model.safetensors: {error}"))?;
        let tensors = tensors
            .into_iter()
            .filter_map(|(name, tensor)| Some((hf_to_gguf_tensor_name(&name)?, tensor)));
        Self::new(
            &hyperparameters,
            SEQUENCE_TOKENS_MAX.min(hyperparameters.positions_max),
            &tokenizer,
            tensors.collect(),
        )
    }

    /// Returns the GGUF metadata equivalent to the model in `model_dir`.
    pub(crate) fn metadata_from_dir(model_dir: &Path) -> Result<BTreeMap<String, Value>, String> {
        let mut metadata = read_config_as_gguf_metadata(model_dir)?;
        let context =
            Self::validated_context_length(GgufMetadata(&metadata))?.min(SEQUENCE_TOKENS_MAX);
        metadata.insert("bert.context_length".to_owned(), context.into());
        metadata.insert("general.name".to_owned(), model_label_from_dir(model_dir).as_str().into());
        Ok(metadata)
    }

    /// Checks the hyperparameters, and returns the context length in tokens.
    pub(crate) fn validated_context_length(metadata: GgufMetadata<'_>) -> Result<usize, String> {
        read_hyperparameters(metadata).map(|hyperparameters| hyperparameters.positions_max)
    }

    fn new(
        hyperparameters: &BertHyperparameters,
        context_tokens: usize,
        tokenizer: &[u8],
        tensors: HashMap<String, candle_core::Tensor>,
    ) -> Result<Self, String> {
        let invalid = |error: &dyn fmt::Display| format!("tokenizer.json: {error}");
        let mut tokenizer =
            tokenizer_file::parse_tokenizer_json(tokenizer).map_err(|error| invalid(&error))?;
        let vocab_size = tokenizer.get_vocab_size(true);
        if vocab_size > hyperparameters.vocab_size {
            return Err(invalid(&format!(
                "vocabulary has {vocab_size} tokens, but the model has {}",
                hyperparameters.vocab_size
            )));
        }
        tokenizer.with_padding(None).with_truncation(None).map_err(|error| invalid(&error))?;
        let mut truncating_tokenizer = tokenizer.clone();
        let truncation =
            TruncationParams { max_length: context_tokens, ..TruncationParams::default() };
        truncating_tokenizer.with_truncation(Some(truncation)).map_err(|error| invalid(&error))?;
        let bert = Bert::new(tensors, hyperparameters)
            .map_err(|error| format!("invalid model weights: {error}"))?;
        Ok(Self { tokenizer, truncating_tokenizer, context_tokens, bert })
    }

    /// Runs an embedding or rerank task on all threads, until `should_stop` returns true. Returns one L2-normalized
    /// `[hidden_size]` embedding, or one raw logit, per input.
    pub(crate) fn embed_or_rerank(
        &self,
        task: &EmbedOrRerankInput,
        should_stop: &(dyn Fn() -> bool + Sync),
    ) -> Result<GenerationEndEvent, BackendError> {
        let to_error = |error: &dyn fmt::Display| BackendError::Failed {
            backend: "edge".to_owned(),
            reason: error.to_string(),
        };
        // Truncate each text separately first: otherwise the tokenizer builds every pair of overflow segments.
        let encode = |text: &str| {
            let mut encoding =
                self.tokenizer.encode_fast(text, false).map_err(|error| to_error(&error))?;
            let tokens = encoding.len();
            encoding.truncate(self.context_tokens, 0, TruncationDirection::Right);
            encoding.take_overflowing();
            Ok((encoding, tokens))
        };
        let query = task.query.as_deref().map(encode).transpose()?;
        let special_token_count =
            self.tokenizer.get_post_processor().map_or(0, |it| it.added_tokens(query.is_some()));
        let (mut encodings, mut is_truncated) = (Vec::new(), false);
        for text in &task.inputs {
            if should_stop() {
                return Err(BackendError::Cancelled);
            }
            let (text, tokens) = encode(text)?;
            let tokens =
                tokens + special_token_count + query.as_ref().map_or(0, |(_, tokens)| *tokens);
            if tokens > self.context_tokens && !task.truncate {
                return Err(BackendError::TooLong { tokens, context: self.context_tokens });
            }
            is_truncated |= tokens > self.context_tokens;
            let joined = match &query {
                Some((query, _)) => {
                    self.truncating_tokenizer.post_process(query.clone(), Some(text), true)
                }
                None => self.truncating_tokenizer.post_process(text, None, true),
            };
            let mut encoding = joined.map_err(|error| to_error(&error))?;
            encoding.take_overflowing();
            encodings.push(encoding);
        }
        let tokens: usize = encodings.iter().map(Encoding::len).sum();
        let mut current_batch_tokens = encodings[0].len();
        let batch_tokens = BATCH_TOKENS.min(tokens.div_ceil(thread_count()));
        let batches: Vec<_> = encodings
            .chunk_by(|_, next| {
                let fits = current_batch_tokens < batch_tokens;
                current_batch_tokens = next.len() + if fits { current_batch_tokens } else { 0 };
                fits
            })
            .collect();
        // candle parallelizes only matrix products, so each thread takes whole batches.
        let next_batch = AtomicUsize::new(0);
        let run_batches = || {
            let indices = std::iter::repeat_with(|| next_batch.fetch_add(1, Ordering::Relaxed));
            let indices = indices.take_while(|index| *index < batches.len() && !should_stop());
            indices.map(|index| (index, self.bert.forward(batches[index]))).collect::<Vec<_>>()
        };
        let mut results = std::thread::scope(|scope| {
            let workers: Vec<_> =
                (1..thread_count().min(batches.len())).map(|_| scope.spawn(run_batches)).collect();
            let mut results = run_batches();
            results.extend(
                workers.into_iter().flat_map(|it| {
                    it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                }),
            );
            results
        });
        results.sort_by_key(|(index, _)| *index);
        let mut vectors = Vec::with_capacity(encodings.len());
        for (_, rows) in results {
            let rows = rows.map_err(|error| to_error(&error))?.into_iter().map(EncoderOutputVector);
            vectors
                .extend(rows.map(|row| if task.query.is_some() { row } else { row.normalized() }));
        }
        task.check_vectors(&vectors).map_err(|reason| to_error(&reason))?;
        Ok(GenerationEndEvent::from_vectors(vectors, Some(tokens), is_truncated))
    }
}

/// In-process text embedding model for similarity search in the pattern memory, loaded from a Hugging Face model
/// directory.
pub struct InProcessBertEmbedder {
    id: EmbedderId,
    encoder: BertEncoderModel,
}

impl fmt::Debug for InProcessBertEmbedder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InProcessBertEmbedder").field("id", &self.id).finish_non_exhaustive()
    }
}

impl InProcessBertEmbedder {
    /// Loads the model in `model_dir`. Its id combines the directory name and a digest of the files, so different
    /// weights give a different embedder. Blocks while it reads up to hundreds of megabytes.
    ///
    /// # Errors
    /// [`EmbedderLoadError`] if a file is missing, corrupt or of an unsupported model type, or if a test embedding
    /// fails.
    pub fn load(model_dir: &Path) -> Result<Self, EmbedderLoadError> {
        Self::load_from_dir(model_dir).map_err(|problem| EmbedderLoadError {
            folder: model_dir.display().to_string(),
            problem,
        })
    }

    fn load_from_dir(model_dir: &Path) -> Result<Self, String> {
        let encoder = BertEncoderModel::from_dir(model_dir)?;
        let mut digest = blake3::Hasher::new();
        for name in ENCODER_FILES {
            let bytes = read_file(model_dir, name, WEIGHTS_BYTES_MAX)?;
            // Length-prefixed, so that file boundaries are unambiguous.
            digest.update(&(bytes.len() as u64).to_le_bytes()).update(&bytes);
        }
        let digest = bizra_proof::bytes::to_hex(&digest.finalize().as_bytes()[..DIGEST_BYTES]);
        let id = EmbedderId {
            name: format!("{}@{digest}", model_label_from_dir(model_dir)),
            version: VERSION,
            dimension: encoder.bert.hidden_size(),
        };
        let embedder = Self { id, encoder };
        // Weights may have the right shapes but contain NaN.
        embedder.embed("a text").map_err(|error| format!("test embedding failed: {error}"))?;
        Ok(embedder)
    }
}

impl Embed for InProcessBertEmbedder {
    fn id(&self) -> &EmbedderId {
        &self.id
    }

    fn embed(&self, text: &str) -> Result<Vec<f32>, EmbedError> {
        let to_error = |error: &dyn fmt::Display| EmbedError::Failed(error.to_string());
        let encoding =
            self.encoder.truncating_tokenizer.encode_fast(validate_text_to_embed(text)?, true);
        let encoding = encoding.map_err(|error| to_error(&error))?;
        let pooled = self.encoder.bert.forward(&[encoding]).map_err(|error| to_error(&error))?;
        let components: Vec<f64> = pooled.into_iter().flatten().map(f64::from).collect();
        if components.iter().any(|component| !component.is_finite()) {
            return Err(to_error(&"the embedding contains NaN or infinite values"));
        }
        l2_normalize(&components)
    }
}

/// Relevant fields of a BERT `config.json`.
#[derive(Debug, Deserialize)]
struct BertConfig {
    model_type: String,
    hidden_act: String,
    hidden_size: usize,
    intermediate_size: usize,
    layer_norm_eps: f64,
    max_position_embeddings: usize,
    num_attention_heads: usize,
    num_hidden_layers: usize,
    type_vocab_size: usize,
    vocab_size: usize,
    #[serde(default)]
    position_embedding_type: Option<String>,
}

/// Converts the `config.json` of a BERT model to GGUF metadata.
pub(crate) fn bert_config_to_gguf_metadata(
    config: &[u8],
    pooling_type: usize,
) -> Result<BTreeMap<String, Value>, String> {
    let config: BertConfig = serde_json::from_slice(config).map_err(|error| error.to_string())?;
    let positions = config.position_embedding_type.as_deref().unwrap_or("absolute");
    for (key, found, supported) in [
        ("model_type", &*config.model_type, "bert"),
        ("hidden_act", &*config.hidden_act, "gelu"),
        ("position_embedding_type", positions, "absolute"),
    ] {
        if found != supported {
            return Err(format!(
                "BERT setting {key} is {found:?}, but only {supported:?} is supported"
            ));
        }
    }
    let entries = [
        ("general.architecture", "bert".into()),
        ("bert.block_count", config.num_hidden_layers.into()),
        ("bert.context_length", config.max_position_embeddings.into()),
        ("bert.embedding_length", config.hidden_size.into()),
        ("bert.feed_forward_length", config.intermediate_size.into()),
        ("bert.vocab_size", config.vocab_size.into()),
        ("bert.pooling_type", pooling_type.into()),
        ("bert.attention.head_count", config.num_attention_heads.into()),
        ("bert.attention.layer_norm_epsilon", Value::Float(config.layer_norm_eps)),
        ("bert.attention.causal", Value::Bool(false)),
        ("tokenizer.ggml.token_type_count", config.type_vocab_size.into()),
    ];
    Ok(entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
}

fn read_config_as_gguf_metadata(dir: &Path) -> Result<BTreeMap<String, Value>, String> {
    let config = read_file(dir, "config.json", CONFIG_BYTES_MAX)?;
    bert_config_to_gguf_metadata(&config, read_pooling_type(dir)?)
        .map_err(|error| format!("config.json: {error}"))
}

/// Reads the hyperparameters, within bounds that keep a malicious file from exhausting memory.
fn read_hyperparameters(metadata: GgufMetadata<'_>) -> Result<BertHyperparameters, String> {
    let read_in_range =
        |key: &str, range: std::ops::RangeInclusive<usize>| match require_metadata_value(
            metadata.get_usize(key),
            key,
        ) {
            Ok(number) if range.contains(&number) => Ok(number),
            Ok(number) => Err(format!("GGUF metadata {key} is {number}, not within {range:?}")),
            Err(error) => Err(error.to_string()),
        };
    let key = "bert.attention.layer_norm_epsilon";
    let epsilon =
        metadata.get_f64(key).ok().flatten().filter(|epsilon| *epsilon > 0.0 && *epsilon < 1.0);
    let hyperparameters = BertHyperparameters {
        hidden_size: read_in_range("bert.embedding_length", 1..=4096)?,
        intermediate_size: read_in_range("bert.feed_forward_length", 1..=1 << 14)?,
        epsilon: epsilon.ok_or_else(|| format!("GGUF metadata {key} is not between 0 and 1"))?,
        // Room for the special tokens of a pair, and some text.
        positions_max: read_in_range("bert.context_length", 5..=1 << 16)?,
        heads: read_in_range("bert.attention.head_count", 1..=256)?,
        layers: read_in_range("bert.block_count", 1..=64)?,
        type_vocab_size: read_in_range("tokenizer.ggml.token_type_count", 1..=16)?,
        vocab_size: read_in_range("bert.vocab_size", 1..=1 << 20)?,
        pooling: match read_in_range("bert.pooling_type", 0..=POOLING_RANK)? {
            POOLING_MEAN => Pooling::Mean,
            POOLING_CLS => Pooling::Cls,
            POOLING_RANK => Pooling::Rank,
            other => return Err(format!("bert.pooling_type {other} is not supported")),
        },
    };
    if !hyperparameters.hidden_size.is_multiple_of(hyperparameters.heads) {
        return Err("BERT hidden size is not a multiple of the attention head count".to_owned());
    }
    Ok(hyperparameters)
}

/// Returns the pooling type that sentence-transformers would use for the model in `model_dir`; mean by default.
pub(crate) fn read_pooling_type(model_dir: &Path) -> Result<usize, String> {
    const NAME: &str = "1_Pooling/config.json";
    if !model_dir.join(NAME).exists() {
        return Ok(POOLING_MEAN);
    }
    let bytes = read_file(model_dir, NAME, CONFIG_BYTES_MAX)?;
    let pooling: serde_json::Map<String, serde_json::Value> =
        serde_json::from_slice(&bytes).map_err(|error| format!("{NAME}: {error}"))?;
    let flags = pooling.iter().filter(|(_, is_chosen)| **is_chosen == true);
    let flags = flags.filter_map(|(key, _)| key.strip_prefix("pooling_mode_"));
    let modes: Vec<_> =
        flags.chain(pooling.get("pooling_mode").and_then(|mode| mode.as_str())).collect();
    match modes[..] {
        ["mean_tokens" | "mean"] => Ok(POOLING_MEAN),
        ["cls_token" | "cls"] => Ok(POOLING_CLS),
        _ => Err(format!("{NAME}: only mean and CLS pooling are supported")),
    }
}

/// Returns the directory name if it is valid in an embedder name, otherwise `bert`.
fn model_label_from_dir(model_dir: &Path) -> String {
    let name = model_dir.file_name().and_then(|name| name.to_str());
    let name = name.filter(|name| is_ascii_identifier(name, b"._-", LABEL_CHARS_MAX));
    name.unwrap_or("bert").to_owned()
}

pub(crate) fn read_file(model_dir: &Path, name: &str, bytes_max: u64) -> Result<Vec<u8>, String> {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(model_dir.join(name))?.take(bytes_max + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().map_err(|error| format!("{name}: {error}"))?;
    if bytes.len() as u64 > bytes_max {
        return Err(format!("{name}: file is larger than {bytes_max} bytes"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
