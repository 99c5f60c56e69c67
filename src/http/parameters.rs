//! Sampling and output parameters shared by all generation endpoints, and rejection of unsupported parameters.

use std::collections::BTreeMap;

use bizra_api::parameters::{GenerationParameters, ResponseFormat, StopStrings};
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::tools::StructuredOutputFormat;
use serde_json::{Value, json};

use crate::http::body::deserialize_value;
use crate::http::error::{ApiError, invalid_field};

/// Parsing and validation of [`GenerationParameters`], with HTTP errors.
pub(super) trait GenerationParametersExt: Sized {
    /// Parses the parameters, rejecting unsupported ones that would affect the output. Parameters in
    /// `fields_handled_by_caller` are exempt, because the caller handles them.
    ///
    /// # Errors
    /// 400 for an unsupported value, 422 for a wrong type; both name the parameter.
    fn from_request_body(body: &Value, fields_handled_by_caller: &[&str])
    -> Result<Self, ApiError>;

    /// Copies these sampling and output parameters into the inference request `raw`, which already holds the prompt.
    ///
    /// # Errors
    /// 400 if two aliases of a parameter have different values.
    fn apply_to(self, raw: RawInferenceRequest) -> Result<RawInferenceRequest, ApiError>;
}

impl GenerationParametersExt for GenerationParameters {
    fn from_request_body(
        body: &Value,
        fields_handled_by_caller: &[&str],
    ) -> Result<Self, ApiError> {
        let unsupported =
            UNSUPPORTED.iter().filter(|(name, _)| !fields_handled_by_caller.contains(name));
        for (name, is_no_op) in unsupported {
            let value = &body[*name];
            if !value.is_null() && !is_no_op(value, body) {
                let error = format!("{name} is not supported with this value; omit it");
                let error = ApiError::bad_request("UNSUPPORTED_PARAMETER", error);
                return Err(error.with_details(format!("$.{name}")));
            }
        }
        let parameters: Self = deserialize_value(body)?;
        Ok(Self {
            reasoning_effort: resolve_reasoning_effort(body, parameters.reasoning_effort),
            ..parameters
        })
    }

    fn apply_to(self, raw: RawInferenceRequest) -> Result<RawInferenceRequest, ApiError> {
        Ok(RawInferenceRequest {
            memory: self.bizra.as_ref().and_then(|bizra| bizra.memory).or(raw.memory),
            tier: self.bizra.and_then(|bizra| bizra.tier).or(raw.tier),
            max_tokens: merge_aliases(
                ("max_tokens", self.max_tokens),
                ("max_completion_tokens", self.max_completion_tokens),
            )?,
            temperature: self.temperature,
            top_p: self.top_p,
            top_k: self.top_k,
            min_p: self.min_p,
            repeat_penalty: merge_aliases(
                ("repeat_penalty", self.repeat_penalty),
                ("repetition_penalty", self.repetition_penalty),
            )?,
            frequency_penalty: self.frequency_penalty,
            presence_penalty: self.presence_penalty,
            logit_bias: parse_logit_bias(self.logit_bias.unwrap_or_default())?,
            seed: self.seed,
            stop: match self.stop {
                None => Vec::new(),
                Some(StopStrings::One(stop)) => vec![stop],
                Some(StopStrings::Several(stops)) => stops,
            },
            reasoning_effort: self.reasoning_effort,
            format: match (
                self.response_format.and_then(ResponseFormat::into_structured_output_format),
                self.grammar,
            ) {
                (Some(_), Some(_)) => {
                    let error = "response_format and grammar are mutually exclusive";
                    return Err(
                        ApiError::bad_request("INVALID_FIELD", error).with_details("$.grammar")
                    );
                }
                (format, grammar) => {
                    let grammar = grammar.filter(|grammar| !grammar.trim().is_empty());
                    format.or(grammar.map(StructuredOutputFormat::Grammar))
                }
            },
            ..raw
        })
    }
}

/// Returns the reasoning effort for a request, from `explicit_effort` and the reasoning on/off switches in `body`.
///
/// A switch set to off overrides everything. A switch set to on selects `medium` if no level is given, because some
/// chat templates enable reasoning only on request.
fn resolve_reasoning_effort(body: &Value, explicit_effort: Option<String>) -> Option<String> {
    const SWITCH_POINTERS: [&str; 6] = [
        "/chat_template_kwargs/enable_thinking",
        "/chat_template_kwargs/thinking",
        "/enable_thinking",
        "/reasoning/enabled",
        "/think",
        "/thinking/type",
    ];
    const EFFORT_POINTERS: [&str; 4] = [
        "/reasoning/effort",
        "/output_config/effort",
        "/chat_template_kwargs/reasoning_effort",
        "/think",
    ];
    let switches = || SWITCH_POINTERS.iter().filter_map(|pointer| body.pointer(pointer));
    if switches().any(|it| *it == false || it == "disabled") {
        return Some("none".to_owned());
    }
    let effort_from_alias =
        || EFFORT_POINTERS.iter().find_map(|pointer| body.pointer(pointer)?.as_str());
    let effort_from_switch =
        || switches().any(|it| *it == true || it == "enabled").then_some("medium");
    explicit_effort.or_else(|| effort_from_alias().or_else(effort_from_switch).map(str::to_owned))
}

/// Parses the string keys of `logit_bias` as token IDs.
fn parse_logit_bias(biases: BTreeMap<String, f64>) -> Result<BTreeMap<u32, f64>, ApiError> {
    let parsed = biases.into_iter().map(|(token, bias)| Some((token.parse().ok()?, bias)));
    let error = "logit_bias keys must be token IDs, as in {\"50256\": -100}";
    parsed.collect::<Option<_>>().ok_or_else(|| invalid_field("logit_bias", error))
}

/// Returns the value of a parameter that has two names, or an error if the values conflict.
fn merge_aliases<T: PartialEq>(
    (name, value): (&str, Option<T>),
    (other_name, other): (&str, Option<T>),
) -> Result<Option<T>, ApiError> {
    if value.is_some() && other.is_some() && value != other {
        let error = format!("{name} and {other_name} are aliases but have different values");
        return Err(ApiError::bad_request("OUT_OF_RANGE", error).with_details(format!("$.{name}")));
    }
    Ok(value.or(other))
}

/// Function that takes a parameter's value and the request body, and returns true if the value would not change the
/// output, so that the parameter can be ignored.
type NoOpParameterPredicate = fn(&Value, &Value) -> bool;

/// Unsupported parameters of OpenAI, vLLM, SGLang, llama.cpp, TGI and Ollama that would affect the output, each with a
/// predicate for its no-op values. Other unknown parameters cannot affect the output (`user`, `metadata`, `store`,
/// `service_tier`) and are ignored.
///
/// Sources, as of autumn 2026: OpenAI's API reference, vLLM's `ChatCompletionRequest` and `CompletionRequest`, the
/// llama.cpp server README and Ollama's API documentation.
const UNSUPPORTED: &[(&str, NoOpParameterPredicate)] = &[
    // Tools, which have no effect if the model may not call them.
    ("tools", |value, body| is_empty_array_or_object(value, body) || body["tool_choice"] == "none"),
    ("tool_choice", |value, _| value == "none" || value == "auto"),
    ("functions", |value, body| {
        is_empty_array_or_object(value, body) || body["function_call"] == "none"
    }),
    ("function_call", |value, _| value == "none" || value == "auto"),
    // Structured output and output format.
    ("structured_outputs", is_empty_array_or_object),
    ("structural_tag", always_false),
    ("guided_json", always_false),
    ("guided_regex", always_false),
    ("guided_choice", always_false),
    ("guided_grammar", always_false),
    ("json_schema", always_false),
    ("regex", always_false),
    ("ebnf", always_false),
    ("format", is_empty_string),
    ("modalities", |value, _| *value == json!(["text"])),
    ("audio", always_false),
    ("verbosity", |value, _| ["low", "medium", "high"].iter().any(|level| value == level)),
    ("guideline", is_empty_string),
    // Multiple choices and additional output.
    ("n", is_one),
    ("n_cmpl", is_one),
    ("best_of", is_one),
    ("use_beam_search", is_false),
    ("echo", is_false),
    ("suffix", is_empty_string),
    ("return_full_text", is_false),
    ("include_stop_str_in_output", is_false),
    ("logprobs", is_false),
    ("top_logprobs", is_zero),
    ("prompt_logprobs", always_false),
    ("logprob_token_ids", is_empty_array_or_object),
    ("n_probs", is_zero),
    ("return_tokens", is_false),
    ("return_token_ids", is_false),
    ("web_search_options", always_false),
    ("mcp_servers", is_empty_array_or_object),
    // Stopping criteria.
    ("ignore_eos", is_false),
    ("min_tokens", is_zero),
    ("min_new_tokens", is_zero),
    ("stop_token_ids", is_empty_array_or_object),
    ("stop_regex", always_false),
    ("stop_sequences", is_empty_array_or_object),
    ("n_predict", always_false),
    ("max_output_tokens", always_false),
    ("num_predict", always_false),
    ("max_new_tokens", always_false),
    ("n_indent", is_zero),
    ("t_max_predict_ms", is_zero),
    ("repetition_detection", always_false),
    // Sampling.
    ("logits_processors", is_empty_array_or_object),
    ("custom_logit_processor", always_false),
    ("allowed_token_ids", always_false),
    ("bad_words", is_empty_array_or_object),
    ("do_sample", |value, body| *value == json!(true) || is_zero(&body["temperature"], body)),
    ("samplers", always_false),
    ("min_keep", is_zero),
    ("typical_p", is_one),
    ("top_a", is_zero),
    ("no_repeat_ngram_size", is_zero),
    ("adaptive_target", is_minus_one),
    ("top_n_sigma", |value, _| value.as_f64().is_some_and(|sigma| sigma <= 0.0)),
    ("xtc_probability", is_zero),
    ("dry_multiplier", is_zero),
    ("dynatemp_range", is_zero),
    ("mirostat", is_zero),
    // The penalty window is irrelevant without a penalty.
    ("repeat_last_n", |value, body| {
        let penalties =
            ["repeat_penalty", "repetition_penalty", "frequency_penalty", "presence_penalty"];
        *value == json!(64) || penalties.iter().all(|name| body[*name].is_null())
    }),
    ("watermark", is_false),
    ("watermarking", is_false),
    // Prompt construction.
    ("continue_final_message", |value, body| *value == json!(false) || has_prefill(body)),
    ("add_generation_prompt", |value, body| *value == json!(true) || has_prefill(body)),
    ("add_special_tokens", |value, body| *value == json!(body["messages"].is_null())),
    ("skip_special_tokens", |value, _| *value == json!(true)),
    ("chat_template", always_false),
    ("chat_template_kwargs", |value, _| {
        let is_supported = |(name, value): (&String, &Value)| match name.as_str() {
            "enable_thinking" | "thinking" => value.is_boolean(),
            name => name == "reasoning_effort" && value.is_string(),
        };
        value.as_object().is_some_and(|arguments| arguments.iter().all(is_supported))
    }),
    ("documents", is_empty_array_or_object),
    ("truncate_prompt_tokens", always_false),
    ("prompt_embeds", always_false),
    ("images", is_empty_array_or_object),
    ("options", is_empty_array_or_object),
    // Reasoning and LoRA adapters.
    ("think", |value, _| value.is_boolean() || value.is_string()),
    ("thinking", |value, _| {
        ["disabled", "enabled", "adaptive"].iter().any(|it| value["type"] == *it)
    }),
    ("enable_thinking", |value, _| value.is_boolean()),
    ("thinking_token_budget", is_minus_one),
    ("thinking_budget_tokens", is_minus_one),
    ("reasoning_budget", is_minus_one),
    ("lora", is_empty_array_or_object),
    ("lora_path", always_false),
    ("vllm_xargs", is_empty_array_or_object),
];

fn always_false(_parameter: &Value, _request_body: &Value) -> bool {
    false
}

fn is_empty_array_or_object(value: &Value, _request_body: &Value) -> bool {
    value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(|it| it.is_empty())
}

fn is_empty_string(value: &Value, _request_body: &Value) -> bool {
    value == ""
}

fn is_false(value: &Value, _request_body: &Value) -> bool {
    *value == json!(false)
}

fn is_zero(value: &Value, _request_body: &Value) -> bool {
    value.as_f64() == Some(0.0)
}

fn is_one(value: &Value, _request_body: &Value) -> bool {
    value.as_f64() == Some(1.0)
}

fn is_minus_one(value: &Value, _request_body: &Value) -> bool {
    value.as_f64() == Some(-1.0)
}

/// Whether the last message is from the assistant (a prefill), which the model then continues.
fn has_prefill(body: &Value) -> bool {
    let last = body["messages"].as_array().and_then(|messages| messages.last());
    last.is_some_and(|message| message["role"] == "assistant")
}
