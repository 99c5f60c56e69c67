//! Expected tensor names and shapes of each architecture, and validation of a GGUF header against them.

use std::collections::BTreeSet;

use crate::gguf::GgufHeader;
use crate::metadata::GgufMetadata;
use crate::network::Hyperparameters;
use crate::weights::{WeightsError, read_hyperparameters, read_supported_architecture};

/// Name and shape of a tensor that a model of the given architecture is expected to contain.
struct ExpectedTensor {
    name: String,
    /// Shape, outermost dimension first.
    dimensions: Vec<usize>,
    is_required: bool,
}

/// Validates the tensors in `header` for a vocabulary of size `vocabulary_size`, and returns the hyperparameters. On
/// success, every required tensor exists with the expected shape.
///
/// # Errors
/// If the architecture is unsupported, a hyperparameter is missing or invalid, or a tensor is missing, unexpected or
/// has the wrong shape.
pub(super) fn validate_tensor_layout(
    header: &GgufHeader,
    vocabulary_size: usize,
) -> Result<Hyperparameters, WeightsError> {
    let metadata = GgufMetadata(&header.metadata);
    let architecture = read_supported_architecture(metadata)?;
    let hyperparameters = read_hyperparameters(metadata, architecture)?;
    let mut matched = BTreeSet::new();
    let blocks = (0..hyperparameters.layer_count)
        .flat_map(|index| expected_layer_tensors(index, &hyperparameters, architecture));
    for expected in
        expected_non_layer_tensors(&hyperparameters, vocabulary_size).into_iter().chain(blocks)
    {
        match header.tensors.get(&expected.name) {
            None if expected.is_required => return Err(WeightsError::Missing(expected.name)),
            None => continue,
            Some(entry) if entry.dimensions != expected.dimensions => {
                return Err(WeightsError::Dimensions {
                    tensor: expected.name,
                    found: entry.dimensions.clone(),
                    expected: expected.dimensions,
                });
            }
            Some(_) => matched.insert(expected.name),
        };
    }
    match header.tensors.keys().find(|name| !matched.contains(*name)) {
        Some(unused) => Err(WeightsError::Unused(unused.clone())),
        None => Ok(hyperparameters),
    }
}

/// Returns the expected tensors that belong to no transformer layer, such as the token embeddings. If the optional
/// `output.weight` is absent, the LM head is tied to the token embeddings.
fn expected_non_layer_tensors(
    hyperparameters: &Hyperparameters,
    vocabulary_size: usize,
) -> [ExpectedTensor; 4] {
    let embedding_shape = vec![vocabulary_size, hyperparameters.hidden_size];
    let tensor = |name: &str, dimensions: Vec<usize>, is_required| ExpectedTensor {
        name: name.to_owned(),
        dimensions,
        is_required,
    };
    [
        tensor("rope_freqs.weight", vec![hyperparameters.rope_frequencies.len()], false),
        tensor("token_embd.weight", embedding_shape.clone(), true),
        tensor("output.weight", embedding_shape, false),
        tensor("output_norm.weight", vec![hyperparameters.hidden_size], true),
    ]
}

/// Returns the tensors of layer `index`. Every projection may have a bias, since some models of the llama architecture
/// do.
fn expected_layer_tensors(
    index: usize,
    hyperparameters: &Hyperparameters,
    architecture: &str,
) -> Vec<ExpectedTensor> {
    let Hyperparameters { hidden_size, intermediate_size, head_dim, .. } = *hyperparameters;
    let q_dim = hyperparameters.heads * head_dim;
    let kv_dim = hyperparameters.kv_heads * head_dim;
    let tensor = |part: String, dimensions: Vec<usize>, is_required: bool| ExpectedTensor {
        name: format!("blk.{index}.{part}"),
        dimensions,
        is_required,
    };
    let mut tensors = vec![
        tensor("attn_norm.weight".to_owned(), vec![hidden_size], true),
        tensor("ffn_norm.weight".to_owned(), vec![hidden_size], true),
    ];
    let has_qkv_bias = architecture == "qwen2";
    for (part, out_dim, in_dim, requires_bias) in [
        ("attn_q", q_dim, hidden_size, has_qkv_bias),
        ("attn_k", kv_dim, hidden_size, has_qkv_bias),
        ("attn_v", kv_dim, hidden_size, has_qkv_bias),
        ("attn_output", hidden_size, q_dim, false),
        ("ffn_gate", intermediate_size, hidden_size, false),
        ("ffn_up", intermediate_size, hidden_size, false),
        ("ffn_down", hidden_size, intermediate_size, false),
    ] {
        tensors.push(tensor(format!("{part}.weight"), vec![out_dim, in_dim], true));
        tensors.push(tensor(format!("{part}.bias"), vec![out_dim], requires_bias));
    }
    for part in ["attn_q_norm.weight", "attn_k_norm.weight"] {
        tensors.push(tensor(part.to_owned(), vec![head_dim], architecture == "qwen3"));
    }
    tensors
}
