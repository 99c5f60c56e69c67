//! OpenAI request parameters other than messages, tools and sampling settings.

use bizra_api::parameters::BizraRequestExtensions;
use bizra_domain::inference::request::RawInferenceRequest;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::http::body::deserialize_value;
use crate::http::error::{ApiError, bad_request_at_json_path};
use crate::http::generation::ParsedGenerationRequest;
use crate::http::openai::completion_response::CompletionEndpoint;
use crate::http::openai::models::AUTO;

/// Model selection and response options. `null` is the same as absent.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiParameters, examples(json!({ "model": "auto" })))]
pub(in crate::http) struct OpenAiParameters {
    /// Model ID from `/v1/models`. If `auto` or absent, the node chooses.
    #[schema(min_length = 1, max_length = 256, pattern = "^[^\\u0000-\\u001f\\u007f-\\u009f]+$")]
    model: Option<String>,
    /// Whether to stream the response as server-sent events.
    stream: Option<bool>,
    /// Streaming options. Ignored without `stream`.
    stream_options: Option<StreamOptions>,
    /// Number of choices to generate, each with its own signed envelope. Must be 1 when streaming.
    #[schema(minimum = 1, maximum = 8)]
    n: Option<i64>,
    /// Options specific to this server, which are not part of the OpenAI API.
    bizra: Option<BizraRequestExtensions>,
}

/// OpenAI's `stream_options`: whether a stream ends with a token usage chunk.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiStreamOptions)]
pub(in crate::http) struct StreamOptions {
    /// Whether to send a final chunk with the token usage.
    include_usage: Option<bool>,
}

/// Maximum `n`, the number of choices per request. Each choice is generated as a separate sequence on the backend.
pub(in crate::http) const CHOICES_MAX: usize = 8;

/// JSON path of the request parameter that names the user whose stored preferences are applied.
const PREFERENCE_SUBJECT_PATH: &str = "$.bizra.preferences_of";

impl OpenAiParameters {
    /// Parses and validates the parameters of a request body.
    ///
    /// # Errors
    /// 400 for an invalid value, 422 for a wrong type; both name the parameter.
    pub(in crate::http) fn from_request_body(
        body: &Value,
        endpoint: CompletionEndpoint,
    ) -> Result<Self, ApiError> {
        let parameters: Self = deserialize_value(body)?;
        if endpoint == CompletionEndpoint::Completion && parameters.preference_subject().is_some() {
            let error = "preferences_of is only supported for chat completions, because text \
                         completions have no system prompt";
            return Err(ApiError::bad_request("UNSUPPORTED_PARAMETER", error)
                .with_details(PREFERENCE_SUBJECT_PATH));
        }
        parameters.choice_count()?;
        Ok(parameters)
    }

    /// Validates and returns `n`, the number of choices.
    fn choice_count(&self) -> Result<usize, ApiError> {
        match self.n.unwrap_or(1) {
            2.. if self.stream == Some(true) => {
                let error = "streaming supports only one choice; omit n or disable stream";
                Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", "n", error))
            }
            count => match usize::try_from(count) {
                Ok(count @ 1..=CHOICES_MAX) => Ok(count),
                _ => Err(bad_request_at_json_path(
                    "OUT_OF_RANGE",
                    "n",
                    format!("n must be 1 to {CHOICES_MAX}"),
                )),
            },
        }
    }

    /// Returns the subject (user name) whose stored preferences are to be added to the system prompt.
    pub(super) fn preference_subject(&self) -> Option<&str> {
        self.bizra.as_ref().and_then(|bizra| bizra.preferences_of.as_deref())
    }

    /// Whether the stream ends with a usage chunk.
    pub(super) fn wants_usage_chunk(&self) -> bool {
        self.stream_options.as_ref().and_then(|options| options.include_usage).unwrap_or(false)
    }

    /// Returns the requested model, or `auto`.
    pub(super) fn model(&self) -> &str {
        self.model.as_deref().unwrap_or(AUTO)
    }

    /// Combines these parameters with the prompt in `raw` into a generation request.
    pub(in crate::http) fn into_request(self, raw: RawInferenceRequest) -> ParsedGenerationRequest {
        let choice_count = self.choice_count().unwrap_or(1);
        let preference_subject = self.bizra.and_then(|bizra| bizra.preferences_of);
        let preference_subject =
            preference_subject.map(|subject| (PREFERENCE_SUBJECT_PATH, subject));
        let request =
            ParsedGenerationRequest::with_compat_api_defaults(raw, self.model, self.stream);
        ParsedGenerationRequest { preference_subject, choice_count, ..request }
    }
}
