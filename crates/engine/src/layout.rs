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
    let shape = read_hyperparameters(metadata, architecture)?;
    let mut known = BTreeSet::new();
    let blocks =
        (0..shape.blocks).flat_map(|index| expected_layer_tensors(index, &shape, architecture));
    for place in expected_non_layer_tensors(&shape, vocabulary_size).into_iter().chain(blocks) {
        match header.tensors.get(&place.name) {
            None if place.is_required => return Err(WeightsError::Missing(place.name)),
            None => continue,
            Some(entry) if entry.dimensions != place.dimensions => {
                return Err(WeightsError::Dimensions {
                    tensor: place.name,
                    found: entry.dimensions.clone(),
                    expected: place.dimensions,
                });
            }
            Some(_) => known.insert(place.name),
        };
    }
    match header.tensors.keys().find(|name| !known.contains(*name)) {
        Some(unused) => Err(WeightsError::Unused(unused.clone())),
        None => Ok(shape),
    }
}

/// Returns the expected tensors that belong to no transformer layer, such as the token embeddings. If the optional
/// `output.weight` is absent, the LM head is tied to the token embeddings.
fn expected_non_layer_tensors(
    hyperparameters: &Hyperparameters,
    vocabulary_size: usize,
) -> [ExpectedTensor; 4] {
    let table = vec![vocabulary_size, hyperparameters.hidden_size];
    let place = |name: &str, dimensions: Vec<usize>, is_needed| ExpectedTensor {
        name: name.to_owned(),
        dimensions,
        is_required: is_needed,
    };
    [
        place("rope_freqs.weight", vec![hyperparameters.rope_frequencies.len()], false),
        place("token_embd.weight", table.clone(), true),
        place("output.weight", table, false),
        place("output_norm.weight", vec![hyperparameters.hidden_size], true),
    ]
}

/// Returns the tensors of layer `index`. Every projection may have a bias, since some models of the llama architecture
/// do.
fn expected_layer_tensors(
    index: usize,
    hyperparameters: &Hyperparameters,
    architecture: &str,
) -> Vec<ExpectedTensor> {
    let Hyperparameters {
        hidden_size: width,
        intermediate_size: feed_forward,
        head_dim: head_width,
        ..
    } = *hyperparameters;
    let all_heads = hyperparameters.heads * head_width;
    let kv_heads = hyperparameters.kv_heads * head_width;
    let place = |part: String, dimensions: Vec<usize>, is_needed: bool| ExpectedTensor {
        name: format!("blk.{index}.{part}"),
        dimensions,
        is_required: is_needed,
    };
    let mut places = vec![
        place("attn_norm.weight".to_owned(), vec![width], true),
        place("ffn_norm.weight".to_owned(), vec![width], true),
    ];
    let biased = architecture == "qwen2";
    for (part, to, from, is_biased) in [
        ("attn_q", all_heads, width, biased),
        ("attn_k", kv_heads, width, biased),
        ("attn_v", kv_heads, width, biased),
        ("attn_output", width, all_heads, false),
        ("ffn_gate", feed_forward, width, false),
        ("ffn_up", feed_forward, width, false),
        ("ffn_down", width, feed_forward, false),
    ] {
        places.push(place(format!("{part}.weight"), vec![to, from], true));
        places.push(place(format!("{part}.bias"), vec![to], is_biased));
    }
    for part in ["attn_q_norm.weight", "attn_k_norm.weight"] {
        places.push(place(part.to_owned(), vec![head_width], architecture == "qwen3"));
    }
    places
}
