//! Native inference endpoints: generation, model listing and tier recommendation.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::{MODEL_CHARS_MAX, RawInferenceRequest};
use bizra_domain::inference::{InferenceRequest, ModelInfo, Tier};
use bizra_gates::gate::GateCheckReceipt;
use bizra_gates::profile::Gate;
use bizra_proof::answer::BackendAttemptSummary;
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::{JsonBody, JsonObjectBody, deserialize_value};
use crate::http::error::ApiError;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
    sse_event,
};
use crate::http::openapi::events;
use crate::http::openapi::forms::{
    AnyJson, EpochMs, FinishReasonName, MaxTokens, RequestIdText, SubjectText, TierName,
};
use crate::http::openapi::shapes::EnvelopeSchema;
use crate::http::parameters::GenerationParameters;
use crate::http::preferences::AppliedPreferences;
use crate::http::request_id::RequestId;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

/// Path of the generation endpoint, which WebSocket `generate` frames also call.
pub(super) const GENERATE: &str = "/api/v1/inference/generate";

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(models), routes!(recommend_tier)],
        )
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(generate)],
        )
        .allow_api_keys(),
    ]
}

/// A prompt with its generation parameters.
#[derive(Debug, ToSchema)]
#[schema(as = InferenceGenerateRequest)]
#[expect(dead_code, reason = "schema-only type; its parts are deserialized separately")]
pub(super) struct InferenceGenerateRequest {
    /// Prompt and routing options.
    #[serde(flatten)]
    prompt: PromptWithRoutingOptions,
    /// Sampling and output parameters.
    #[serde(flatten)]
    generation: GenerationParameters,
}

/// A prompt with its routing options.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = InferencePrompt, examples(json!({ "prompt": "The function returns" })))]
pub(super) struct PromptWithRoutingOptions {
    /// Prompt text; must not be blank. The combined length of `prompt` and `system` is limited.
    #[schema(pattern = "\\S")]
    prompt: String,
    /// System prompt.
    system: Option<String>,
    /// Subject (user name) whose stored preferences are appended to `system`. Default: none.
    #[schema(value_type = Option<SubjectText>)]
    preferences_of: Option<String>,
    /// Backend tier to run on (`edge`, `local` or `pool`), case-insensitive. Default: chosen from the prompt's
    /// estimated complexity.
    #[schema(pattern = "^([Ee][Dd][Gg][Ee]|[Nn][Aa][Nn][Oo]|[Ll][Oo][Cc][Aa][Ll]|\
                        [Mm][Ee][Dd][Ii][Uu][Mm]|[Pp][Oo][Oo][Ll]|[Ll][Aa][Rr][Gg][Ee])$")]
    tier: Option<String>,
    /// Model name, as in `inference/models`. Default: any model.
    #[schema(
        min_length = 1,
        pattern = "^[^\\u0000-\\u001f\\u007f-\\u009f]+$",
        extensions(("maxLength" = json!(MODEL_CHARS_MAX)))
    )]
    model: Option<String>,
    /// Restricts the request to one backend, given by name or by a member's node id. Default: any backend.
    backend: Option<String>,
    /// Whether to stream the text as server-sent events.
    #[schema(default = false)]
    stream: Option<bool>,
}

/// A generated answer with its signed envelope.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Generated)]
pub(super) struct GeneratedAnswer {
    /// Id of the request.
    #[schema(value_type = RequestIdText)]
    pub(super) request_id: String,
    /// Generated text, without the prompt or the stop sequence.
    #[schema(example = " the number of bytes.")]
    pub(super) text: String,
    /// Reasoning before the text; absent if the model returned none separately.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub(super) reasoning: String,
    /// Name of the model that generated the text.
    #[schema(example = "bizra-demo")]
    pub(super) model: String,
    /// Model name that the model server reported in its response; present only if it differs from `model`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) served_model: Option<String>,
    /// Tier that served the request.
    #[schema(value_type = TierName)]
    pub(super) tier: &'static str,
    /// Requested tier; null if none was requested.
    #[schema(value_type = Option<TierName>, required)]
    pub(super) requested_tier: Option<&'static str>,
    /// Whether a lower tier than the requested one served the request.
    pub(super) degraded: bool,
    /// The backends that were tried, in order.
    pub(super) attempts: Vec<BackendAttemptSummary>,
    /// Number of prompt tokens.
    pub(super) prompt_tokens: usize,
    /// Number of generated tokens.
    pub(super) completion_tokens: usize,
    /// Whether the token counts are estimates.
    pub(super) tokens_estimated: bool,
    /// Reason why generation stopped.
    #[schema(value_type = FinishReasonName)]
    pub(super) finish_reason: &'static str,
    /// Total duration, in milliseconds.
    #[schema(minimum = 0)]
    pub(super) duration_ms: f64,
    /// Time spent queued for busy backends, in milliseconds.
    #[schema(minimum = 0)]
    pub(super) queue_ms: f64,
    /// Time to first token, in milliseconds.
    #[schema(minimum = 0)]
    pub(super) ttft_ms: f64,
    /// Generated tokens per second.
    #[schema(minimum = 0)]
    pub(super) tokens_per_second: f64,
    /// Preferences passed to the model; null unless requested. They are part of the system prompt, whose hash is in the
    /// envelope.
    #[schema(required)]
    pub(super) preferences: Option<AppliedPreferences>,
    /// Scores of the failed gates and of the moderation model, by checked part (such as `input`) and gate. Not covered by
    /// the signature; absent if there are none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = AnyJson, required = false)]
    pub(super) scores: GateScores,
    /// Salt of the envelope's `prompt_hash`. Anyone with the salt can test a guessed prompt against that hash.
    #[schema(value_type = Salt)]
    pub(super) salt: Option<Salt>,
    /// Signed envelope of the answer.
    #[schema(value_type = EnvelopeSchema)]
    pub(super) envelope: JsonText,
}

/// Collects the gate scores to include in a response: those of the gates that failed, and always that of the moderation
/// model. Keyed by the checked text (such as `input`), then by gate name.
fn gate_scores_for_response(receipts: &[(&'static str, GateCheckReceipt)]) -> GateScores {
    let mut scores = GateScores::new();
    for (part, receipt) in receipts {
        for verdict in receipt.verdicts().iter().filter(|it| !it.passed || it.gate == Gate::Meaning)
        {
            if let Some(score) = verdict.score {
                scores.entry(part).or_default().insert(verdict.gate.as_str(), score.value());
            }
        }
    }
    scores
}

/// Scores (0 to 1) of guardrail checks, keyed by the checked text (such as `input` or `output`), then by gate name.
pub(super) type GateScores = BTreeMap<&'static str, BTreeMap<&'static str, f64>>;

impl From<AnswerWithRequestChanges> for GeneratedAnswer {
    fn from(AnswerWithRequestChanges { answer, edits }: AnswerWithRequestChanges) -> Self {
        let preferences = edits.preferences;
        let generated = answer.generated;
        let tokens_per_second = generated.tokens_per_second().unwrap_or(0.0);
        Self {
            request_id: answer.request_id,
            text: generated.text,
            reasoning: generated.reasoning,
            model: generated.model,
            served_model: generated.served_model,
            tier: answer.tier.as_str(),
            requested_tier: answer.requested_tier.map(Tier::as_str),
            degraded: answer.is_degraded,
            attempts: answer.attempts.iter().map(BackendAttemptSummary::from).collect(),
            prompt_tokens: generated.prompt_tokens,
            completion_tokens: generated.completion_tokens,
            tokens_estimated: generated.is_estimated,
            finish_reason: generated.finish_reason.as_str(),
            duration_ms: duration_to_ms(answer.elapsed),
            queue_ms: duration_to_ms(answer.queued),
            ttft_ms: duration_to_ms(generated.time_to_first_token),
            tokens_per_second: (tokens_per_second * 1e3).round() / 1e3,
            preferences,
            scores: gate_scores_for_response(&answer.receipts),
            salt: answer.salt,
            envelope: answer.envelope.json,
        }
    }
}

/// Generates an answer to a prompt.
///
/// The response includes a signed envelope. With `"stream": true` it is a stream of server-sent events: `token` with
/// `{"text": ...}` for each chunk, then `done` with the complete response or `error` with the error body. The stream
/// starts within a second, so later errors arrive as events, not as a status. SSE comments keep the connection open and
/// report the queue position of a waiting request.
///
/// Generation stops when the client disconnects. If the node's or the client's timeout expires, the text so far is
/// returned with the finish reason `timeout`.
#[utoipa::path(
    post,
    path = GENERATE,
    request_body = InferenceGenerateRequest,
    responses(
        (status = 200, content(
            (GeneratedAnswer = "application/json"),
            ("text/event-stream", extensions(("x-itemSchema" = json!(events::generation_event_schema())))),
        )),
        (status = 403, description = "The gates rejected the prompt or the answer \
                                      (`REFUSED_BY_GATES`), or the host or origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn generate(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    let encoder = NativeApiEncoder { request_id: generation.id.clone() };
    generation.generate_response(parse_request(&body)?, encoder).await
}

pub(super) fn parse_request(body: &Value) -> Result<ParsedGenerationRequest, ApiError> {
    let request: PromptWithRoutingOptions = deserialize_value(body)?;
    let raw = RawInferenceRequest {
        prompt: request.prompt,
        system: request.system,
        tier: request.tier,
        model: request.model,
        ..RawInferenceRequest::default()
    };
    let raw = GenerationParameters::from_request_body(body, &[])?.apply_to(raw)?;
    Ok(ParsedGenerationRequest {
        // Clients of the native API set `max_tokens` to the length that they actually want.
        raw: RawInferenceRequest { expected_tokens: raw.max_tokens, ..raw },
        is_stream: request.stream.unwrap_or(false),
        count: 1,
        backend: request.backend,
        preferences_of: request.preferences_of.map(|subject| ("$.preferences_of", subject)),
        ..ParsedGenerationRequest::default()
    })
}

/// Encoder for the native API, which streams named events: `token`, then `done` or `error`.
#[derive(Debug)]
struct NativeApiEncoder {
    request_id: RequestId,
}

impl ResponseEncoder for NativeApiEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        JsonText::from_serializable(&GeneratedAnswer::from(finished))
    }

    fn start(&mut self, _: EnvelopeId) -> String {
        String::new()
    }

    fn text_delta(&mut self, text: String) -> String {
        sse_event(Some("token"), &json!({ "text": text }))
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        sse_event(Some("done"), &self.encode(finished))
    }

    fn encode_stream_error(&mut self, error: ApiError) -> String {
        sse_event(Some("error"), &error.to_json(self.request_id.as_str()))
    }
}

/// Converts a duration to milliseconds, rounded to the microsecond.
fn duration_to_ms(duration: std::time::Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
}

/// The models discovered on the backends.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Models)]
pub(super) struct DiscoveredModelList {
    /// Models, grouped by backend.
    models: Vec<DiscoveredModel>,
}

/// A model discovered on a backend. Values that the backend does not report are `null`.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Model, examples(json!({
    "name": "bizra-demo",
    "tier": "Edge",
    "backend": "edge",
    "parameters": 2_400_000,
    "quantization": "Q8_0",
    "context_length": 512,
    "available": true,
    "loaded": true,
    "calls_tools": false,
    "reads_images": false,
    "decides": false,
    "capabilities": ["completion"],
    "expires": null,
    "last_seen": 1_767_225_600_123_u64,
    "note": "a demo: it knows nothing",
})))]
pub(super) struct DiscoveredModel {
    /// Model name.
    name: String,
    /// Tier that the model runs on.
    #[schema(value_type = TierName)]
    tier: &'static str,
    /// Name of the backend that serves the model.
    backend: String,
    /// Parameter count.
    #[schema(required)]
    parameters: Option<u64>,
    /// Quantization of the weights, such as `Q8_0`.
    #[schema(required)]
    quantization: Option<String>,
    /// Context window in tokens, covering prompt and answer.
    #[schema(required)]
    context_length: Option<usize>,
    /// Whether the model can serve requests now.
    available: bool,
    /// Whether the model is loaded in memory.
    loaded: bool,
    /// Whether the model supports tool calls, according to its backend.
    calls_tools: bool,
    /// Whether the model accepts images, according to its backend.
    reads_images: bool,
    /// Whether this is a decision model (a classifier for `/v1/systemone`), according to its backend.
    decides: bool,
    /// Any of `completion`, `tools`, `vision`, `insert`, `embedding`, `rerank` and `decision`.
    capabilities: Vec<&'static str>,
    /// Time at which the model is unloaded unless it is used again; `null` if it is not loaded or stays loaded.
    #[schema(required, value_type = Option<EpochMs>)]
    expires: Option<u64>,
    /// Time at which the backend last reported the model.
    #[schema(value_type = EpochMs)]
    last_seen: u64,
    /// Additional information, such as the reason why the model is unavailable.
    #[schema(required)]
    note: Option<String>,
}

impl From<ModelInfo> for DiscoveredModel {
    fn from(model: ModelInfo) -> Self {
        Self {
            capabilities: model.capabilities(),
            expires: model.footprint.expires_ms,
            name: model.name,
            tier: model.tier.as_str(),
            backend: model.backend,
            parameters: model.parameters,
            quantization: model.quantization,
            context_length: model.context_length,
            available: model.is_available,
            loaded: model.is_loaded,
            calls_tools: model.calls_tools,
            reads_images: model.reads_images,
            decides: model.forms.contains(&InferenceRequestKind::Decision),
            last_seen: model.last_seen_ms,
            note: model.note,
        }
    }
}

/// Lists the models.
///
/// Includes only models that a backend has actually reported.
#[utoipa::path(get, path = "/api/v1/inference/models", responses((status = 200, body = DiscoveredModelList)))]
pub(super) async fn models(
    IdentifiedClient(client): IdentifiedClient,
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<DiscoveredModelList>, ApiError> {
    let mut models = app.allowed_models(client, deadline).await?;
    if client.is_api_key_or_member() {
        // The note of an unavailable model can contain a path or an address.
        models.iter_mut().filter(|it| !it.is_available).for_each(|it| it.note = None);
    }
    Ok(Json(DiscoveredModelList {
        models: models.into_iter().map(DiscoveredModel::from).collect(),
    }))
}

/// Request to recommend a backend tier (`edge`, `local` or `pool`) for a prompt.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = TierRequest, examples(json!({ "prompt": "Prove that there are infinitely many primes." })))]
pub(super) struct RecommendTierRequest {
    /// Prompt text; must not be blank.
    #[schema(pattern = "\\S")]
    prompt: String,
    /// Maximum number of tokens to generate.
    #[schema(value_type = Option<MaxTokens>)]
    max_tokens: Option<i64>,
    /// Whether latency matters more than quality. Default: false.
    #[schema(default = false)]
    latency_sensitive: Option<bool>,
}

/// A tier recommendation for a prompt.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Recommended, examples(json!({
    "recommended_tier": "Local",
    "complexity": "complex",
    "reasoning": "asks for a proof",
    "available": ["Edge"],
})))]
pub(super) struct RecommendTierResponse {
    /// Recommended tier.
    #[schema(value_type = TierName)]
    recommended_tier: &'static str,
    /// Estimated complexity of the prompt.
    #[schema(pattern = "^(simple|medium|complex|expert)$")]
    complexity: &'static str,
    /// Reason for the recommendation.
    reasoning: String,
    /// Tiers that could serve the prompt now.
    #[schema(value_type = Vec<TierName>)]
    available: Vec<&'static str>,
}

/// Recommends a backend tier (`edge`, `local` or `pool`) for a prompt.
///
/// The recommendation is based on the prompt's estimated complexity; nothing is generated.
#[utoipa::path(
    post,
    path = "/api/v1/inference/tier",
    request_body = RecommendTierRequest,
    responses((status = 200, body = RecommendTierResponse)),
)]
pub(super) async fn recommend_tier(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<RecommendTierRequest>,
) -> Result<Json<RecommendTierResponse>, ApiError> {
    let raw = RawInferenceRequest {
        prompt: request.prompt,
        max_tokens: request.max_tokens,
        ..RawInferenceRequest::default()
    };
    let InferenceRequest { prompt, max_tokens, .. } = raw.validate(&app.limits.prompts)?;
    let recommendation = app
        .handles
        .inference
        .recommend(deadline, prompt, max_tokens, request.latency_sensitive.unwrap_or(false))
        .await?;
    Ok(Json(RecommendTierResponse {
        recommended_tier: recommendation.tier.as_str(),
        complexity: recommendation.complexity,
        reasoning: recommendation.reasoning,
        available: recommendation.available.into_iter().map(Tier::as_str).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use bizra_domain::inference::request::RequestLimits;

    use super::*;
    use crate::http::body::deserialize_request_body;
    use crate::http::error_shape::ErrorFormat;

    fn parsed(text: &str) -> Result<InferenceRequest, (u16, &'static str, Value)> {
        deserialize_request_body::<Value>(ErrorFormat::Native, text.as_bytes())
            .and_then(|body| Ok(parse_request(&body)?.raw.validate(&RequestLimits::default())?))
            .map_err(|error| {
                (error.status().as_u16(), error.code(), error.to_json("")["details"].clone())
            })
    }

    #[test]
    fn a_prompt_is_enough() {
        let request = parsed("{\"prompt\":\"\u{6f22}\u{5b57}\"}").unwrap();
        assert_eq!((request.max_tokens, request.sampling.temperature), (512, None));
        let nulls = "{\"prompt\":\"a\",\"system\":null,\"tier\":null,\"stop\":null,\"seed\":null}";
        assert!(parsed(nulls).is_ok());
    }

    #[test]
    fn a_stop_is_one_string_or_several() {
        assert_eq!(parsed("{\"prompt\":\"a\",\"stop\":\"x\"}").unwrap().stop, ["x"]);
        assert_eq!(parsed("{\"prompt\":\"a\",\"stop\":[\"x\",\"y\"]}").unwrap().stop, ["x", "y"]);
    }

    #[test]
    fn what_is_out_of_range_is_refused_with_its_field() {
        for (field, value, code) in [
            ("prompt", "\" \\n\"", "EMPTY_PROMPT"),
            ("max_tokens", "0", "OUT_OF_RANGE"),
            ("temperature", "2.1", "OUT_OF_RANGE"),
            ("top_p", "1.5", "OUT_OF_RANGE"),
            ("repeat_penalty", "0", "OUT_OF_RANGE"),
            ("seed", "-2", "OUT_OF_RANGE"),
            ("tools", "[{}]", "UNSUPPORTED_PARAMETER"),
            ("tier", "\"\u{e9}dge\"", "UNKNOWN_TIER"),
            ("model", "\"\"", "OUT_OF_RANGE"),
        ] {
            let prompt = if field == "prompt" { "" } else { "\"prompt\":\"a\"," };
            let refused = parsed(&format!("{{{prompt}\"{field}\":{value}}}")).unwrap_err();
            assert_eq!(refused, (400, code, format!("$.{field}").into()), "{value}");
        }
        let long = serde_json::json!({ "prompt": "a".repeat((8 << 20) + 1) }).to_string();
        assert_eq!(parsed(&long).unwrap_err().1, "PROMPT_TOO_LONG");
    }

    #[test]
    fn what_has_another_type_is_unprocessable() {
        for fields in [
            "",
            "\"prompt\":1",
            "\"prompt\":null",
            "\"prompt\":\"a\",\"max_tokens\":1.5",
            "\"prompt\":\"a\",\"max_tokens\":\"5\"",
            "\"prompt\":\"a\",\"temperature\":\"0.7\"",
            "\"prompt\":\"a\",\"stop\":[1]",
            "\"prompt\":\"a\",\"tier\":1",
            "\"prompt\":\"a\",\"stream\":\"yes\"",
        ] {
            let (status, code, _) = parsed(&format!("{{{fields}}}")).unwrap_err();
            assert_eq!((status, code), (422, "INVALID_FIELD"), "{fields}");
        }
    }
}
