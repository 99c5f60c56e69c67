//! Size and kind of a model's KV cache in llama.cpp, from its GGUF metadata.

use serde::{Deserialize, Serialize};

use crate::metadata::GgufMetadata;

/// Architectures in which only every n-th layer attends to the whole context, where the file does not say so.
const FULL_ATTENTION_PERIODS: [(&str, usize); 7] = [
    ("gemma2", 2),
    ("gemma3", 6),
    ("gemma3n", 5),
    ("gpt-oss", 2),
    ("cohere2", 4),
    ("exaone4", 4),
    ("olmo2", 4),
];

/// Starts of the metadata keys that only models with sliding windows or recurrent layers have.
const NOT_PLAIN_KEYS: [&str; 7] = [
    "attention.sliding_window",
    "attention.indexer",
    "full_attention_interval",
    "ssm.",
    "wkv.",
    "kda.",
    "shortconv.",
];

/// Architecture with chunked attention that its metadata does not mention.
const CHUNKED_ARCHITECTURE: &str = "llama4";

/// Most layers that are counted, so that a corrupt header cannot take long.
const LAYERS_MAX: usize = 4096;

/// The KV cache of a model, at two bytes per element.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvLayout {
    /// Bytes per token of context, in the layers that attend to all of it.
    pub bytes_per_token: u64,
    /// Bytes per token of the sliding window, in the other attention layers.
    pub window_bytes_per_token: u64,
    /// Length of the sliding window in tokens; 0 without one.
    pub window_tokens: usize,
    /// Whether every layer keeps every token, so that any prefix of the cache is a valid cache.
    pub is_plain: bool,
}

impl KvLayout {
    /// Reads the layout of a model of `architecture`. What the metadata leaves out is assumed to be large.
    pub(crate) fn from_metadata(metadata: GgufMetadata<'_>, architecture: &str) -> Self {
        let key = |name: &str| format!("{architecture}.{name}");
        let count = |name: &str| metadata.get_usize(&key(name)).ok().flatten();
        let of_layer = |name: &str, layer: usize| {
            let values = metadata.get_integers(&key(name)).ok().flatten();
            values.and_then(|it| usize::try_from(*it.get(layer)?).ok())
        };
        let window_tokens = count("attention.sliding_window").unwrap_or(0);
        let known_period = FULL_ATTENTION_PERIODS.iter().find(|(name, _)| *name == architecture);
        let period = count("attention.sliding_window_pattern").or(known_period.map(|it| it.1));
        // Hybrid models have attention in only every n-th layer.
        let interval = count("full_attention_interval").unwrap_or(1).max(1);
        // The last layers of some models read the cache of earlier ones.
        let layers = count("block_count").unwrap_or(32).min(LAYERS_MAX);
        let layers = layers.saturating_sub(count("attention.shared_kv_layers").unwrap_or(0));

        let mut layout = Self { window_tokens, ..Self::default() };
        for layer in (0..layers).filter(|layer| (layer + 1).is_multiple_of(interval)) {
            let per_layer = |name: &str| count(name).or_else(|| of_layer(name, layer));
            let heads = per_layer("attention.head_count").unwrap_or(32);
            let kv_heads = per_layer("attention.head_count_kv").unwrap_or(heads);
            let is_sliding = window_tokens > 0
                && of_layer("attention.sliding_window_pattern", layer).map_or_else(
                    || period.is_some_and(|period| !(layer + 1).is_multiple_of(period)),
                    |flag| flag != 0,
                );
            let head_dim = |name: &str| {
                let of_window = count(&format!("{name}_swa")).filter(|_| is_sliding);
                let derived = count("embedding_length").map(|width| width / heads.max(1));
                of_window.or(count(name)).or(derived).unwrap_or(128) as u64
            };
            let width =
                head_dim("attention.key_length").saturating_add(head_dim("attention.value_length"));
            let total = match is_sliding {
                true => &mut layout.window_bytes_per_token,
                false => &mut layout.bytes_per_token,
            };
            *total = total.saturating_add(width.saturating_mul(kv_heads as u64).saturating_mul(2));
        }
        let is_special = |name: &String| NOT_PLAIN_KEYS.iter().any(|it| name.starts_with(&key(it)));
        layout.is_plain =
            architecture != CHUNKED_ARCHITECTURE && !metadata.0.keys().any(is_special);
        layout
    }

    /// Bytes of the sliding-window layers for `slots` requests at once, with at most `context_tokens` tokens together.
    /// llama.cpp adds one batch to the windows.
    pub fn window_bytes(&self, slots: usize, context_tokens: usize) -> u64 {
        let tokens = self.window_tokens.saturating_mul(slots).saturating_add(512);
        self.window_bytes_per_token.saturating_mul(tokens.min(context_tokens) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gguf::Value;

    fn layout(architecture: &str, entries: &[(&str, &[i64])]) -> KvLayout {
        let entry = |(name, values): &(&str, &[i64])| {
            let value = match values {
                [value] => Value::Integer((*value).into()),
                _ => Value::Integers(values.to_vec()),
            };
            (format!("{architecture}.{name}"), value)
        };
        KvLayout::from_metadata(GgufMetadata(&entries.iter().map(entry).collect()), architecture)
    }

    #[test]
    fn only_layers_that_keep_the_whole_context_grow_with_it() {
        let common: [(&str, &[i64]); 4] = [
            ("block_count", &[6]),
            ("attention.head_count", &[8]),
            ("attention.head_count_kv", &[2]),
            ("embedding_length", &[800]),
        ];
        let layer = 2 * (100 + 100) * 2;
        let window = ("attention.sliding_window", &[512][..]);
        let pattern = ("attention.sliding_window_pattern", &[1, 0, 1, 0, 1, 0][..]);
        let narrow =
            [("attention.key_length_swa", &[50][..]), ("attention.value_length_swa", &[50])];
        for (architecture, entries, expected) in [
            ("llama", vec![], (6 * layer, 0, true)),
            ("phi3", vec![window], (6 * layer, 0, false)),
            ("gemma3", vec![window], (layer, 5 * layer, false)),
            (
                "gemma4",
                vec![window, pattern, narrow[0], narrow[1]],
                (3 * layer, 3 * layer / 2, false),
            ),
            (
                "gemma4",
                vec![window, pattern, ("attention.shared_kv_layers", &[2])],
                (2 * layer, 2 * layer, false),
            ),
            ("qwen35", vec![("full_attention_interval", &[3])], (2 * layer, 0, false)),
            (
                "lfm2",
                vec![("attention.head_count_kv", &[0, 0, 2, 0, 4, 0]), ("shortconv.l_cache", &[3])],
                (3 * layer, 0, false),
            ),
        ] {
            let it = layout(architecture, &[&common[..], &entries].concat());
            assert_eq!(
                (it.bytes_per_token, it.window_bytes_per_token, it.is_plain),
                expected,
                "{architecture}"
            );
        }
    }
}
