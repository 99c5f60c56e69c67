//! Parses the model list of an OpenAI-compatible server.

use std::collections::HashSet;

use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::conversation::InferenceRequestKind;
use serde_json::Value;

use crate::upstream::{
    MODELS_MAX, ServerModelInfo, enabled_request_kinds, extract_error_message, is_valid_model_name,
};

/// JSON pointers to a model's context length, in order: vLLM, llama.cpp (loaded, then training context), LM Studio,
/// OpenRouter, Anthropic, Groq.
const CONTEXT_KEYS: [&str; 7] = [
    "/max_model_len",
    "/meta/n_ctx",
    "/meta/n_ctx_train",
    "/max_context_length",
    "/context_length",
    "/max_input_tokens",
    "/context_window",
];

/// Parses the response to `GET /v1/models`.
///
/// # Errors
/// If the response reports an error or is not a model list.
pub fn parse_model_list(json: &[u8]) -> Result<Vec<ServerModelInfo>, ServerError> {
    let object: Value = serde_json::from_slice(json)
        .map_err(|error| ServerError::InvalidResponse(format!("invalid model list: {error}")))?;
    if let Some(reason) = extract_error_message(&object) {
        return Err(ServerError::Failed(reason));
    }
    // Together sends the list without an object around it.
    let Some(entries) = object["data"].as_array().or(object.as_array()) else {
        return Err(ServerError::InvalidResponse("invalid model list: missing `data`".to_owned()));
    };
    let (mut models, mut names) = (Vec::new(), HashSet::new());
    for mut model in entries.iter().filter_map(parse_model_entry) {
        // llama.cpp also lists its models in Ollama's format.
        let ollama_entry =
            object["models"].as_array().into_iter().flatten().find(|it| it["model"] == model.name);
        if let Some(capabilities) = ollama_entry.and_then(|it| it["capabilities"].as_array()) {
            model.supports_images = capabilities.iter().any(|it| it == "multimodal");
        }
        if models.len() < MODELS_MAX && names.insert(model.name.clone()) {
            models.push(model);
        }
    }
    Ok(models)
}

/// Whether the response to `GET /v1/models` comes from `llama-server`.
pub(super) fn is_llama_cpp(json: &[u8]) -> bool {
    serde_json::from_slice::<Value>(json)
        .is_ok_and(|list| list["data"][0]["owned_by"] == "llamacpp")
}

/// Describes a model that its server does not list, judging by its name.
pub fn unlisted_model(name: &str) -> ServerModelInfo {
    parse_model_entry(&serde_json::json!({ "id": name })).unwrap_or_default()
}

/// Parses one entry of the model list; `None` if it has no valid `id`.
fn parse_model_entry(model: &Value) -> Option<ServerModelInfo> {
    let name = model["id"].as_str()?;
    // Gemini lists `models/NAME`, and its users write `NAME`.
    let name =
        name.strip_prefix("models/").filter(|_| model["owned_by"] == "google").unwrap_or(name);
    let name = Some(name).filter(|name| is_valid_model_name(name))?;
    let positive_number =
        |key: &&str| model.pointer(key).and_then(Value::as_u64).filter(|n| *n > 0);
    let context = CONTEXT_KEYS.iter().find_map(positive_number);
    let quantization = model["quantization"].as_str().filter(|value| {
        (1..=32).contains(&value.len()) && value.bytes().all(|byte| byte.is_ascii_graphic())
    });
    // llama.cpp and OpenRouter report output modalities.
    let outputs = |modality: &str| {
        let kinds = model["architecture"]["output_modalities"].as_array()?;
        Some(kinds.iter().any(|kind| kind == modality))
    };
    // Most servers do not report the model type. The name then decides, for requests that name no model.
    let lower = name.to_ascii_lowercase();
    let is_embedder = model["type"] == "embeddings"
        || outputs("embeddings").unwrap_or_else(|| lower.contains("embed"));
    let is_reranker = lower.contains("rerank") || lower.contains("cross-encoder");
    Some(ServerModelInfo {
        name: name.to_owned(),
        parameters: positive_number(&"/meta/n_params"),
        quantization: quantization.map(str::to_owned),
        context_length: context.and_then(|tokens| tokens.try_into().ok()),
        request_kinds: enabled_request_kinds(&[
            (
                InferenceRequestKind::Chat,
                !is_embedder && !is_reranker && outputs("text").unwrap_or(true),
            ),
            (InferenceRequestKind::Embedding, is_embedder && !is_reranker),
            (InferenceRequestKind::Rerank, is_reranker),
            (InferenceRequestKind::Decision, outputs("decisions").unwrap_or(false)),
        ]),
        // Only LM Studio reports the load state. It cannot be assumed for other servers, which may load on demand.
        is_loaded: model["state"] == "loaded",
        supports_tools: model["capabilities"]
            .as_array()
            .is_none_or(|capabilities| capabilities.iter().any(|value| value == "tool_use")),
        // LM Studio reports this through the type; other servers reveal it by rejecting a request.
        supports_images: model["type"] != "llm",

        ..ServerModelInfo::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_metadata_is_parsed_for_each_server_type() {
        let list = br#"{"object":"list","data":[
            {"id":"Qwen/Qwen2.5-7B-Instruct","object":"model","owned_by":"vllm","max_model_len":32768},
            {"id":"m.gguf","meta":{"n_ctx_train":2048,"n_params":1100048384,"n_vocab":32000}},
            {"id":"lm","type":"llm","quantization":"Q4_K_M","max_context_length":4096,"state":"loaded"},
            {"id":"embedder-70b-8k-q4","type":"embeddings"},
            {"id":"julia-1","architecture":{"output_modalities":["decisions"]}},
            {"id":"lm"}, {"id":""}, {"id":"a\nb"}, {"name":"x"}, 7
        ]}"#;
        let models = parse_model_list(list).unwrap();
        let model = |name: &str| ServerModelInfo {
            name: name.into(),
            request_kinds: vec![InferenceRequestKind::Chat, InferenceRequestKind::Completion],
            supports_tools: true,
            supports_images: true,
            ..ServerModelInfo::default()
        };
        assert_eq!(
            models,
            [
                ServerModelInfo {
                    context_length: Some(32768),
                    ..model("Qwen/Qwen2.5-7B-Instruct")
                },
                ServerModelInfo {
                    context_length: Some(2048),
                    parameters: Some(1_100_048_384),
                    ..model("m.gguf")
                },
                ServerModelInfo {
                    context_length: Some(4096),
                    quantization: Some("Q4_K_M".into()),
                    is_loaded: true,
                    supports_images: false,
                    ..model("lm")
                },
                // A name says nothing of size or quantization.
                ServerModelInfo {
                    request_kinds: vec![InferenceRequestKind::Embedding],
                    ..model("embedder-70b-8k-q4")
                },
                ServerModelInfo {
                    request_kinds: vec![InferenceRequestKind::Decision],
                    ..model("julia-1")
                },
            ]
        );
    }

    #[test]
    fn an_invalid_list_is_an_error() {
        for json in [&b""[..], b"<html>", b"{}", br#"{"data":{}}"#, br#"{"error":"no"}"#] {
            assert!(parse_model_list(json).is_err());
        }
        assert_eq!(parse_model_list(br#"{"data":[]}"#), Ok(Vec::new()));
    }

    #[test]
    fn model_list_is_truncated_to_limit() {
        let entries: Vec<_> =
            (0..=MODELS_MAX).map(|n| serde_json::json!({ "id": n.to_string() })).collect();
        let json = serde_json::json!({ "data": entries }).to_string();
        assert_eq!(parse_model_list(json.as_bytes()).unwrap().len(), MODELS_MAX);
    }
}
