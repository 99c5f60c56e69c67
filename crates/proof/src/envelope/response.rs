//! Checks that the unsigned parts of an API response or a bundle say what its envelope signs, so that a reader who
//! looks only at them is not misled. Timings, log probabilities and token details are not compared.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::EnvelopeId;
use super::verify::FIELDS;
use crate::answer::response_sha256;
use crate::bundle::ProofBundle;
use crate::digest::domain_separated_digest;
use crate::json::to_canonical_bytes;
use crate::question::{Question, Salt};

/// Maximum allowed difference in seconds between the timestamps of an API response and of its signed envelope. They
/// differ because a streamed response is dated when it starts, but signed when it ends.
const CREATED_SKEW_S_MAX: f64 = 86_400.0;

/// Fields that are left out of a signed payload when they are null, false or empty. If the payload lacks one, the API
/// response must not show a value for it either, or verification fails.
const OPTIONAL_FIELDS: [&str; 8] = [
    "text",
    "model",
    "served_model",
    "model_digest",
    "tool_calls",
    "requested_tier",
    "degraded",
    "tokens_estimated",
];

/// Names of the JSON fields that hold the generated text in the supported inference APIs. Verification rejects a
/// response with more than one of them, because only one is compared with the signed text.
const ANSWER_FIELDS: [&str; 5] = ["choices", "output", "content", "message", "response"];

/// Maximum number of key rotation records in a bundle (a file with a signed answer and its proofs).
const KEY_ROTATIONS_MAX: usize = 1024;

const MIXED_FORMATS: &str =
    "the file mixes the fields of several response formats, so parts of it are not signed";

/// Unsigned fields of the API response or bundle that contains an envelope, to be compared with the signed values.
#[derive(Debug, Default)]
pub(super) struct UnsignedResponseFields {
    /// Unsigned values from the response, keyed by the name of the signed envelope or payload field that each must
    /// match.
    fields: Map<String, Value>,
    /// Tool calls, as [`normalize_tool_call`] returns them; `None` if the response does not show them.
    tool_calls: Option<Vec<Value>>,
    reasoning: String,
    /// Finish reason as the response reports it; its name depends on the API.
    finish_reason: Value,
    /// Expected envelope id, derived from the API response's id.
    id: Option<Value>,
    /// Creation time in Unix seconds.
    created_s: Option<f64>,
    /// Whether the response text may repeat the prompt before the answer, as with OpenAI's `echo` option.
    may_echo: bool,
    question: Option<Value>,
    salt: Option<Salt>,
    log_proof: Option<String>,
    key_rotations: Vec<Value>,
}

/// An envelope with the unsigned fields of the API response or bundle that contains it.
#[derive(Debug)]
pub(super) struct EnvelopeWithUnsignedFields {
    pub(super) envelope: Map<String, Value>,
    /// Unsigned fields of the enclosing response or bundle; `None` if the document is only an envelope.
    pub(super) claims: Option<UnsignedResponseFields>,
}

/// Extracts the signed envelopes from the JSON object to verify: usually one, or one per choice of an OpenAI response.
pub(super) fn extract_envelopes(
    mut fields: Map<String, Value>,
) -> Result<Vec<EnvelopeWithUnsignedFields>, String> {
    match fields.remove("envelope") {
        Some(Value::Object(envelope)) => {
            let mut take = |name: &str| fields.remove(name).filter(|it| !it.is_null());
            let claims = UnsignedResponseFields {
                question: take("question"),
                salt: deserialize_optional_field(take("salt"), "salt")?,
                reasoning: deserialize_optional_field(take("reasoning"), "reasoning")?
                    .unwrap_or_default(),
                log_proof: deserialize_optional_field(take("log_proof"), "log_proof")?,
                key_rotations: deserialize_optional_field(take("key_rotations"), "key_rotations")?
                    .unwrap_or_default(),
                fields,
                ..UnsignedResponseFields::default()
            };
            if claims.key_rotations.len() > KEY_ROTATIONS_MAX {
                return Err(format!(
                    "too many key rotation records in the proof bundle: the limit is {KEY_ROTATIONS_MAX}"
                ));
            }
            Ok(vec![EnvelopeWithUnsignedFields { envelope, claims: Some(claims) }])
        }
        Some(_) => Err("the field `envelope` is not a JSON object".to_owned()),
        None if fields.get("bizra").is_some_and(Value::is_object) => {
            extract_api_response_envelopes(&without_hashed_fields(fields.into()))
        }
        None => Ok(vec![EnvelopeWithUnsignedFields { envelope: fields, claims: None }]),
    }
}

/// Removes the fields of a provider's own response if the envelope has their hash. They then need no comparison, which
/// would fail for much that providers send.
fn without_hashed_fields(mut response: Value) -> Value {
    let proof = &response["bizra"];
    let is_hashed = proof["envelope"]["payload"]["response_hash"].as_str().is_some_and(|signed| {
        let salt = Salt::deserialize(&proof["salt"]).ok();
        let text = proof["envelope"]["payload"]["text"].as_str().unwrap_or_default();
        salt.zip(response_sha256(&response, text)).is_some_and(|(salt, it)| salt.hash(it) == signed)
    });
    if !is_hashed {
        return response;
    }
    let own_id = response.get("id").filter(|_| response["output"].is_null()).cloned();
    json!({ "id": own_id, "bizra": response["bizra"].take() })
}

fn deserialize_optional_field<T: for<'de> Deserialize<'de>>(
    value: Option<Value>,
    name: &str,
) -> Result<Option<T>, String> {
    value.map(|it| T::deserialize(it).map_err(|_| format!("{name} is malformed"))).transpose()
}

fn extract_api_response_envelopes(
    response: &Value,
) -> Result<Vec<EnvelopeWithUnsignedFields>, String> {
    let choices = response["choices"].as_array().map_or(&[][..], Vec::as_slice);
    let count = |object: &Value, names: &[&str]| {
        names.iter().filter(|name| !object[**name].is_null()).count()
    };
    if count(response, &ANSWER_FIELDS) > 1
        || count(response, &["question", "tool_calls"]) > 0
        || ["text", "reasoning"].iter().any(|name| response[name].is_string())
        || choices.iter().any(|it| count(it, &["message", "text", "delta"]) > 1)
    {
        return Err(MIXED_FORMATS.to_owned());
    }
    let proofs =
        [&response["bizra"]].into_iter().chain(choices.iter().skip(1).map(|it| &it["bizra"]));
    let mut envelopes = Vec::new();
    for (index, proof) in proofs.enumerate() {
        let envelope =
            proof["envelope"].as_object().ok_or("bizra.envelope is not a JSON object")?;
        let mut claims = match response["choices"].is_null() {
            false => read_openai_choice_fields(choices.get(index).unwrap_or(&Value::Null)),
            true => read_single_answer_fields(response),
        };
        let mut claim = |name: &str, value: &Value| {
            claims.fields.extend((!value.is_null()).then(|| (name.to_owned(), value.clone())));
        };
        for name in [
            "request_id",
            "tier",
            "requested_tier",
            "degraded",
            "attempts",
            "tokens_estimated",
            "served_model",
        ] {
            claim(name, &proof[name]);
        }
        claim("id", &proof["envelope_id"]);
        claim("output_text", &response["output_text"]);
        // The other choices may come from other backends.
        if index == 0 {
            let payload = &proof["envelope"]["payload"];
            // A provider's own response has its name for the model, and its own fingerprint.
            if response["model"] != payload["served_model"] {
                claim("model", &response["model"]);
            }
            if payload["response_hash"].is_null() {
                claim("model_digest", &response["system_fingerprint"]);
            }
            let (prompt_tokens, completion_tokens) =
                prompt_and_completion_token_counts(response, choices);
            claim("prompt_tokens", &json!(prompt_tokens));
            claim("completion_tokens", &json!(completion_tokens));
        }
        claims.id = response["id"].as_str().map(|id| {
            let id =
                EnvelopeId::from_response_id(id).map(|it| it.for_completion_choice(index as u64));
            json!(id.map(|it| it.to_string()))
        });
        let created = response.get("created").unwrap_or(&response["created_at"]);
        claims.created_s = created.as_f64().or_else(|| rfc3339_to_unix_seconds(created));
        claims.salt = deserialize_optional_field(proof.get("salt").cloned(), "bizra.salt")?;
        envelopes
            .push(EnvelopeWithUnsignedFields { envelope: envelope.clone(), claims: Some(claims) });
    }
    Ok(envelopes)
}

fn rfc3339_to_unix_seconds(time: &Value) -> Option<f64> {
    Some(time.as_str()?.parse::<jiff::Timestamp>().ok()?.as_second() as f64)
}

/// Returns the prompt and completion token counts that a response claims for its first choice.
fn prompt_and_completion_token_counts(
    response: &Value,
    choices: &[Value],
) -> (Option<f64>, Option<f64>) {
    let count = |pointers: [&str; 4]| pointers.iter().find_map(|it| response.pointer(it)?.as_f64());
    let prompt = count([
        "/usage/prompt_tokens",
        "/usage/input_tokens",
        "/prompt_eval_count",
        "/tokens_evaluated",
    ]);
    let completion = count([
        "/usage/completion_tokens",
        "/usage/output_tokens",
        "/eval_count",
        "/tokens_predicted",
    ]);
    // Anthropic's API counts cached tokens separately, and OpenAI's sums over the choices.
    let cached = ["cache_read_input_tokens", "cache_creation_input_tokens"];
    let cached: f64 = cached.iter().filter_map(|it| response["usage"][it].as_f64()).sum();
    let other_choice_tokens =
        choices.iter().skip(1).map(|it| &it["bizra"]["envelope"]["payload"]["completion_tokens"]);
    let other_choice_tokens: f64 = other_choice_tokens.filter_map(Value::as_f64).sum();
    (prompt.map(|it| it + cached), completion.map(|it| it - other_choice_tokens))
}

fn json_array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn concat_string_field<'v>(parts: impl Iterator<Item = &'v Value>, field_name: &str) -> String {
    parts.filter_map(|it| it[field_name].as_str()).collect()
}

fn normalize_openai_tool_calls(tool_calls: &Value) -> Vec<Value> {
    let functions = json_array_items(tool_calls).map(|call| &call["function"]);
    functions.map(|it| normalize_tool_call(it["name"].clone(), &it["arguments"])).collect()
}

/// Extracts the unsigned fields of one `choices` entry of an OpenAI response, for comparison with the signed values.
/// The text is absent if the response is the last chunk of a stream.
fn read_openai_choice_fields(choice: &Value) -> UnsignedResponseFields {
    let claims = UnsignedResponseFields {
        finish_reason: choice["finish_reason"].clone(),
        ..UnsignedResponseFields::default()
    };
    if choice["delta"]
        .as_object()
        .is_some_and(|delta| delta.values().all(|it| it.is_null() || it == ""))
    {
        return claims;
    }
    let message = choice.get("message").unwrap_or(&choice["delta"]);
    let tool_calls = normalize_openai_tool_calls(&message["tool_calls"]);
    let text = match choice.get("text").filter(|it| !it.is_null()).unwrap_or(&message["content"]) {
        // A node never sends a refusal as a message.
        _ if !message["refusal"].is_null() => Value::Null,
        Value::Null if !tool_calls.is_empty() => "".into(),
        text => text.clone(),
    };
    UnsignedResponseFields {
        fields: Map::from_iter([("text".to_owned(), text)]),
        tool_calls: Some(tool_calls),
        reasoning: concat_string_field([message].into_iter(), "reasoning_content"),
        may_echo: choice.get("text").is_some(),
        ..claims
    }
}

/// Extracts the unsigned fields of an API response that has one answer rather than `choices` (OpenAI Responses,
/// Anthropic, Ollama or infill), for comparison with the signed values.
fn read_single_answer_fields(response: &Value) -> UnsignedResponseFields {
    let of_type = |list: &'static str, kind: &'static str| {
        json_array_items(&response[list]).filter(move |it| it["type"] == kind)
    };
    let (text, tool_calls, reasoning, finish_reason) = if !response["output"].is_null() {
        let texts = |kind| {
            concat_string_field(
                of_type("output", kind).flat_map(|it| json_array_items(&it["content"])),
                "text",
            )
        };
        let tool_calls = json_array_items(&response["output"]).filter_map(|item| {
            let name = match (item["namespace"].as_str(), item["name"].as_str()) {
                (Some(namespace), Some(name)) => format!("{namespace}__{name}").into(),
                _ => item["name"].clone(),
            };
            match item["type"].as_str()? {
                "function_call" => Some(normalize_tool_call(name, &item["arguments"])),
                "custom_tool_call" => {
                    Some(normalize_tool_call(name, &json!({ "input": item["input"] })))
                }
                // A call of a built-in tool, which only the hash of the whole response can confirm.
                _ => item.get("call_id").map(|_| item.clone()),
            }
        });
        (
            Some(texts("message").into()),
            Some(tool_calls.collect()),
            texts("reasoning"),
            &response["status"],
        )
    } else if response["content"].is_array() {
        let tool_calls = of_type("content", "tool_use")
            .map(|it| normalize_tool_call(it["name"].clone(), &it["input"]));
        let text = concat_string_field(of_type("content", "text"), "text");
        let reasoning = concat_string_field(of_type("content", "thinking"), "thinking");
        (Some(text.into()), Some(tool_calls.collect()), reasoning, &response["stop_reason"])
    } else {
        let message = &response["message"];
        let text = [&response["response"], &response["content"], &message["content"]]
            .into_iter()
            .find(|it| !it.is_null());
        let tool_calls = (text.is_some() || !message.is_null())
            .then(|| normalize_openai_tool_calls(&message["tool_calls"]));
        let reasoning = concat_string_field([response, message].into_iter(), "thinking");
        // The last line of a stream looks like a complete response without text.
        let text = text.filter(|text| **text != "").cloned();
        (text, tool_calls, reasoning, response.get("done_reason").unwrap_or(&response["stop_type"]))
    };
    let fields = text.map(|text| ("text".to_owned(), text)).into_iter().collect();
    UnsignedResponseFields {
        fields,
        tool_calls,
        reasoning,
        finish_reason: finish_reason.clone(),
        ..UnsignedResponseFields::default()
    }
}

/// Normalizes a tool call across APIs: omits the id and parses string-encoded arguments.
fn normalize_tool_call(name: Value, arguments: &Value) -> Value {
    let parsed = arguments.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok());
    let arguments = match parsed.as_ref().unwrap_or(arguments) {
        // Some APIs send an empty string for a tool call without arguments.
        Value::String(text) if text.trim().is_empty() => json!({}),
        arguments => arguments.clone(),
    };
    json!({ "name": name, "arguments": arguments })
}

/// Returns the names under which the supported inference APIs may report the envelope's finish reason
/// `signed_finish_reason`.
fn finish_reason_synonyms(signed_finish_reason: &str) -> &'static [&'static str] {
    match signed_finish_reason {
        "stop" => &["stop", "end_turn", "stop_sequence", "completed", "eos", "word"],
        "tool_calls" => &["tool_calls", "tool_use", "completed", "stop"],
        _ => &["length", "max_tokens", "incomplete", "limit"],
    }
}

/// Whether two JSON values have the same canonical form (RFC 8785), in which 1.0 equals 1.
fn is_equal_as_canonical_json(left: &Value, right: &Value) -> bool {
    to_canonical_bytes(left) == to_canonical_bytes(right)
}

impl UnsignedResponseFields {
    /// Checks that the response's unsigned fields, except the question (model input), match the verified `envelope`.
    pub(super) fn check_answer_matches_envelope(&self, envelope: &Value) -> Result<(), String> {
        let payload = &envelope["payload"];
        let mismatch = |field: &str| {
            Err(format!("{field:?} in the response differs from the signed value in the envelope"))
        };
        // Otherwise any text could be attached to a genuine envelope by removing its payload.
        if envelope.get("payload").is_none()
            && self.fields.keys().any(|name| !FIELDS.contains(&name.as_str()))
        {
            return Err("cannot verify this response: its envelope omits the signed payload; to check only the signature, verify the envelope field by itself".to_owned());
        }
        for (name, value) in &self.fields {
            let name = if name == "output_text" { "text" } else { name };
            let is_signed = match envelope.get(name).or_else(|| payload.get(name)) {
                Some(signed) => {
                    is_equal_as_canonical_json(signed, value)
                        || name == "text" && self.is_echoed_prompt_plus_answer(value, payload)
                }
                None => {
                    !(OPTIONAL_FIELDS.contains(&name)
                        || ANSWER_FIELDS.contains(&name)
                        || ["bizra", "prompt", "answer"].contains(&name))
                        || [Value::Null, json!(false), json!([])].contains(value)
                }
            };
            if !is_signed {
                return mismatch(&name.chars().take(32).collect::<String>());
            }
        }
        let signed_calls = json_array_items(&payload["tool_calls"])
            .map(|it| normalize_tool_call(it["name"].clone(), &it["arguments"]));
        if self.tool_calls.as_ref().is_some_and(|tool_calls| {
            !is_equal_as_canonical_json(&json!(tool_calls), &signed_calls.collect())
        }) {
            return Err("the response's tool calls differ from the signed ones".to_owned());
        }
        let reasoning_hash = || domain_separated_digest(self.reasoning.as_bytes()).to_hex();
        if !self.reasoning.is_empty() && payload["thoughts_hash"] != reasoning_hash() {
            return mismatch("reasoning");
        }
        if let (Some(claimed), Some(signed)) =
            (self.finish_reason.as_str(), payload["finish_reason"].as_str())
            && !finish_reason_synonyms(signed).contains(&claimed)
        {
            return mismatch("finish_reason");
        }
        if self.id.as_ref().is_some_and(|id| *id != envelope["id"]) {
            return mismatch("id");
        }
        match self.created_s.zip(rfc3339_to_unix_seconds(&envelope["timestamp"])) {
            Some((claimed, signed)) if (claimed - signed).abs() > CREATED_SKEW_S_MAX => {
                mismatch("created")
            }
            _ => Ok(()),
        }
    }

    /// Whether `text` consists of the prompt followed by the answer (OpenAI's `echo` option), both matching the signed
    /// `payload`.
    fn is_echoed_prompt_plus_answer(&self, text: &Value, payload: &Value) -> bool {
        let prompt = text
            .as_str()
            .zip(payload["text"].as_str())
            .and_then(|(full_text, signed)| full_text.strip_suffix(signed));
        let Some((prompt, salt)) = prompt.zip(self.salt).filter(|_| self.may_echo) else {
            return false;
        };
        payload["prompt_hash"] == Question::from_prompt(None, prompt.to_owned()).salted_hash(salt)
    }

    /// Checks the document's question (model input), if any, against the prompt hash in the verified `envelope`, and
    /// returns the question.
    pub(super) fn check_question_matches_envelope(
        &self,
        envelope: &Value,
    ) -> Result<Option<Question>, String> {
        let Some(question) = &self.question else { return Ok(None) };
        let question = Question::deserialize(question)
            .map_err(|error| format!("invalid question: {error:.200}"))?;
        let salt = self
            .salt
            .ok_or("cannot verify the question: the salt of the prompt hash is missing")?;
        if envelope["payload"]["prompt_hash"] != question.salted_hash(salt) {
            return Err(
                "the supplied question and salt do not match the signed prompt hash".to_owned()
            );
        }
        Ok(Some(question))
    }

    /// Builds a bundle (a self-contained proof for offline verification) from the verified `envelope`, the model's
    /// input `question`, and the salt, reasoning and proofs that came with the envelope.
    pub(super) fn into_bundle(self, envelope: Value, question: Option<Question>) -> ProofBundle {
        let Self { salt, reasoning, log_proof, key_rotations, .. } = self;
        let text = envelope["payload"]["text"].as_str().map(str::to_owned);
        ProofBundle { question, salt, reasoning, text, envelope, log_proof, key_rotations }
    }
}
