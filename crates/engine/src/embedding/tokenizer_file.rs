//! Reads `tokenizer.json`, converting file format 2.0 to the format 1.0 that our version of the `tokenizers` crate
//! expects.
//!
//! `tokenizers` 1.0 and later write format 2.0. For BERT tokenizers the formats differ in how the post-processor's
//! special tokens are written.

use serde_json::{Map, Value, json};
use tokenizers::Tokenizer;

/// Parses the contents of a `tokenizer.json`, in format 1.0 or 2.0.
///
/// # Errors
/// If the file is corrupt, or uses an unsupported format version or component.
pub(crate) fn parse_tokenizer_json(bytes: &[u8]) -> Result<Tokenizer, String> {
    let mut file: Value = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    match file["version"].as_str() {
        Some("1.0") => {}
        Some("2.0") => convert_to_format_v1(&mut file)?,
        version => {
            let version = version.unwrap_or("none").to_owned();
            return Err(format!("unsupported format version {version:?}; expected 1.0 or 2.0"));
        }
    }
    serde_json::from_value(file).map_err(|error| error.to_string())
}

fn convert_to_format_v1(file: &mut Value) -> Result<(), String> {
    if !file["piece_normalizer"].is_null() {
        return Err("tokenizer format version 2.0 with a piece_normalizer is not supported".into());
    }
    file["version"] = "1.0".into();
    let post_processor = &mut file["post_processor"];
    if post_processor["type"] != "TemplateProcessing" {
        return Ok(());
    }
    let mut special = Map::new();
    for template in ["single", "pair"] {
        for item in post_processor[template].as_array_mut().into_iter().flatten() {
            let type_id = item["type_id"].as_u64().unwrap_or(0);
            if let Some(sequence) = item["seq"].as_str() {
                *item = json!({ "Sequence": { "id": sequence, "type_id": type_id } });
            } else if let Some(ids) = item["ids"].as_array().cloned() {
                let name = Value::from(ids.clone()).to_string();
                let names = vec![name.clone(); ids.len()];
                special.insert(name.clone(), json!({ "id": name, "ids": ids, "tokens": names }));
                *item = json!({ "SpecialToken": { "id": name, "type_id": type_id } });
            }
        }
    }
    post_processor["special_tokens"] = special.into();
    Ok(())
}
