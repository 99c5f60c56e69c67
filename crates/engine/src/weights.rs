//! Reads and validates a transformer's hyperparameters and weights from a GGUF file.

use std::io::{Read, Seek};
use std::sync::Arc;

use candle_core::quantized::QTensor;
use candle_core::quantized::gguf_file::TensorInfo;
use candle_core::{Device, Tensor};

use crate::gguf::GgufHeader;
use crate::metadata::{GgufMetadata, MetadataError, require_metadata_value};
use crate::network::{Hyperparameters, RopeType, Transformer, TransformerLayer};
use crate::projection::LinearLayer;

/// Supported values of `general.architecture`.
const ARCHITECTURES: [&str; 3] = ["llama", "qwen2", "qwen3"];
/// Maximum number of layers. The largest published dense models have 126.
const LAYERS_MAX: usize = 1024;
/// Maximum head dimension; usual values are 64 to 256. Bounded because memory is allocated for it before the tensor
/// shapes are checked.
const HEAD_DIM_MAX: usize = 4096;

/// Invalid or unsupported hyperparameters or tensors.
#[derive(Debug, thiserror::Error)]
pub enum WeightsError {
    /// A GGUF metadata entry is missing or of the wrong type.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// Unsupported architecture.
    #[error("the architecture {0} is not supported; expected one of: {names}", names = ARCHITECTURES.join(", "))]
    Architecture(String),
    /// Unsupported feature of a known architecture.
    #[error("{0} is not supported by the built-in engine")]
    Feature(String),
    /// A hyperparameter has an invalid value.
    #[error("GGUF metadata {key} is {value}, which is invalid or unsupported")]
    InvalidValue {
        /// Metadata key.
        key: String,
        /// Rejected value.
        value: String,
    },
    /// A tensor is missing.
    #[error("tensor {0} is missing")]
    Missing(String),
    /// A tensor has the wrong dimensions.
    #[error("tensor {tensor} has dimensions {found:?} instead of {expected:?}")]
    Dimensions {
        /// Tensor name.
        tensor: String,
        /// Actual shape, outermost dimension first.
        found: Vec<usize>,
        /// Expected shape.
        expected: Vec<usize>,
    },
    /// A tensor that the architecture does not use. Ignoring it would produce wrong output.
    #[error("tensor {0} is not used by the model's architecture")]
    Unused(String),
    /// Reading a tensor failed.
    #[error("failed to read tensor {tensor}: {error}")]
    Read {
        /// Tensor name.
        tensor: String,
        /// Underlying candle error.
        error: candle_core::Error,
    },
}

/// Reader of named tensors from a GGUF file whose header has passed
/// [`validate_tensor_layout`](crate::layout::validate_tensor_layout).
struct TensorReader<'h, R> {
    header: &'h GgufHeader,
    reader: R,
}

/// Reads the weights that `header` describes from `reader`, for a model with the given `hyperparameters`.
///
/// # Errors
/// See [`WeightsError`].
pub(super) fn read_transformer(
    header: &GgufHeader,
    reader: impl Read + Seek,
    mut hyperparameters: Hyperparameters,
) -> Result<Transformer, WeightsError> {
    let mut source = TensorReader { header, reader };
    if let Some(factors) = source.read_dequantized_if_present("rope_freqs.weight")? {
        for (frequency, factor) in hyperparameters
            .rope_frequencies
            .iter_mut()
            .zip(factors.to_vec1::<f32>().map_err(tensor_error("rope_freqs.weight"))?)
        {
            *frequency /= f64::from(factor);
        }
    }
    let embeddings = Arc::new(source.read_quantized("token_embd.weight")?);
    let output = match header.tensors.contains_key("output.weight") {
        true => source.read_quantized("output.weight")?.into(),
        // Tied embeddings: the LM head reuses the token embedding matrix.
        false => Arc::clone(&embeddings),
    };
    let layers = (0..hyperparameters.layer_count).map(|index| source.read_layer(index));
    Ok(Transformer {
        embeddings,
        layers: layers.collect::<Result<_, _>>()?,
        norm: source.read_dequantized("output_norm.weight")?,
        output: LinearLayer::new(output, None).map_err(tensor_error("output.weight"))?,
        hyperparameters,
    })
}

fn tensor_error(tensor: &str) -> impl Fn(candle_core::Error) -> WeightsError {
    move |error| WeightsError::Read { tensor: tensor.to_owned(), error }
}

/// Returns the value of `general.architecture`.
///
/// # Errors
/// If it is missing or unsupported.
pub(crate) fn read_supported_architecture(
    metadata: GgufMetadata<'_>,
) -> Result<&str, WeightsError> {
    let key = "general.architecture";
    let architecture = require_metadata_value(metadata.get_str(key), key)?;
    match ARCHITECTURES.contains(&architecture) {
        true => Ok(architecture),
        false => {
            let sanitized = architecture.chars().filter(|c| !c.is_control()).take(32).collect();
            Err(WeightsError::Architecture(sanitized))
        }
    }
}

/// Reads the hyperparameters of `architecture` from GGUF metadata.
///
/// # Errors
/// If a hyperparameter is missing or invalid.
pub(super) fn read_hyperparameters(
    metadata: GgufMetadata<'_>,
    architecture: &str,
) -> Result<Hyperparameters, WeightsError> {
    let key = |name: &str| format!("{architecture}.{name}");
    let optional = |name: &str| metadata.get_usize(&key(name));
    let required = |name: &str| require_metadata_value(optional(name), &key(name));
    let invalid_value = |name: &str, value: &dyn ToString| WeightsError::InvalidValue {
        key: key(name),
        value: value.to_string(),
    };
    if optional("expert_count")?.is_some_and(|experts| experts > 0) {
        return Err(WeightsError::Feature("a mixture of experts".to_owned()));
    }
    let hidden_size = required("embedding_length")?;
    let heads = required("attention.head_count")?;
    let kv_heads = optional("attention.head_count_kv")?.unwrap_or(heads);
    if hidden_size == 0 {
        return Err(invalid_value("embedding_length", &hidden_size));
    }
    if heads == 0 {
        return Err(invalid_value("attention.head_count", &heads));
    }
    if kv_heads == 0 || !heads.is_multiple_of(kv_heads) {
        return Err(invalid_value("attention.head_count_kv", &kv_heads));
    }
    let head_dim = optional("attention.key_length")?.unwrap_or(hidden_size / heads);
    if !(2..=HEAD_DIM_MAX).contains(&head_dim) || !head_dim.is_multiple_of(2) {
        return Err(invalid_value("attention.key_length", &head_dim));
    }
    for name in ["attention.value_length", "rope.dimension_count"] {
        if let Some(other) = optional(name)?.filter(|other| *other != head_dim) {
            return Err(invalid_value(name, &other));
        }
    }
    let layer_count = required("block_count")?;
    if layer_count == 0 || layer_count > LAYERS_MAX {
        return Err(invalid_value("block_count", &layer_count));
    }
    let name = "attention.layer_norm_rms_epsilon";
    let epsilon = require_metadata_value(metadata.get_f64(&key(name)), &key(name))?;
    if !(0.0..1.0).contains(&epsilon) {
        return Err(invalid_value(name, &epsilon));
    }
    let context = required("context_length")?;
    // Limit the context to the sliding window, within which it equals full attention.
    let window = optional("attention.sliding_window")?.filter(|window| *window > 0);
    let context = context.min(window.unwrap_or(usize::MAX));
    if context == 0 {
        return Err(invalid_value("context_length", &context));
    }
    Ok(Hyperparameters {
        hidden_size,
        intermediate_size: required("feed_forward_length")?,
        layer_count,
        heads,
        kv_heads,
        head_dim,
        epsilon: epsilon as f32,
        rope_frequencies: read_rope_frequencies(metadata, architecture, head_dim)?,
        rope_type: if architecture == "llama" { RopeType::Interleaved } else { RopeType::NeoX },
        context_length: context,
    })
}

/// Computes the RoPE frequencies, `[head_dim / 2]`, from `rope.freq_base` and optional linear position scaling.
fn read_rope_frequencies(
    metadata: GgufMetadata<'_>,
    architecture: &str,
    head_dim: usize,
) -> Result<Vec<f64>, WeightsError> {
    let key = |name: &str| format!("{architecture}.rope.{name}");
    let read_positive = |name: &str, default: f64| match metadata.get_f64(&key(name))? {
        Some(value) if value <= 0.0 => {
            Err(WeightsError::InvalidValue { key: key(name), value: value.to_string() })
        }
        value => Ok(value.unwrap_or(default)),
    };
    let factor = match metadata.get_str(&key("scaling.type"))? {
        None | Some("none") => 1.0,
        Some("linear") => read_positive("scaling.factor", 1.0)?,
        Some(other) => {
            return Err(WeightsError::Feature(format!("rope scaling of type {other}")));
        }
    };
    let base = read_positive("freq_base", 10_000.0)?;
    let frequency = |pair: usize| base.powf(-((2 * pair) as f64) / head_dim as f64) / factor;
    Ok((0..head_dim / 2).map(frequency).collect())
}

impl<R: Read + Seek> TensorReader<'_, R> {
    fn read_quantized(&mut self, name: &str) -> Result<QTensor, WeightsError> {
        let entry = self.header.tensors.get(name);
        let entry = entry.ok_or_else(|| WeightsError::Missing(name.to_owned()))?;
        let info = TensorInfo {
            ggml_dtype: entry.format,
            shape: entry.dimensions.as_slice().into(),
            offset: entry.offset,
        };
        info.read(&mut self.reader, self.header.data_offset, &Device::Cpu)
            .map_err(|error| WeightsError::Read { tensor: name.to_owned(), error })
    }

    /// Reads a tensor and dequantizes it to `f32`.
    fn read_dequantized(&mut self, name: &str) -> Result<Tensor, WeightsError> {
        self.read_quantized(name)?
            .dequantize(&Device::Cpu)
            .map_err(|error| WeightsError::Read { tensor: name.to_owned(), error })
    }

    fn read_dequantized_if_present(&mut self, name: &str) -> Result<Option<Tensor>, WeightsError> {
        match self.header.tensors.contains_key(name) {
            true => self.read_dequantized(name).map(Some),
            false => Ok(None),
        }
    }

    fn read_linear_layer(&mut self, name: &str) -> Result<LinearLayer, WeightsError> {
        let tensor = format!("{name}.weight");
        let weight = Arc::new(self.read_quantized(&tensor)?);
        let bias = self.read_dequantized_if_present(&format!("{name}.bias"))?;
        LinearLayer::new(weight, bias).map_err(|error| WeightsError::Read { tensor, error })
    }

    fn read_layer(&mut self, index: usize) -> Result<TransformerLayer, WeightsError> {
        let name = |part: &str| format!("blk.{index}.{part}");
        Ok(TransformerLayer {
            attention_norm: self.read_dequantized(&name("attn_norm.weight"))?,
            query: self.read_linear_layer(&name("attn_q"))?,
            key: self.read_linear_layer(&name("attn_k"))?,
            value: self.read_linear_layer(&name("attn_v"))?,
            output: self.read_linear_layer(&name("attn_output"))?,
            query_norm: self.read_dequantized_if_present(&name("attn_q_norm.weight"))?,
            key_norm: self.read_dequantized_if_present(&name("attn_k_norm.weight"))?,
            feed_forward_norm: self.read_dequantized(&name("ffn_norm.weight"))?,
            gate: self.read_linear_layer(&name("ffn_gate"))?,
            up: self.read_linear_layer(&name("ffn_up"))?,
            down: self.read_linear_layer(&name("ffn_down"))?,
        })
    }
}
