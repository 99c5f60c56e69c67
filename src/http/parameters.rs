//! Sampling and output parameters shared by all generation endpoints, and the parameters that the node does not know.

use std::collections::BTreeMap;

use bizra_api::parameters::{GenerationParameters, ResponseFormat, StopStrings};
use bizra_domain::inference::extra::{ExtraParameters, IGNORE_EOS};
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::tools::StructuredOutputFormat;
use serde_json::{Value, json};

use crate::http::body::{deserialize_value, field_names};
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};

/// The sampling and output parameters of a request.
#[derive(Debug)]
pub(super) struct RequestParameters {
    known: GenerationParameters,
    extra: ExtraParameters,
}

impl RequestParameters {
    /// Parses the parameters. `own_fields` are those that the caller reads; see [`field_names`]. Any other field that
    /// the node does not know becomes an extra parameter.
    ///
    /// # Errors
    /// 400 for an unsupported value, 422 for a wrong type; both name the parameter.
    pub(super) fn from_request_body(
        body: &Value,
        own_fields: &[&[&str]],
    ) -> Result<Self, ApiError> {
        for (name, value) in unread_fields(body, own_fields) {
            if UNSUPPORTED.iter().any(|(it, is_no_op)| it == name && !is_no_op(value, body)) {
                let error = format!("{name} is not supported with this value; omit it");
                return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", name, error));
            }
        }
        let known: GenerationParameters = deserialize_value(body)?;
        // llama.cpp's names. The engine must not get them, since they would bypass the node's limits.
        let schema = Some(body["json_schema"].clone()).filter(|it| !it.is_null());
        let response_format = known
            .response_format
            .or(schema.map(|it| ResponseFormat::JsonObject { schema: Some(it) }));
        let max_tokens = known.max_tokens.or(body["n_predict"].as_i64());
        let reasoning_effort = resolve_reasoning_effort(body, known.reasoning_effort);
        Ok(Self {
            known: GenerationParameters { max_tokens, reasoning_effort, response_format, ..known },
            extra: extra_parameters(body, own_fields),
        })
    }

    /// Reports the extra parameters as omitted. For an API that no engine gets, so that its new fields would only make
    /// a strict server fail.
    pub(super) fn without_extra(mut self) -> Self {
        // Load tests send this one in every API.
        self.extra.retain(|name| name == IGNORE_EOS);
        self
    }

    /// Copies the parameters into `raw`, which already holds the prompt.
    ///
    /// # Errors
    /// 400 if two aliases of a parameter have different values.
    pub(super) fn apply_to(
        self,
        raw: RawInferenceRequest,
    ) -> Result<RawInferenceRequest, ApiError> {
        let Self { known, extra } = self;
        Ok(RawInferenceRequest {
            memory: known.bizra.as_ref().and_then(|bizra| bizra.memory).or(raw.memory),
            retrieval: known.bizra.as_ref().map_or(raw.retrieval, |it| it.retrieval()),
            tier: known.bizra.and_then(|bizra| bizra.tier).or(raw.tier),
            max_tokens: merge_aliases(
                ("max_tokens", known.max_tokens),
                ("max_completion_tokens", known.max_completion_tokens),
            )?,
            temperature: known.temperature,
            top_p: known.top_p,
            top_k: known.top_k,
            min_p: known.min_p,
            repeat_penalty: merge_aliases(
                ("repeat_penalty", known.repeat_penalty),
                ("repetition_penalty", known.repetition_penalty),
            )?,
            frequency_penalty: known.frequency_penalty,
            presence_penalty: known.presence_penalty,
            logit_bias: parse_logit_bias(known.logit_bias.unwrap_or_default())?,
            seed: known.seed,
            stop: match known.stop {
                None => Vec::new(),
                Some(StopStrings::One(stop)) => vec![stop],
                Some(StopStrings::Several(stops)) => stops,
            },
            reasoning_effort: known.reasoning_effort,
            format: match (
                known.response_format.and_then(ResponseFormat::into_structured_output_format),
                known.grammar,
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
            extra,
            ..raw
        })
    }
}

/// Iterates over the top-level fields that have a value, and that are neither common parameters nor in `own_fields`.
fn unread_fields<'b>(
    body: &'b Value,
    own_fields: &[&[&str]],
) -> impl Iterator<Item = (&'b String, &'b Value)> {
    let known_fields = [field_names::<GenerationParameters>(), IGNORED];
    body.as_object().into_iter().flatten().filter(move |(name, value)| {
        !known_fields.iter().chain(own_fields).any(|it| it.contains(&name.as_str()))
            && !value.is_null()
            && !is_reasoning_switch(name, value)
            && !is_prefill_switch(name, body)
    })
}

/// Collects the parameters that the node does not know. `own_fields` are those that the endpoint reads.
pub(super) fn extra_parameters(body: &Value, own_fields: &[&[&str]]) -> ExtraParameters {
    let unknown = unread_fields(body, own_fields)
        .filter(|(name, _)| UNSUPPORTED.iter().all(|it| it.0 != *name));
    unknown.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Whether a field is one that the node sets itself, because the last message is the assistant's (a prefill).
fn is_prefill_switch(name: &str, body: &Value) -> bool {
    let last = || body["messages"].as_array()?.last();
    ["continue_final_message", "add_generation_prompt"].contains(&name)
        && last().is_some_and(|it| it["role"] == "assistant")
}

/// Whether a field only turns reasoning on or off, or sets its effort.
fn is_reasoning_switch(name: &str, value: &Value) -> bool {
    let is_switch = |(name, value): (&String, &Value)| match name.as_str() {
        "enable_thinking" | "thinking" => value.is_boolean(),
        name => name == "reasoning_effort" && value.is_string(),
    };
    name == "chat_template_kwargs" && value.as_object().is_some_and(|it| it.iter().all(is_switch))
}

/// Returns the reasoning effort for a request, from `explicit_effort` and the reasoning on/off switches in `body`.
///
/// A switch set to off overrides everything. A switch set to on selects `medium` if no level is given, because some
/// chat templates enable reasoning only on request.
fn resolve_reasoning_effort(body: &Value, explicit_effort: Option<String>) -> Option<String> {
    const SWITCH_PATHS: [&[&str]; 6] = [
        &["chat_template_kwargs", "enable_thinking"],
        &["chat_template_kwargs", "thinking"],
        &["enable_thinking"],
        &["reasoning", "enabled"],
        &["think"],
        &["thinking", "type"],
    ];
    const EFFORT_PATHS: [&[&str]; 4] = [
        &["reasoning", "effort"],
        &["output_config", "effort"],
        &["chat_template_kwargs", "reasoning_effort"],
        &["think"],
    ];
    let find = |path: &[&str]| path.iter().try_fold(body, |value, key| value.get(key));
    let switches = || SWITCH_PATHS.iter().filter_map(|path| find(path));
    if switches().any(|it| *it == false || it == "disabled") {
        return Some("none".to_owned());
    }
    let effort_from_alias = || EFFORT_PATHS.iter().find_map(|path| find(path)?.as_str());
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

/// Fields of the APIs that do not affect the answer of an engine, and other names for known parameters.
const IGNORED: &[&str] = &[
    "user",
    "safety_identifier",
    "metadata",
    "client_metadata",
    "store",
    "service_tier",
    "prompt_cache_key",
    "prompt_cache_retention",
    "cache_control",
    "prediction",
    "verbosity",
    "stream_options",
    "parallel_tool_calls",
    "reasoning",
    "n_predict",
    "json_schema",
];

/// Parameters that cannot be passed on, because they ask for a response that the node would not return, each with a
/// predicate for its no-op values. An endpoint that supports one lists it among its own fields.
const UNSUPPORTED: &[(&str, NoOpParameterPredicate)] = &[
    // Tools, which have no effect if the model may not call them.
    ("tools", |value, body| is_empty_array_or_object(value, body) || body["tool_choice"] == "none"),
    ("tool_choice", |value, _| value == "none" || value == "auto"),
    ("functions", |value, body| {
        is_empty_array_or_object(value, body) || body["function_call"] == "none"
    }),
    ("function_call", |value, _| value == "none" || value == "auto"),
    ("web_search_options", always_false),
    ("mcp_servers", is_empty_array_or_object),
    // Further choices and other output.
    ("n", is_one),
    ("modalities", |value, _| *value == json!(["text"])),
    ("audio", always_false),
    ("echo", is_false),
    ("include_stop_str_in_output", is_false),
    ("logprobs", is_false),
    ("top_logprobs", is_zero),
    ("prompt_logprobs", always_false),
    ("return_token_ids", is_false),
    // Input in the form of another endpoint.
    ("suffix", is_empty_string),
    ("images", is_empty_array_or_object),
    ("options", is_empty_array_or_object),
    // Reasoning switches with an unknown value.
    ("think", |value, _| value.is_boolean() || value.is_string()),
    ("thinking", |value, _| {
        ["disabled", "enabled", "adaptive"].iter().any(|it| value["type"] == *it)
    }),
    ("enable_thinking", |value, _| value.is_boolean()),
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
