//! Converts a Hugging Face `transformers` model (safetensors) to GGUF, streaming a few tensor rows at a time.
//!
//! Supports the architectures of the built-in engine. llama.cpp and Ollama can load the result too.

mod tokenizer;
mod writer;

use std::collections::BTreeMap;
use std::error::Error;
use std::f64::consts::TAU;
use std::fs::{self, File};
use std::io::{BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use candle_core::quantized::{GgmlDType, QTensor};
use candle_core::{DType, Device, Tensor};
use serde::Deserialize;
use serde_json::Value as Json;

use crate::convert::writer::{TensorHeaderEntry, pad_to_alignment, write_gguf_header};
use crate::embedding::{self, POOLING_RANK, bert_config_to_gguf_metadata, read_file};
use crate::gguf::Value;
use crate::model::file_type_code;

/// Quantizations that can be written, with their approximate bits per weight.
pub const QUANTIZATIONS: [(&str, f64); 8] = [
    ("F32", 32.0),
    ("F16", 16.0),
    ("BF16", 16.0),
    ("Q8_0", 8.5),
    ("Q6_K", 6.6),
    ("Q5_K_M", 5.7),
    ("Q4_K_M", 4.9),
    ("Q4_0", 4.6),
];

/// Config and tokenizer files that a conversion reads in addition to the weights, if present.
pub const SIDE_FILES: [&str; 8] = [
    "config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "generation_config.json",
    "chat_template.jinja",
    "modules.json",
    "sentence_bert_config.json",
    "1_Pooling/config.json",
];

/// Size limit of a config or tokenizer file, or of a safetensors header, in bytes.
pub const SIDE_FILE_BYTES_MAX: u64 = 64 << 20;

/// Tensor elements converted at a time: 16 MiB as `f32`.
const CHUNK_ELEMENTS: usize = 4 << 20;

/// Decoder module names in `transformers` and in GGUF. Per-layer names omit the `model.layers.N.` and `blk.N.`
/// prefixes.
const DECODER_NAMES: [(&str, &str); 14] = [
    ("model.embed_tokens", "token_embd"),
    ("model.norm", "output_norm"),
    ("lm_head", "output"),
    ("input_layernorm", "attn_norm"),
    ("self_attn.q_proj", "attn_q"),
    ("self_attn.k_proj", "attn_k"),
    ("self_attn.v_proj", "attn_v"),
    ("self_attn.o_proj", "attn_output"),
    ("self_attn.q_norm", "attn_q_norm"),
    ("self_attn.k_norm", "attn_k_norm"),
    ("post_attention_layernorm", "ffn_norm"),
    ("mlp.gate_proj", "ffn_gate"),
    ("mlp.up_proj", "ffn_up"),
    ("mlp.down_proj", "ffn_down"),
];

type GgufMetadataEntries = BTreeMap<String, Value>;
type ConvertError = Box<dyn Error + Send + Sync>;

/// Whether `name` is a top-level safetensors weight file: `model.safetensors` or a `model-*` shard.
#[must_use]
pub fn is_weight_file(name: &str) -> bool {
    let stem = name.strip_suffix(".safetensors");
    stem.is_some_and(|stem| stem == "model" || stem.starts_with("model-")) && !name.contains('/')
}

/// Returns the GGUF architecture of the model in `model_dir`. Needs only its [`SIDE_FILES`], not the weights.
///
/// # Errors
/// The reason why the model cannot be converted.
pub fn gguf_architecture(model_dir: &Path) -> Result<&'static str, String> {
    let config = read_json(model_dir, "config.json")?;
    let modules = read_json(model_dir, "modules.json")?;
    let modules: Vec<_> =
        modules.as_array().into_iter().flatten().filter_map(|it| it["type"].as_str()).collect();
    let architecture = match config["model_type"].as_str().ok_or("config.json has no model_type")? {
        "llama" | "mistral" => "llama",
        "qwen2" => "qwen2",
        "qwen3" => "qwen3",
        "bert" => "bert",
        other => {
            return Err(format!(
                "unsupported architecture {other:.32}; only llama, mistral, qwen2, qwen3 and bert can be converted"
            ));
        }
    };
    let class = config["architectures"][0].as_str().unwrap_or_default();
    let labels = config["id2label"].as_object().map_or(2, serde_json::Map::len);
    let is_supported = match class {
        "BertForSequenceClassification" => labels == 1,
        _ if architecture == "bert" => class == "BertModel" || !modules.is_empty(),
        _ => class.ends_with("ForCausalLM") && modules.is_empty(),
    };
    if !is_supported {
        return Err(format!(
            "unsupported model class {class:.64}; expected a causal language model, or a BERT embedding or rerank model"
        ));
    }
    let is_known = |module: &&&str| {
        ["Transformer", "Pooling", "Normalize"].iter().any(|it| module.ends_with(it))
    };
    if let Some(module) = modules.iter().find(|module| !is_known(module)) {
        return Err(format!("sentence-transformers module {module:.64} is not supported"));
    }
    if config["quantization_config"].is_object() {
        return Err(
            "the weights are already quantized (config.json has a quantization_config)".to_owned()
        );
    }
    if !model_dir.join("tokenizer.json").is_file() {
        return Err("tokenizer.json is missing".to_owned());
    }
    Ok(architecture)
}

/// Converts the model in `model_dir` to the GGUF file `output`. `quantization` is one of [`QUANTIZATIONS`].
pub(crate) fn convert_to_gguf(
    model_dir: &Path,
    output: &Path,
    quantization: &str,
    name: &str,
) -> Result<(), ConvertError> {
    let architecture = gguf_architecture(model_dir)?;
    let (mut metadata, tensors) = match architecture {
        "bert" => read_encoder_model(model_dir)?,
        _ => read_decoder_model(model_dir, architecture)?,
    };
    metadata.insert("general.name".to_owned(), name.into());
    metadata.insert(
        "general.file_type".to_owned(),
        file_type_code(quantization).ok_or("unknown quantization")?.into(),
    );
    metadata.insert("general.quantization_version".to_owned(), 2.into());
    let layers = tensors.iter().filter(|it| it.name.ends_with(".ffn_down.weight")).count();
    let has_output = tensors.iter().any(|it| it.name == "output.weight");
    let to_header_entry = |it: &SourceTensor| TensorHeaderEntry {
        name: it.name.clone(),
        dimensions: it.dimensions.clone(),
        format: choose_tensor_type(it, quantization, layers, has_output),
    };
    let header_entries: Vec<_> = tensors.iter().map(to_header_entry).collect();
    let mut file = BufWriter::new(File::create(output)?);
    write_gguf_header(&mut file, &metadata, &header_entries)?;
    for (source, entry) in tensors.iter().zip(&header_entries) {
        source
            .write(entry.format, &mut file)
            .map_err(|error| format!("tensor {}: {error}", source.name))?;
        pad_to_alignment(&mut file, entry.size_bytes())?;
    }
    Ok(file.into_inner()?.sync_all()?)
}

/// Chooses the ggml type of one tensor, following the quantization mixes of llama.cpp's `llama-quantize`.
fn choose_tensor_type(
    tensor: &SourceTensor,
    quantization: &str,
    layer_count: usize,
    has_untied_lm_head: bool,
) -> GgmlDType {
    let name = tensor.name.as_str();
    let keeps_f32 = ["position_embd", "token_types", "cls"].iter().any(|it| name.starts_with(it));
    let (&[_, width], false) = (&tensor.dimensions[..], keeps_f32) else { return GgmlDType::F32 };
    let is_output = name == if has_untied_lm_head { "output.weight" } else { "token_embd.weight" };
    let layer = name.split('.').nth(1).and_then(|layer| layer.parse::<usize>().ok());
    let is_sensitive = (name.contains("attn_v") || name.contains("ffn_down"))
        && layer.is_some_and(|index| {
            index < layer_count / 8
                || index >= 7 * layer_count / 8
                || (index - layer_count / 8) % 3 == 2
        });
    let choices: &[GgmlDType] = match quantization {
        "F32" => &[GgmlDType::F32],
        "F16" => &[],
        "BF16" => &[GgmlDType::BF16],
        "Q8_0" => &[GgmlDType::Q8_0],
        _ if is_output => &[GgmlDType::Q6K, GgmlDType::Q8_0],
        "Q4_0" => &[GgmlDType::Q4_0],
        "Q4_K_M" if !is_sensitive => &[GgmlDType::Q4K, GgmlDType::Q5_0],
        "Q5_K_M" if !is_sensitive => &[GgmlDType::Q5K, GgmlDType::Q5_1],
        _ => &[GgmlDType::Q6K, GgmlDType::Q8_0],
    };
    choices
        .iter()
        .copied()
        .find(|it| width.is_multiple_of(it.block_size()))
        .unwrap_or(GgmlDType::F16)
}

/// Tensor of the model that is being converted, with the name that it gets in the GGUF file.
struct SourceTensor {
    name: String,
    /// Shape, outermost dimension first.
    dimensions: Vec<usize>,
    data: TensorData,
    /// Attention head dimension, set only for query and key weights whose rows must be permuted into llama.cpp's
    /// interleaved RoPE layout.
    rope_head_dim: Option<usize>,
}

enum TensorData {
    File { path: std::path::PathBuf, offset: u64, dtype: DType },
    Values(Vec<f32>),
}

impl SourceTensor {
    fn write(&self, format: GgmlDType, writer: &mut impl Write) -> Result<(), ConvertError> {
        let (path, offset, dtype) = match &self.data {
            TensorData::File { path, offset, dtype } => (path, *offset, *dtype),
            TensorData::Values(values) => {
                return Ok(values.iter().try_for_each(|it| writer.write_all(&it.to_le_bytes()))?);
            }
        };
        let file = File::open(path)?;
        let (rows, width) = (self.dimensions[0], self.dimensions[1..].iter().product::<usize>());
        let chunk_rows =
            (CHUNK_ELEMENTS / width).max(1).next_multiple_of(self.rope_head_dim.unwrap_or(1));
        let row_bytes = width * dtype.size_in_bytes();
        for first in (0..rows).step_by(chunk_rows) {
            let count = chunk_rows.min(rows - first);
            let mut bytes = vec![0; count * row_bytes];
            file.read_exact_at(&mut bytes, offset + (first * row_bytes) as u64)?;
            let mut chunk = Tensor::from_raw_buffer(&bytes, dtype, &[count, width], &Device::Cpu)?;
            if let Some(head_dim) = self.rope_head_dim {
                chunk = chunk
                    .reshape((count / head_dim, 2, head_dim / 2, width))?
                    .transpose(1, 2)?
                    .reshape((count, width))?;
            }
            writer.write_all(&QTensor::quantize(&chunk, format)?.data()?)?;
        }
        Ok(())
    }
}

/// Lists the tensors of all safetensors files in `dir`, sorted by GGUF name. `rename` maps each name, or skips the
/// tensor with `None`.
fn read_tensors(
    dir: &Path,
    rename: impl Fn(&str) -> Result<Option<String>, ConvertError>,
) -> Result<Vec<SourceTensor>, ConvertError> {
    let mut tensors = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if !path.file_name().and_then(|name| name.to_str()).is_some_and(is_weight_file) {
            continue;
        }
        let (mut file, mut length) = (File::open(&path)?, [0; 8]);
        file.read_exact(&mut length)?;
        let length = u64::from_le_bytes(length).min(SIDE_FILE_BYTES_MAX);
        let mut header = Vec::new();
        file.take(length).read_to_end(&mut header)?;
        // Checks that shapes and offsets agree.
        let header: safetensors::tensor::Metadata = serde_json::from_slice(&header)?;
        for (name, info) in header.tensors() {
            let Some(name) = rename(&name)? else { continue };
            let dtype = DType::try_from(info.dtype)?;
            if ![DType::F32, DType::F16, DType::BF16].contains(&dtype)
                || !(1..=2).contains(&info.shape.len())
                || info.shape.contains(&0)
            {
                return Err(format!(
                    "cannot convert tensor {name}: unsupported type {dtype:?} or shape {:?}",
                    info.shape
                )
                .into());
            }
            let data = TensorData::File {
                path: path.clone(),
                offset: 8 + length + info.data_offsets.0 as u64,
                dtype,
            };
            tensors.push(SourceTensor {
                name,
                dimensions: info.shape.clone(),
                data,
                rope_head_dim: None,
            });
        }
    }
    tensors.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(tensors)
}

/// Reads the JSON file `name` in `dir`; `null` if it does not exist.
fn read_json(dir: &Path, name: &str) -> Result<Json, String> {
    if !dir.join(name).exists() {
        return Ok(Json::Null);
    }
    serde_json::from_slice(&read_file(dir, name, SIDE_FILE_BYTES_MAX)?)
        .map_err(|error| format!("{name}: {error}"))
}

fn read_encoder_model(
    model_dir: &Path,
) -> Result<(GgufMetadataEntries, Vec<SourceTensor>), ConvertError> {
    let config = read_json(model_dir, "config.json")?;
    let is_reranker = config["architectures"][0] == "BertForSequenceClassification";
    let pooling = if is_reranker { POOLING_RANK } else { embedding::read_pooling_type(model_dir)? };
    let mut metadata = bert_config_to_gguf_metadata(config.to_string().as_bytes(), pooling)?;
    let mut tensors = read_tensors(model_dir, |name| {
        Ok(embedding::hf_to_gguf_tensor_name(name)
            .filter(|name| is_reranker || !name.starts_with("cls.")))
    })?;
    // GGUF has one context length, the size of the position table. Models are often trained on shorter inputs.
    // sentence-transformers 6 saves that limit with the tokenizer.
    let trained_context = read_json(model_dir, "sentence_bert_config.json")?["max_seq_length"]
        .as_u64()
        .or(read_json(model_dir, "tokenizer_config.json")?["model_max_length"].as_u64());
    let positions = tensors
        .iter_mut()
        .find(|it| it.name == "position_embd.weight")
        .ok_or("the model has no position embeddings")?;
    positions.dimensions[0] =
        positions.dimensions[0].min(trained_context.map_or(usize::MAX, |it| it as usize));
    metadata.insert("bert.context_length".to_owned(), positions.dimensions[0].into());
    metadata.extend(tokenizer::word_piece_metadata(model_dir, vocabulary_size(&tensors)?)?);
    Ok((metadata, tensors))
}

fn vocabulary_size(tensors: &[SourceTensor]) -> Result<usize, ConvertError> {
    Ok(tensors
        .iter()
        .find(|it| it.name == "token_embd.weight")
        .ok_or("the model has no token embeddings")?
        .dimensions[0])
}

/// Relevant fields of the Hugging Face `config.json` of a decoder-only language model.
#[derive(Deserialize)]
struct DecoderConfig {
    hidden_size: usize,
    intermediate_size: usize,
    max_position_embeddings: usize,
    num_attention_heads: usize,
    num_hidden_layers: usize,
    rms_norm_eps: f64,
    num_key_value_heads: Option<usize>,
    head_dim: Option<usize>,
    hidden_act: Option<String>,
    sliding_window: Option<usize>,
    use_sliding_window: Option<bool>,
    tie_word_embeddings: Option<bool>,
    rope_theta: Option<f64>,
    /// RoPE scaling settings. Version 5 of `transformers` calls them `rope_parameters`, and includes the base
    /// frequency.
    #[serde(default)]
    rope_scaling: Json,
    #[serde(default)]
    rope_parameters: Json,
}

fn read_decoder_model(
    model_dir: &Path,
    architecture: &str,
) -> Result<(GgufMetadataEntries, Vec<SourceTensor>), ConvertError> {
    let config: DecoderConfig = serde_json::from_value(read_json(model_dir, "config.json")?)
        .map_err(|error| format!("config.json: {error}"))?;
    if let Some(activation) = config.hidden_act.as_deref().filter(|it| *it != "silu") {
        return Err(format!("unsupported activation function {activation:.32}").into());
    }
    let head_dim =
        config.head_dim.unwrap_or(config.hidden_size / config.num_attention_heads.max(1));
    if !(2..=4096).contains(&head_dim) {
        return Err(format!("config.json: invalid head dimension {head_dim}").into());
    }
    let mut tensors = read_tensors(model_dir, |name| {
        let is_tied = name == "lm_head.weight" && config.tie_word_embeddings == Some(true);
        if is_tied || name.ends_with("rotary_emb.inv_freq") {
            return Ok(None);
        }
        Ok(Some(
            decoder_tensor_gguf_name(name)
                .ok_or_else(|| format!("tensor {name:.100} is not supported"))?,
        ))
    })?;
    for tensor in &mut tensors {
        let is_rotated = tensor.name.contains(".attn_q.") || tensor.name.contains(".attn_k.");
        tensor.rope_head_dim = (is_rotated && architecture == "llama").then_some(head_dim);
    }
    let rope = if config.rope_scaling.is_object() {
        &config.rope_scaling
    } else {
        &config.rope_parameters
    };
    let base = config.rope_theta.or(rope["rope_theta"].as_f64()).unwrap_or(10_000.0);
    // Limit the context to the sliding window, within which it equals full attention.
    let window = config.sliding_window.filter(|_| config.use_sliding_window != Some(false));
    let mut entries = vec![
        ("block_count", config.num_hidden_layers.into()),
        ("context_length", config.max_position_embeddings.min(window.unwrap_or(usize::MAX)).into()),
        ("embedding_length", config.hidden_size.into()),
        ("feed_forward_length", config.intermediate_size.into()),
        ("attention.head_count", config.num_attention_heads.into()),
        (
            "attention.head_count_kv",
            config.num_key_value_heads.unwrap_or(config.num_attention_heads).into(),
        ),
        ("attention.key_length", head_dim.into()),
        ("attention.value_length", head_dim.into()),
        ("attention.layer_norm_rms_epsilon", Value::Float(config.rms_norm_eps)),
        ("rope.dimension_count", head_dim.into()),
        ("rope.freq_base", Value::Float(base)),
    ];
    let rope_param = |key: &str| {
        rope[key].as_f64().ok_or_else(|| format!("config.json: rope scaling has no {key}"))
    };
    match rope["rope_type"].as_str().or(rope["type"].as_str()) {
        None | Some("default") => {}
        Some("linear") => entries.extend([
            ("rope.scaling.type", "linear".into()),
            ("rope.scaling.factor", Value::Float(rope_param("factor")?)),
        ]),
        Some("llama3") => {
            let (factor, low, high) = (
                rope_param("factor")?,
                rope_param("low_freq_factor")?,
                rope_param("high_freq_factor")?,
            );
            let trained_context = rope_param("original_max_position_embeddings")?;
            // Llama 3.1: low frequencies are divided by `factor`, high ones kept, and those between interpolated.
            let divisor = |pair: usize| {
                let rotations =
                    trained_context / (TAU * base.powf(2.0 * pair as f64 / head_dim as f64));
                let smooth = ((rotations - low) / (high - low)).clamp(0.0, 1.0);
                (1.0 / ((1.0 - smooth) / factor + smooth)) as f32
            };
            let data = TensorData::Values((0..head_dim / 2).map(divisor).collect());
            tensors.push(SourceTensor {
                name: "rope_freqs.weight".to_owned(),
                dimensions: vec![head_dim / 2],
                data,
                rope_head_dim: None,
            });
        }
        Some(other) => return Err(format!("the rope scaling {other:.32} is not supported").into()),
    }
    let mut metadata: GgufMetadataEntries =
        entries.into_iter().map(|(key, value)| (format!("{architecture}.{key}"), value)).collect();
    metadata.insert("general.architecture".to_owned(), architecture.into());
    metadata.extend(tokenizer::bpe_metadata(model_dir, vocabulary_size(&tensors)?)?);
    Ok((metadata, tensors))
}

fn decoder_tensor_gguf_name(name: &str) -> Option<String> {
    let (module, kind) = name.rsplit_once('.')?;
    let (prefix, module) = match module.strip_prefix("model.layers.") {
        Some(rest) => {
            rest.split_once('.').map(|(layer, module)| (format!("blk.{layer}."), module))?
        }
        None => (String::new(), module),
    };
    DECODER_NAMES
        .iter()
        .find(|(hf_name, _)| *hf_name == module)
        .map(|(_, gguf_name)| format!("{prefix}{gguf_name}.{kind}"))
}
