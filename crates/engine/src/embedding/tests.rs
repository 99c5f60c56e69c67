//! Tests of loading valid and invalid model directories, with a tiny network. The real model's output is tested in
//! `tests/it/embedding.rs`.

use std::collections::HashMap;

use candle_core::{Device, Tensor};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const HIDDEN_SIZE: usize = 4;
const INTERMEDIATE_SIZE: usize = 6;
const POSITIONS: usize = 300;

/// Vocabulary of the test tokenizer.
const VOCAB: [&str; 8] = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "actor", "node", "##s", "."];

fn config() -> Value {
    json!({
        "model_type": "bert",
        "hidden_act": "gelu",
        "hidden_size": HIDDEN_SIZE,
        "intermediate_size": INTERMEDIATE_SIZE,
        "layer_norm_eps": 1e-12,
        "max_position_embeddings": POSITIONS,
        "num_attention_heads": 2,
        "num_hidden_layers": 1,
        "type_vocab_size": 2,
        "vocab_size": VOCAB.len(),
    })
}

fn tokenizer_json() -> Value {
    let vocab: HashMap<&str, usize> = VOCAB.iter().enumerate().map(|(id, it)| (*it, id)).collect();
    let special = |id: usize| json!({ "id": VOCAB[id], "ids": [id], "tokens": [VOCAB[id]] });
    json!({
        "version": "1.0",
        // Published models set truncation and padding; the loader overrides both.
        "truncation": { "max_length": 5, "strategy": "LongestFirst", "stride": 0 },
        "padding": {
            "strategy": { "Fixed": 5 }, "direction": "Right", "pad_to_multiple_of": null,
            "pad_id": 0, "pad_type_id": 0, "pad_token": "[PAD]",
        },
        "added_tokens": [],
        "normalizer": {
            "type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true,
            "strip_accents": null, "lowercase": true,
        },
        "pre_tokenizer": { "type": "BertPreTokenizer" },
        "post_processor": {
            "type": "TemplateProcessing",
            "single": [
                { "SpecialToken": { "id": "[CLS]", "type_id": 0 } },
                { "Sequence": { "id": "A", "type_id": 0 } },
                { "SpecialToken": { "id": "[SEP]", "type_id": 0 } },
            ],
            "pair": [
                { "Sequence": { "id": "A", "type_id": 0 } },
                { "Sequence": { "id": "B", "type_id": 1 } },
            ],
            "special_tokens": { "[CLS]": special(2), "[SEP]": special(3) },
        },
        "decoder": null,
        "model": {
            "type": "WordPiece", "unk_token": "[UNK]", "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100, "vocab": vocab,
        },
    })
}

/// Builds a tensor of deterministic, varied values.
fn tensor(shape: &[usize], seed: usize) -> Tensor {
    let count: usize = shape.iter().product();
    let value_at = |index: usize| (((index * 37 + seed * 101) % 97) as f32 - 48.0) / 97.0;
    let numbers: Vec<f32> = (0..count).map(value_at).collect();
    Tensor::from_vec(numbers, shape, &Device::Cpu).unwrap()
}

fn weights() -> HashMap<String, Tensor> {
    let mut weights = HashMap::new();
    let mut add = |name: &str, shape: &[usize]| {
        let seed = weights.len() + 1;
        weights.insert(name.to_owned(), tensor(shape, seed));
    };
    add("embeddings.word_embeddings.weight", &[VOCAB.len(), HIDDEN_SIZE]);
    add("embeddings.position_embeddings.weight", &[POSITIONS, HIDDEN_SIZE]);
    add("embeddings.token_type_embeddings.weight", &[2, HIDDEN_SIZE]);
    for norm in ["embeddings", "encoder.layer.0.attention.output", "encoder.layer.0.output"] {
        add(&format!("{norm}.LayerNorm.weight"), &[HIDDEN_SIZE]);
        add(&format!("{norm}.LayerNorm.bias"), &[HIDDEN_SIZE]);
    }
    for (name, rows, columns) in [
        ("attention.self.query", HIDDEN_SIZE, HIDDEN_SIZE),
        ("attention.self.key", HIDDEN_SIZE, HIDDEN_SIZE),
        ("attention.self.value", HIDDEN_SIZE, HIDDEN_SIZE),
        ("attention.output.dense", HIDDEN_SIZE, HIDDEN_SIZE),
        ("intermediate.dense", INTERMEDIATE_SIZE, HIDDEN_SIZE),
        ("output.dense", HIDDEN_SIZE, INTERMEDIATE_SIZE),
    ] {
        add(&format!("encoder.layer.0.{name}.weight"), &[rows, columns]);
        add(&format!("encoder.layer.0.{name}.bias"), &[rows]);
    }
    weights
}

/// Creates a directory with a valid model.
fn model_dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "config.json", &config());
    write(&dir, "tokenizer.json", &tokenizer_json());
    write_weights(&dir, &weights());
    dir
}

fn write(dir: &TempDir, name: &str, value: &Value) {
    let path = dir.path().join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, value.to_string()).unwrap();
}

fn write_weights(dir: &TempDir, weights: &HashMap<String, Tensor>) {
    candle_core::safetensors::save(weights, dir.path().join("model.safetensors")).unwrap();
}

fn load_error(dir: &TempDir) -> String {
    InProcessBertEmbedder::load(dir.path()).unwrap_err().to_string()
}

#[test]
fn embedder_id_depends_on_the_file_contents() {
    let dir = model_dir();
    let embedder = InProcessBertEmbedder::load(dir.path()).unwrap();
    let id = embedder.id().clone();
    assert_eq!((id.version, id.dimension), (1, HIDDEN_SIZE));
    assert_eq!(id.name.split('@').nth(1).unwrap().len(), 12);
    assert_eq!(InProcessBertEmbedder::load(dir.path()).unwrap().id(), &id, "the id is stable");
    let mut other_weights = weights();
    other_weights.insert("embeddings.LayerNorm.bias".into(), tensor(&[HIDDEN_SIZE], 77));
    write_weights(&dir, &other_weights);
    assert_ne!(InProcessBertEmbedder::load(dir.path()).unwrap().id().name, id.name);
    assert!(!format!("{embedder:?}").contains("actor"), "Debug must not print the vocabulary");
}

#[test]
fn embedding_is_normalized_and_depends_on_the_text() {
    let embedder = InProcessBertEmbedder::load(model_dir().path()).unwrap();
    let embed = |text: &str| embedder.embed(text).unwrap();
    for text in ["actor", "nodes.", "\u{6f22}\u{1f600}", "a\u{0}b", "[CLS] actor [SEP]"] {
        let vector = embed(text);
        let norm_squared: f32 = vector.iter().map(|it| it * it).sum();
        assert!(
            vector.len() == HIDDEN_SIZE && (norm_squared - 1.0).abs() < 1e-5,
            "{text}: {vector:?}"
        );
        assert_eq!(vector, embed(text));
    }
    assert_eq!(embed("ACTOR"), embed("actor"));
    assert_ne!(embed("actor node"), embed("node actor"), "the order matters");
    assert_ne!(
        embed("actor node actor node actor node"),
        embed("actor node actor node actor"),
        "not truncated to five tokens"
    );
    assert_eq!(embedder.embed(" \n"), Err(EmbedError::Empty));
    let long = embedder.embed(&"x".repeat(40_000));
    assert_eq!(long, Err(EmbedError::TooLong { bytes: 40_000 }));
}

/// Returns the same tokenizer as `tokenizers` 1.0 saves it.
fn tokenizer_json_of_format_2() -> Value {
    let mut file = tokenizer_json();
    file["version"] = json!("2.0");
    file["piece_normalizer"] = Value::Null;
    file["role_to_token"] = Value::Null;
    file["post_processor"] = json!({
        "type": "TemplateProcessing",
        "single": [{ "ids": [2] }, { "seq": "A", "type_id": 0 }, { "ids": [3], "type_id": 0 }],
        "pair": [{ "seq": "A" }, { "seq": "B", "type_id": 1 }],
    });
    file
}

#[test]
fn tokenizer_formats_1_and_2_load_and_others_are_rejected() {
    let dir = model_dir();
    let embed = || InProcessBertEmbedder::load(dir.path()).unwrap().embed("actor nodes").unwrap();
    let old = embed();
    let mut file = tokenizer_json_of_format_2();
    write(&dir, "tokenizer.json", &file);
    assert_eq!(embed(), old);
    file["version"] = json!("3.0");
    write(&dir, "tokenizer.json", &file);
    let error = load_error(&dir);
    assert!(error.contains("tokenizer.json: unsupported format version \"3.0\""), "{error}");
}

#[test]
fn input_is_truncated_to_the_maximum_sequence_length() {
    let embedder = InProcessBertEmbedder::load(model_dir().path()).unwrap();
    let text = |count: usize, last: &str| format!("{}{last}", "actor ".repeat(count));
    let text_tokens_max = SEQUENCE_TOKENS_MAX - 2;
    let truncated = embedder.embed(&text(text_tokens_max, "node node")).unwrap();
    assert_eq!(truncated, embedder.embed(&text(text_tokens_max, ".")).unwrap());
    assert_ne!(truncated, embedder.embed(&text(text_tokens_max - 1, "node node")).unwrap());
}

#[test]
fn error_names_the_missing_or_corrupt_file() {
    for name in ["config.json", "tokenizer.json", "model.safetensors"] {
        let dir = model_dir();
        let path = dir.path().join(name);
        let contents = std::fs::read(&path).unwrap();
        for len in [0, 1, contents.len() / 2, contents.len() - 1] {
            std::fs::write(&path, &contents[..len]).unwrap();
            let error = load_error(&dir);
            assert!(error.contains(name) && error.contains("published"), "{len}: {error}");
        }
        std::fs::remove_file(&path).unwrap();
        let error = load_error(&dir);
        assert!(error.contains(&format!("{name}: No such file")), "{error}");
        assert!(error.contains(&dir.path().display().to_string()), "{error}");
    }
    let error = InProcessBertEmbedder::load(Path::new("/nowhere")).unwrap_err();
    assert!(error.to_string().starts_with("/nowhere: config.json: "), "{error}");
}

#[test]
fn unsupported_config_is_rejected_with_the_reason() {
    let config_with = |key: &str, value: Value| {
        let mut config = config();
        config[key] = value;
        config
    };
    for (key, value, expected) in [
        ("model_type", json!("roberta"), "model_type is \"roberta\""),
        ("hidden_act", json!("relu"), "only \"gelu\""),
        ("position_embedding_type", json!("relative_key"), "only \"absolute\""),
        ("hidden_size", json!(0), "embedding_length is 0"),
        ("hidden_size", json!(1_u64 << 40), "embedding_length is"),
        ("hidden_size", json!("4"), "config.json"),
        ("num_attention_heads", json!(3), "not a multiple"),
        ("layer_norm_eps", json!(-1.0), "layer_norm_epsilon"),
        ("max_position_embeddings", json!(2), "context_length is 2"),
        ("num_hidden_layers", json!(2), "model.safetensors"),
        ("vocab_size", json!(7), "8 tokens, but the model has 7"),
        ("hidden_size", json!(8), "model.safetensors"),
    ] {
        let dir = model_dir();
        write(&dir, "config.json", &config_with(key, value.clone()));
        let error = load_error(&dir);
        assert!(error.contains(expected), "{key} {value}: {error}");
    }
    let dir = model_dir();
    for (mean, cls, is_supported) in [(true, false, true), (false, true, true), (true, true, false)]
    {
        let pooling = json!({
            "word_embedding_dimension": HIDDEN_SIZE,
            "pooling_mode_mean_tokens": mean,
            "pooling_mode_cls_token": cls,
        });
        write(&dir, "1_Pooling/config.json", &pooling);
        assert_eq!(InProcessBertEmbedder::load(dir.path()).is_ok(), is_supported, "{pooling}");
    }
}

#[test]
fn nan_weights_are_detected_at_load_time() {
    let dir = model_dir();
    let mut weights = weights();
    let nan_weights = Tensor::new(&[f32::NAN, 0.0, 0.0, 0.0], &Device::Cpu).unwrap();
    weights.insert("embeddings.LayerNorm.weight".into(), nan_weights);
    write_weights(&dir, &weights);
    let error = load_error(&dir);
    assert!(error.contains("test embedding failed"), "{error}");
    weights.remove("encoder.layer.0.output.dense.bias");
    write_weights(&dir, &weights);
    assert!(load_error(&dir).contains("blk.0.ffn_down.bias"));
}
