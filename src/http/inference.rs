//! Native inference endpoints: generation, model listing and tier recommendation.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use bizra_api::inference::{
    DiscoveredModel, DiscoveredModelList, GateScores, GeneratedAnswer, InferenceGenerateRequest,
    PromptWithRoutingOptions, RecommendTierRequest, RecommendTierResponse, TextDeltaEvent,
};
use bizra_api::memory::{MemoryPassage, RetrievedContext};
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_gates::gate::GateCheckReceipt;
use bizra_gates::profile::Gate;
use bizra_proof::answer::BackendAttemptSummary;
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use serde_json::Value;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::{JsonBody, JsonObjectBody, deserialize_value, field_names};
use crate::http::error::ApiError;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
    sse_event,
};
use crate::http::openapi::events;
use crate::http::parameters::RequestParameters;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

/// Path of the generation endpoint, which WebSocket `generate` frames also call.
pub(super) const GENERATE_PATH: &str = "/api/v1/inference/generate";

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(models), routes!(recommend_tier)],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(generate)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// Collects the gate scores to include in a response: those of the gates that failed, and always that of the moderation
/// model. Keyed by the checked text (such as `input`), then by gate name.
fn gate_scores_for_response(receipts: &[(&'static str, GateCheckReceipt)]) -> GateScores {
    let mut scores = GateScores::new();
    for (part, receipt) in receipts {
        for verdict in receipt.verdicts().iter().filter(|it| !it.passed || it.gate == Gate::Meaning)
        {
            if let Some(score) = verdict.score {
                scores
                    .entry((*part).to_owned())
                    .or_default()
                    .insert(verdict.gate.as_str().to_owned(), score.value());
            }
        }
    }
    scores
}

impl From<AnswerWithRequestChanges> for GeneratedAnswer {
    fn from(
        AnswerWithRequestChanges { answer, request_changes }: AnswerWithRequestChanges,
    ) -> Self {
        let preferences = request_changes.preferences;
        let memory = request_changes.memory.map(|it| RetrievedContext {
            left_out: it.omitted,
            sources: it.sources.into_iter().map(|it| MemoryPassage::new(it, answer.salt)).collect(),
        });
        let generated = answer.generated;
        Self {
            request_id: answer.request_id,
            text: generated.text,
            reasoning: generated.reasoning,
            model: generated.model,
            served_model: generated.served_model,
            tier: answer.tier.as_str().to_owned(),
            requested_tier: answer.requested_tier.map(|tier| tier.as_str().to_owned()),
            degraded: answer.is_degraded,
            attempts: answer.attempts.iter().map(BackendAttemptSummary::from).collect(),
            fallbacks: answer.fallbacks,
            cost: generated.cost.map(|it| *it),
            prompt_tokens: generated.prompt_tokens,
            completion_tokens: generated.completion_tokens,
            tokens_estimated: generated.is_estimated,
            finish_reason: generated.finish_reason.as_str().to_owned(),
            duration_ms: duration_to_ms(answer.elapsed),
            queue_ms: answer.times.waiting_ms(),
            ttft_ms: duration_to_ms(generated.time_to_first_token),
            times: answer.times,
            cache_miss: answer.cache_miss,
            tokens_per_second: answer.tokens_per_second.unwrap_or(0.0),
            preferences,
            memory,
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
/// say what the request is waiting for.
///
/// Generation stops when the client disconnects. If the node's or the client's timeout expires, the text so far is
/// returned with the finish reason `timeout`.
#[utoipa::path(
    post,
    path = GENERATE_PATH,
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
    let encoder = NativeApiEncoder;
    generation.generate_response(parse_request(&body)?, Box::new(encoder)).await
}

pub(super) fn parse_request(body: &Value) -> Result<ParsedGenerationRequest, ApiError> {
    let request: PromptWithRoutingOptions = deserialize_value(body)?;
    let raw = RawInferenceRequest {
        task: Task::from_system_and_prompt(request.system, request.prompt),
        tier: request.tier,
        model: request.model,
        memory: request.memory,
        ..RawInferenceRequest::default()
    };
    let raw =
        RequestParameters::from_request_body(body, &[field_names::<PromptWithRoutingOptions>()])?
            .apply_to(raw)?;
    Ok(ParsedGenerationRequest {
        // Clients of the native API set `max_tokens` to the length that they actually want.
        raw: RawInferenceRequest { expected_tokens: raw.max_tokens, ..raw },
        is_stream: request.stream.unwrap_or(false),
        choice_count: 1,
        backend: request.backend,
        preference_subject: request.preferences_of.map(|subject| ("$.preferences_of", subject)),
        ..ParsedGenerationRequest::default()
    })
}

/// Encoder for the native API, which streams named events: `token`, then `done` or `error`.
#[derive(Debug)]
struct NativeApiEncoder;

impl ResponseEncoder for NativeApiEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        JsonText::from_serializable(&GeneratedAnswer::from(finished))
    }

    fn start(&mut self, _: EnvelopeId) -> String {
        String::new()
    }

    fn text_delta(&mut self, text: String) -> String {
        sse_event(Some("token"), &TextDeltaEvent { text })
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        sse_event(Some("done"), &self.encode(finished))
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        sse_event(Some("error"), &error.to_json(request_id))
    }
}

/// Converts a duration to milliseconds, rounded to the microsecond.
fn duration_to_ms(duration: std::time::Duration) -> f64 {
    (duration.as_secs_f64() * 1e6).round() / 1e3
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
    if client.is_api_key_or_federation_peer() {
        // The note of an unavailable model can contain a path or an address.
        models.iter_mut().filter(|it| !it.is_available).for_each(|it| it.note = None);
        // It shows the length of other people's prompts.
        models.iter_mut().for_each(|it| it.footprint.engine = None);
    }
    Ok(Json(DiscoveredModelList {
        models: models.into_iter().map(DiscoveredModel::from).collect(),
    }))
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
        task: Task::from_prompt(request.prompt.clone()),
        max_tokens: request.max_tokens,
        ..RawInferenceRequest::default()
    };
    let max_tokens = raw.validate(&app.limits.get().prompts)?.max_tokens;
    let recommendation = app
        .handles
        .inference
        .recommend(deadline, request.prompt, max_tokens, request.latency_sensitive.unwrap_or(false))
        .await?;
    Ok(Json(RecommendTierResponse {
        recommended_tier: recommendation.tier.as_str().to_owned(),
        complexity: recommendation.complexity.to_owned(),
        reasoning: recommendation.reasoning,
        available: recommendation
            .available
            .into_iter()
            .map(|tier| tier.as_str().to_owned())
            .collect(),
    }))
}

#[cfg(test)]
mod tests {
    use bizra_domain::inference::InferenceRequest;
    use bizra_domain::inference::request::RequestLimits;

    use super::*;
    use crate::http::body::deserialize_request_body;
    use crate::http::error_format::ErrorFormat;

    fn parse_and_validate(text: &str) -> Result<InferenceRequest, (u16, &'static str, Value)> {
        deserialize_request_body::<Value>(ErrorFormat::Native, text.as_bytes())
            .and_then(|body| Ok(parse_request(&body)?.raw.validate(&RequestLimits::default())?))
            .map_err(|error| {
                (error.status().as_u16(), error.code(), error.to_json("")["details"].clone())
            })
    }

    #[test]
    fn only_the_prompt_is_required() {
        let request = parse_and_validate("{\"prompt\":\"\u{6f22}\u{5b57}\"}").unwrap();
        assert_eq!((request.max_tokens, request.sampling.temperature), (512, None));
        let nulls = "{\"prompt\":\"a\",\"system\":null,\"tier\":null,\"stop\":null,\"seed\":null}";
        assert!(parse_and_validate(nulls).is_ok());
    }

    #[test]
    fn stop_accepts_a_string_or_a_list() {
        assert_eq!(parse_and_validate("{\"prompt\":\"a\",\"stop\":\"x\"}").unwrap().stop, ["x"]);
        assert_eq!(
            parse_and_validate("{\"prompt\":\"a\",\"stop\":[\"x\",\"y\"]}").unwrap().stop,
            ["x", "y"]
        );
    }

    #[test]
    fn out_of_range_value_is_rejected_with_its_field_path() {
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
            let error =
                parse_and_validate(&format!("{{{prompt}\"{field}\":{value}}}")).unwrap_err();
            assert_eq!(error, (400, code, format!("$.{field}").into()), "{value}");
        }
        let long = serde_json::json!({ "prompt": "a".repeat((8 << 20) + 1) }).to_string();
        assert_eq!(parse_and_validate(&long).unwrap_err().1, "PROMPT_TOO_LONG");
    }

    #[test]
    fn missing_or_mistyped_field_returns_422() {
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
            let (status, code, _) = parse_and_validate(&format!("{{{fields}}}")).unwrap_err();
            assert_eq!((status, code), (422, "INVALID_FIELD"), "{fields}");
        }
    }
}
