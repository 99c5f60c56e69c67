//! `/v1/systemone`: yes/no, multiple-choice and rating questions about a text, which a decision model (a classifier)
//! answers with probabilities.

use axum::response::Response;
use bizra_api::schema::AnyJson;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::{JsonObjectBody, deserialize_value};
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
};
use crate::http::openai::completion_response::{BizraResponseMetadata, FinishedCompletion};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

/// Maximum questions per request, the same as in Ollama. Each question costs one pass over the whole input.
const QUESTIONS_MAX: usize = 64;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(answer_decision_request)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// Request to a decision model (a classifier): yes/no, multiple-choice or rating questions, and the input (`state`)
/// that they are about.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = DecisionRequest, examples(json!({
    "state": "My payouts have been failing for three days.",
    "questions": {
        "urgent": { "type": "noul", "instructions": "Does this need attention today?" },
        "team": {
            "type": "choice",
            "instructions": "Who should handle this?",
            "criteria": { "billing": "Payments and refunds", "sales": null },
        },
    },
})))]
pub(in crate::http) struct DecisionModelRequest {
    /// Input that the questions are about: a string or any JSON value.
    #[schema(value_type = AnyJson)]
    state: Value,
    /// Questions by name; the answers use the same names. Each has `instructions` and a `type`: `noul` (yes or no),
    /// `choice` (one of the keys of `criteria`) or `score` (one of the levels in the list `criteria`).
    #[schema(value_type = AnyJson)]
    questions: Map<String, Value>,
    /// Name of a decision model. If `auto` or omitted, the node chooses.
    #[schema(min_length = 1, max_length = 256)]
    model: Option<String>,
}

/// Response of a decision model (a classifier): the answer probabilities for each question.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "schema-only type for the JSON that `DecisionEncoder` builds")]
#[schema(as = DecisionAnswers)]
pub(in crate::http) struct DecisionModelResponse {
    /// The model that answered.
    model: String,
    /// Answers, keyed by question name. For a yes/no question (the API calls this type `noul`), the probability of yes. For
    /// a multiple choice or a rating, the probability of each option, with the likeliest choice or the expected rating.
    #[schema(value_type = AnyJson)]
    answers: Value,
    /// Token usage: `input_tokens` counts the input; `output_tokens` is 0.
    #[schema(value_type = AnyJson)]
    usage: Value,
    /// Vendor field with routing details, timings and the signed envelope that proves the answer.
    bizra: BizraResponseMetadata,
}

/// Answers yes/no, multiple-choice and rating questions about a text with probabilities.
///
/// Requires a decision model (a classifier), marked with `decides` in `/api/v1/inference/models`. The response field
/// `bizra` holds a signed envelope over the JSON of `answers`.
#[utoipa::path(
    post,
    path = "/v1/systemone",
    request_body = DecisionModelRequest,
    responses(
        (status = 200, body = DecisionModelResponse),
        (status = 403, description = "The gates rejected the request (`CONSTITUTION_VIOLATION`), or the host or \
                                      origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn answer_decision_request(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    generation.generate_response(parse_request(body)?, Box::new(DecisionModelResponseEncoder)).await
}

fn parse_request(body: Value) -> Result<ParsedGenerationRequest, ApiError> {
    for name in ["files", "images", "videos"] {
        if body[name].as_array().is_some_and(|files| !files.is_empty()) {
            let error = "decision models accept only text; omit this field and describe its content in the `state` field";
            return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", name, error));
        }
    }
    let DecisionModelRequest { state, questions, model } = deserialize_value(&body)?;
    if !(1..=QUESTIONS_MAX).contains(&questions.len()) {
        let error = format!("got {} questions; expected 1 to {QUESTIONS_MAX}", questions.len());
        return Err(invalid_field("questions", error));
    }
    let prompt = json!({ "state": state, "questions": questions }).to_string();
    let raw =
        RawInferenceRequest { task: Task::Decision(prompt), ..RawInferenceRequest::default() };
    Ok(ParsedGenerationRequest::with_compat_api_defaults(raw, model, None))
}

/// Encodes the response of a decision model, which is never streamed.
#[derive(Debug)]
struct DecisionModelResponseEncoder;

impl ResponseEncoder for DecisionModelResponseEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        let completion = FinishedCompletion::from(finished);
        let answers: Value = serde_json::from_str(&completion.text).unwrap_or_default();
        json!({
            "model": completion.model,
            "answers": answers,
            "usage": { "input_tokens": completion.prompt_tokens, "output_tokens": completion.completion_tokens },
            "bizra": completion.metadata,
        })
        .into()
    }

    fn start(&mut self, _: EnvelopeId) -> String {
        String::new()
    }

    fn text_delta(&mut self, _: String) -> String {
        String::new()
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        self.encode(finished).to_string()
    }

    fn encode_stream_error(&mut self, _: ApiError, _: &str) -> String {
        String::new()
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        match (error.details(), error.code()) {
            (Some("$.prompt"), _) => error.with_details("$.state"),
            (None, "UNKNOWN_MODEL") => error.with_details("$.model"),
            _ => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_keep_their_order() {
        // A model may be biased toward the first option, and callers choose the order.
        let body =
            r#"{"questions":{"q":{"type":"choice","criteria":{"b":null,"a":"x"}}},"state":"s"}"#;
        let raw = parse_request(serde_json::from_str(body).unwrap()).unwrap().raw;
        let expected =
            r#"{"state":"s","questions":{"q":{"type":"choice","criteria":{"b":null,"a":"x"}}}}"#;
        assert_eq!(raw.task, Task::Decision(expected.to_owned()));
    }

    #[test]
    fn an_invalid_request_is_rejected_with_its_path() {
        let too_many_questions: Map<String, Value> =
            (0..65).map(|n| (n.to_string(), json!({}))).collect();
        for (body, path) in [
            (json!({ "questions": { "q": {} } }), "$.state"),
            (json!({ "state": "s" }), "$.questions"),
            (json!({ "state": "s", "questions": [] }), "$.questions"),
            (json!({ "state": "s", "questions": {} }), "$.questions"),
            (json!({ "state": "s", "questions": too_many_questions }), "$.questions"),
            (json!({ "state": "s", "questions": { "q": {} }, "images": ["data:,"] }), "$.images"),
        ] {
            assert_eq!(parse_request(body.clone()).unwrap_err().details(), Some(path), "{body}");
        }
    }
}
