//! A BERT model with fixed arbitrary weights in the layout of transformers. Its vocabulary is the letters.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use bizra_domain::model_store::ModelName;
use bizra_models::ModelStore;
use candle_core::{Device, Tensor};
use serde_json::{Map, json};

pub(crate) const WIDTH: usize = 32;

/// Maximum tokens per input, including special tokens.
pub(crate) const CONTEXT: usize = 48;

/// Returns the repository files by path: a cross-encoder if `is_reranker`, otherwise an embedding model.
pub(crate) fn files(is_reranker: bool) -> BTreeMap<String, Vec<u8>> {
    let letters = ('a'..='z').flat_map(|letter| [letter.to_string(), format!("##{letter}")]);
    let words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"].map(str::to_owned).into_iter().chain(letters);
    let vocabulary: Map<_, _> = words.zip(0..).map(|(word, id)| (word, json!(id))).collect();
    let config = json!({
        "architectures": [if is_reranker { "BertForSequenceClassification" } else { "BertModel" }],
        "id2label": { "0": "score" }, "model_type": "bert", "hidden_act": "gelu", "hidden_size": WIDTH,
        "intermediate_size": WIDTH, "layer_norm_eps": 1e-12, "max_position_embeddings": 64,
        "num_attention_heads": 2, "num_hidden_layers": 1, "type_vocab_size": 2, "vocab_size": vocabulary.len(),
    });
    let mut shapes = vec![
        ("embeddings.word_embeddings".to_owned(), vocabulary.len(), false),
        ("embeddings.position_embeddings".to_owned(), 64, false),
        ("embeddings.token_type_embeddings".to_owned(), 2, false),
        ("pooler.dense".to_owned(), WIDTH, true),
        ("classifier".to_owned(), 1, true),
    ];
    let layer = [
        "attention.self.query",
        "attention.self.key",
        "attention.self.value",
        "attention.output.dense",
        "intermediate.dense",
        "output.dense",
    ];
    shapes.extend(layer.map(|name| (format!("encoder.layer.0.{name}"), WIDTH, true)));
    let mut tensors = HashMap::new();
    let mut add = |name: String, shape: &[usize]| {
        let seed = tensors.len();
        let values = (0..shape.iter().product())
            .map(|index: usize| ((index * index + 31 * seed) as f32).sin() / 4.0);
        tensors
            .insert(name, Tensor::from_iter(values, &Device::Cpu).unwrap().reshape(shape).unwrap());
    };
    for (name, rows, has_bias) in shapes {
        add(format!("{name}.weight"), &[rows, WIDTH]);
        if has_bias {
            add(format!("{name}.bias"), &[rows]);
        }
    }
    for name in ["embeddings", "encoder.layer.0.attention.output", "encoder.layer.0.output"] {
        add(format!("{name}.LayerNorm.weight"), &[WIDTH]);
        add(format!("{name}.LayerNorm.bias"), &[WIDTH]);
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    candle_core::safetensors::save(&tensors, file.path()).unwrap();
    let tokenizer = json!({
        "version": "1.0", "added_tokens": [], "pre_tokenizer": { "type": "BertPreTokenizer" },
        "normalizer": { "type": "Lowercase" },
        "post_processor": { "type": "BertProcessing", "cls": ["[CLS]", 2], "sep": ["[SEP]", 3] },
        "model": {
            "type": "WordPiece", "unk_token": "[UNK]", "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100, "vocab": vocabulary,
        },
    });
    let texts = [
        ("config.json", config),
        ("tokenizer.json", tokenizer),
        // As sentence-transformers 6 saves it. Older versions have `max_seq_length` in sentence_bert_config.json.
        ("tokenizer_config.json", json!({ "model_max_length": CONTEXT })),
    ];
    let texts = texts.map(|(name, json)| (name.to_owned(), json.to_string().into_bytes()));
    texts
        .into_iter()
        .chain([("model.safetensors".to_owned(), std::fs::read(file.path()).unwrap())])
        .collect()
}

/// Imports the model into a data directory; it is a cross-encoder if `name` is `reranker`.
pub(crate) fn install(data_dir: &Path, name: &str) {
    let source_dir = tempfile::tempdir().unwrap();
    for (path, bytes) in files(name == "reranker") {
        std::fs::write(source_dir.path().join(path), bytes).unwrap();
    }
    let name = ModelName::parse(name).unwrap();
    ModelStore::new(data_dir, 0)
        .import(source_dir.path(), Some(name), &Default::default(), false, 1, &|_| {})
        .unwrap();
}
