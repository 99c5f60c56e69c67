//! Generation pipeline shared by all APIs: the caller's context, the parsed request, and the response encoder.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::response::{IntoResponse, Response};
use bizra_api::preferences::AppliedPreferences;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::egress::CallerKey;
use bizra_domain::inference::request::{RawInferenceRequest, SEED_MAX};
use bizra_domain::inference::task::EmbedOrRerankInput;
use bizra_domain::inference::{InferenceError, InferenceRequest, ModelLoadOptions};
use bizra_domain::pattern::sources::{RetrievalOptions, RetrievedPromptContext};
use bizra_domain::rate::ClientIdentity;
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use bizra_protocol::answer::Event;
use futures_util::future::try_join_all;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use serde::Serialize;

use crate::http::app::{AppState, ClientTimeout, IdentifiedClient, RequestDeadline};
use crate::http::error::{ApiError, bad_request_at_json_path};
use crate::http::history::UnreadableContentSubstitutions;
use crate::http::openai::models::AUTO;
use crate::http::request_id::{RequestId, random_bytes};
use crate::http::request_records::client_program;
use crate::http::{memory, preferences, stream, tool_loop};
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::Deadline;
use crate::messages::inference_router::{AdmittedChoice, SignedAnswer};

/// Response header with the id of the answer's signed envelope. Sent as a header too, because some client libraries
/// drop unknown body fields, and headers are available before a stream ends.
pub(super) const X_BIZRA_ENVELOPE: HeaderName = HeaderName::from_static("x-bizra-envelope");

/// Request headers that carry a conversation id: Claude Code's, Codex's (two spellings), and a generic one.
const SESSION_HEADERS: [&str; 4] =
    ["x-claude-code-session-id", "session-id", "session_id", "x-session-id"];

/// Time for which a choice is retried on busy backends, once other choices of its request have been charged.
const BUSY_CHOICE_TIMEOUT: Duration = Duration::from_secs(120);

/// Minimum delay between the retries of a choice.
const BUSY_CHOICE_DELAY_MIN: Duration = Duration::from_millis(100);

/// A completed, signed answer, with the changes that the node made to the request before generating it.
#[derive(Debug)]
pub(super) struct AnswerWithRequestChanges {
    /// The generated answer with its signed envelope.
    pub(super) answer: SignedAnswer,
    /// Changes that the node made to the request, such as added user preferences.
    pub(super) request_changes: AppliedRequestChanges,
}

/// Changes that the node made to a request, which the response reports.
#[derive(Clone, Debug, Default)]
pub(super) struct AppliedRequestChanges {
    /// Preferences added to the system prompt, if requested.
    pub(super) preferences: Option<AppliedPreferences>,
    /// Passages retrieved from the client's documents and stored texts and added to the prompt, if requested.
    pub(super) memory: Option<RetrievedPromptContext>,
    /// Request content that the model cannot read and that was replaced or omitted.
    pub(super) substitutions: UnreadableContentSubstitutions,
}

/// Encodes an answer in the format of one API. The strings that the streaming methods return are sent verbatim.
pub(super) trait ResponseEncoder: Send + 'static {
    /// Returns the content type of a streamed response.
    fn content_type(&self) -> &'static str {
        "text/event-stream"
    }

    /// Checks that an answer which is not streamed can be returned.
    ///
    /// # Errors
    /// The error that the client gets instead.
    fn check(&self, _answer: &SignedAnswer) -> Result<(), ApiError> {
        Ok(())
    }

    /// Encodes a complete, non-streamed response.
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText;

    /// Encodes the start of a stream. `id` is the id that the answer's envelope will have.
    fn start(&mut self, id: EnvelopeId) -> String;

    /// Records the chosen model and the prompt's token count. Called before `start` if they are known by then.
    fn record_model_and_prompt_tokens(&mut self, _model: String, _prompt_tokens: usize) {}

    /// Encodes a non-empty chunk of reasoning. Returns an empty string if the API does not support reasoning.
    fn reasoning_delta(&mut self, _reasoning: String) -> String {
        String::new()
    }

    /// Records that the request is being forwarded in its own API.
    fn record_forwarding(&mut self) {}

    /// Encodes an event of the provider to which the request was forwarded.
    fn provider_event(&mut self, _event: Event) -> String {
        String::new()
    }

    /// Encodes a non-empty chunk of text.
    fn text_delta(&mut self, text: String) -> String;

    /// Encodes the end of a stream. Tool calls are sent only here, after they have passed the gates.
    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String;

    /// Encodes an error that ends a stream.
    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String;

    /// Encodes a keep-alive in a form that this API's clients count as activity.
    fn encode_keep_alive(&mut self, comment: &str) -> String {
        format!(": {comment}\n\n")
    }

    /// Rewrites the JSON path of an error to this API's field names.
    fn map_error(&self, error: ApiError) -> ApiError {
        error
    }
}

/// A generation request, converted from any API's format but not yet validated.
#[derive(Debug, Default)]
pub(super) struct ParsedGenerationRequest {
    /// The unvalidated inference request.
    pub(super) raw: RawInferenceRequest,
    /// Whether to stream the response.
    pub(super) is_stream: bool,
    /// Number of answers to generate. More than one requires a non-streamed response.
    pub(super) choice_count: usize,
    /// Name of the only backend that may serve the request; `None` lets the router choose.
    pub(super) backend: Option<String>,
    /// User whose stored preferences are to be added to the system prompt, as (JSON path of the request field for error
    /// messages, user name).
    pub(super) preference_subject: Option<(&'static str, String)>,
    /// Request content that the model cannot read and that was replaced or omitted.
    pub(super) substitutions: UnreadableContentSubstitutions,
}

impl ParsedGenerationRequest {
    /// Builds a request with the defaults of the OpenAI, Anthropic and Ollama APIs: the model `auto` lets the node
    /// choose, and a missing `max_tokens` means no limit.
    pub(super) fn with_compat_api_defaults(
        raw: RawInferenceRequest,
        model: Option<String>,
        is_stream: Option<bool>,
    ) -> Self {
        let model = model.filter(|model| model != AUTO);
        let raw = RawInferenceRequest { model, max_tokens: raw.max_tokens.or(Some(-1)), ..raw };
        Self { raw, is_stream: is_stream.unwrap_or(false), choice_count: 1, ..Self::default() }
    }
}

/// A generation request that has passed validation.
#[derive(Debug)]
pub(super) struct ValidatedGenerationRequest {
    pub(super) request: Box<InferenceRequest>,
    /// The options around the request, whose `raw` is empty.
    options: ParsedGenerationRequest,
    wants_memory: Option<bool>,
    retrieval: RetrievalOptions,
    /// Whether the request names tools that the node runs.
    runs_tools: bool,
}

/// Extractor for the context of a generation request: client, request id and deadline.
#[derive(Debug)]
pub(super) struct GenerationRequestContext {
    pub(super) app: AppState,
    pub(super) deadline: Deadline,
    pub(super) client: ClientIdentity,
    pub(super) request_id: RequestId,
    timeout: ClientTimeout,
    /// Whether the client forbids backends outside its own network, with the header `x-bizra-external: never`.
    pub(super) never_external: bool,
    /// Conversation id that the client sent in a header such as `x-session-id`.
    session_id: Option<String>,
    caller_key: Option<CallerKey>,
    /// First product of the `User-Agent` header.
    client_program: Option<String>,
}

impl FromRequestParts<AppState> for GenerationRequestContext {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let RequestDeadline(deadline) = RequestDeadline::from_request_parts(parts, app).await?;
        let Ok(IdentifiedClient(client)) = IdentifiedClient::from_request_parts(parts, app).await;
        let Ok(timeout) = ClientTimeout::from_request_parts(parts, app).await;
        let request_id = RequestId::from_request_parts(parts, app).await?;
        let external = parts.headers.get("x-bizra-external");
        if external.is_some_and(|it| it != "never") {
            return Err(ApiError::bad_request(
                "INVALID_FIELD",
                "invalid x-bizra-external header: the only allowed value is `never`",
            ));
        }
        Ok(Self {
            app: app.clone(),
            deadline,
            client,
            request_id,
            timeout,
            never_external: external.is_some(),
            caller_key: app.auth.caller_key(&parts.headers),
            client_program: client_program(&parts.headers),
            session_id: SESSION_HEADERS
                .iter()
                .find_map(|name| parts.headers.get(*name)?.to_str().ok())
                .filter(|it| !it.is_empty())
                .map(str::to_owned),
        })
    }
}

impl GenerationRequestContext {
    /// Runs a non-generative task, such as embedding or reranking. `field_path` is the request field that holds its inputs.
    ///
    /// # Errors
    /// When no model can serve it, an input is too long, or the caller's limits do not allow it.
    pub(super) async fn run_embed_or_rerank(
        &self,
        task: &EmbedOrRerankInput,
        model: Option<String>,
        load: ModelLoadOptions,
        field_path: &str,
    ) -> Result<Box<SignedAnswer>, ApiError> {
        // Accept `name@digest` for the `[embedding]` model, which is how earlier versions named it.
        let strip_digest = |name: String| {
            name.split('@')
                .next()
                .filter(|_| name == self.app.embedder.name)
                .map_or_else(|| name.clone(), str::to_owned)
        };
        let raw = RawInferenceRequest {
            model: model.filter(|name| name != AUTO).map(strip_digest),
            load,
            never_external: self.never_external,
            ..task.to_request()
        };
        let result = async {
            let mut request = Box::new(raw.validate(&self.app.limits.get().prompts)?);
            request.caller_key.clone_from(&self.caller_key);
            request.client_program.clone_from(&self.client_program);
            let (deadline, request_id) = (
                self.timeout.shorten_deadline(self.deadline, false),
                self.request_id.as_str().to_owned(),
            );
            let answer = self
                .app
                .handles
                .inference
                .generate(deadline, request_id, self.client, request, None, None)
                .await?;
            answer.map_err(|error| match error {
                InferenceError::TooLong { tokens, context } => {
                    let error = format!(
                        "an input has {tokens} tokens, and the model's context holds {context}; \
                         split it, or set truncate to true"
                    );
                    bad_request_at_json_path("PROMPT_TOO_LONG", field_path, error)
                }
                error => error.into(),
            })
        };
        result.await.map_err(|error: ApiError| match (error.details(), error.code()) {
            (Some("$.prompt"), _) => error.with_details(format!("$.{field_path}")),
            (None, "UNKNOWN_MODEL") => error.with_details("$.model"),
            _ => error,
        })
    }

    /// Adds the user's preferences and retrieved document passages to the prompt, if the request or its API key enables
    /// them. Runs after validation, so the added text does not count toward the prompt length limit.
    async fn augment_prompt(
        &self,
        request: &mut InferenceRequest,
        wants_memory: Option<bool>,
        retrieval: RetrievalOptions,
        preference_subject: Option<(&'static str, String)>,
    ) -> Result<AppliedRequestChanges, ApiError> {
        let Self { app, client, deadline, .. } = self;
        let is_chat = request.kind() == InferenceRequestKind::Chat;
        if (wants_memory == Some(true) || !retrieval.documents.is_empty()) && !is_chat {
            let field = if wants_memory == Some(true) { "bizra.memory" } else { "bizra.documents" };
            let error =
                format!("document retrieval (`{field}`) is only supported in chat requests");
            return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", field, error));
        }
        let (key_has_memory, key_has_preferences) = match client {
            ClientIdentity::Key(_) if is_chat => {
                let permissions = app.handles.accounts.permissions(*client);
                (permissions.memory, permissions.preferences)
            }
            _ => (false, false),
        };
        let (uses_memory, mut request_changes) =
            (wants_memory.unwrap_or(key_has_memory), AppliedRequestChanges::default());
        if uses_memory || key_has_preferences || preference_subject.is_some() {
            let requested_subject =
                preference_subject.as_ref().map(|(path, name)| (*path, name.as_str()));
            let subject = preferences::resolve_preference_subject(app, *client, requested_subject)?;
            let lookup_deadline = deadline.capped_to_timeout(app.limits.get().request_timeout);
            let (system, applied) = preferences::add_preferences_to_system_prompt(
                app,
                lookup_deadline,
                subject,
                request.task.system().map(str::to_owned),
            )
            .await?;
            if let (Some(original), Some(text)) = (&mut request.original, &applied.text) {
                Arc::make_mut(original).append_to_system_prompt(text);
            }
            request.task_mut().set_system(system);
            request_changes.preferences = Some(applied);
        }
        if uses_memory || !retrieval.documents.is_empty() {
            let passages = memory::add_retrieved_passages_to_chat(
                app,
                *deadline,
                *client,
                request,
                uses_memory,
                retrieval,
            );
            request_changes.memory = Some(Box::pin(passages).await?);
        }
        Ok(request_changes)
    }

    /// Generates the answer and returns it as a complete or streamed response.
    ///
    /// # Errors
    /// If the request is invalid, with the JSON path in this API's field names, or if inference fails.
    pub(super) async fn generate_response(
        self,
        parsed: ParsedGenerationRequest,
        encoder: Box<dyn ResponseEncoder>,
    ) -> Result<Response, ApiError> {
        let validated = self.validate(parsed).await.map_err(|error| encoder.map_error(error))?;
        self.respond(validated, encoder).await
    }

    /// Validates a request, after filling in the definitions of the tools that the node runs.
    ///
    /// # Errors
    /// If the request is invalid, with the JSON path in the native API's field names.
    pub(super) async fn validate(
        &self,
        mut parsed: ParsedGenerationRequest,
    ) -> Result<ValidatedGenerationRequest, ApiError> {
        let mut raw = std::mem::take(&mut parsed.raw);
        raw.never_external |= self.never_external;
        if self.client.is_api_key_or_federation_peer() {
            raw.extra.restrict_to_api_key();
        }
        let runs_tools =
            tool_loop::expand_server_side_tools(self, &mut raw, parsed.choice_count).await?;
        let (wants_memory, retrieval) = (raw.memory, std::mem::take(&mut raw.retrieval));
        let request = Box::new(raw.validate(&self.app.limits.get().prompts)?);
        Ok(ValidatedGenerationRequest {
            request,
            options: parsed,
            wants_memory,
            retrieval,
            runs_tools,
        })
    }

    /// Like [`Self::generate_response`], for a validated request.
    pub(super) async fn respond(
        mut self,
        validated: ValidatedGenerationRequest,
        mut encoder: Box<dyn ResponseEncoder>,
    ) -> Result<Response, ApiError> {
        let ValidatedGenerationRequest {
            mut request,
            options,
            wants_memory,
            retrieval,
            runs_tools,
        } = validated;
        let ParsedGenerationRequest {
            is_stream,
            choice_count,
            backend,
            preference_subject,
            substitutions,
            ..
        } = options;
        self.deadline = self.timeout.shorten_deadline(self.deadline, is_stream);
        (request.backend, request.session_id) = (backend, self.session_id.clone());
        request.caller_key = self.caller_key.take();
        request.client_program = self.client_program.take();
        let request_changes = AppliedRequestChanges {
            substitutions,
            ..self.augment_prompt(&mut request, wants_memory, retrieval, preference_subject).await?
        };
        if runs_tools {
            return Box::pin(tool_loop::run_tool_call_loop(
                self,
                request,
                request_changes,
                is_stream,
                encoder,
            ))
            .await;
        }
        if is_stream {
            return stream::generate_streaming_response(self, request, request_changes, encoder)
                .await;
        }
        let answers = match choice_count {
            2.. => Box::pin(self.generate_choices(request, choice_count)).await,
            _ => {
                let Self { app, deadline, client, request_id, .. } = &self;
                let request_id = request_id.as_str().to_owned();
                let inference = &app.handles.inference;
                let answer =
                    inference.generate(*deadline, request_id, *client, request, None, None);
                answer.await?.map(|answer| vec![*answer]).map_err(ApiError::from)
            }
        };
        let answers = answers.map_err(|error| encoder.map_error(error))?;
        answers.iter().try_for_each(|answer| encoder.check(answer))?;
        let envelope_id = answers.first().map(|answer| answer.envelope.summary.id);
        let answers = answers.into_iter().map(|answer| {
            encoder.encode(AnswerWithRequestChanges {
                answer,
                request_changes: request_changes.clone(),
            })
        });
        let mut response = json_response(&merge_choices(answers.collect()));
        if let Some(envelope_id) = envelope_id {
            set_envelope_header(response.headers_mut(), envelope_id);
        }
        Ok(response)
    }

    /// Generates `count` answers to one request. The request must not fail because its own choices compete with each
    /// other, since it would then fail on every retry, and be charged each time.
    async fn generate_choices(
        &self,
        request: Box<InferenceRequest>,
        count: usize,
    ) -> Result<Vec<SignedAnswer>, ApiError> {
        let inference = &self.app.handles.inference;
        let first_envelope_id = EnvelopeId(random_bytes()?);
        let (request, holds) =
            inference.admit_choices(self.deadline, self.client, request, count).await??;
        let generate = |index: u64, hold: &Arc<TokenBudgetHold>| {
            let mut request = request.clone();
            // With the same seed, all answers would be identical.
            request.sampling.seed =
                request.sampling.seed.map(|seed| (seed + index) % (SEED_MAX + 1));
            inference.generate_choice(
                self.deadline,
                self.request_id.as_str().to_owned(),
                self.client,
                request,
                None,
                AdmittedChoice {
                    envelope_id: Some(first_envelope_id.for_completion_choice(index)),
                    hold: Arc::clone(hold),
                },
            )
        };
        let mut attempts = Vec::new();
        for (index, hold) in (0..).zip(&holds) {
            let attempt = generate(index, hold);
            attempts.push(async move {
                match attempt.await? {
                    outcome @ (Ok(_) | Err(InferenceError::Busy { .. })) => Ok(outcome),
                    Err(error) => Err(ApiError::from(error)),
                }
            });
        }
        let outcomes = try_join_all(attempts).await?;
        // Choices that found the queues full run now, one at a time. If all did, nothing has been charged, and the
        // client can retry.
        let is_charged = outcomes.iter().any(Result::is_ok);
        let mut answers = Vec::new();
        for ((index, hold), mut outcome) in (0..).zip(&holds).zip(outcomes) {
            let retry_deadline = self.deadline.capped_to_timeout(BUSY_CHOICE_TIMEOUT);
            let mut delay = Duration::ZERO;
            while is_charged
                && matches!(outcome, Err(InferenceError::Busy { .. }))
                && delay < retry_deadline.remaining()
            {
                tokio::time::sleep(delay).await;
                outcome = generate(index, hold).await?;
                if let Err(InferenceError::Busy { wait }) = &outcome {
                    delay = BUSY_CHOICE_DELAY_MIN.max(*wait);
                }
            }
            answers.push(*outcome?);
        }
        Ok(answers)
    }
}

/// Merges several completion responses into one by appending their `choices` to those of the first. Each appended
/// choice keeps its signed envelope in its `bizra` field.
fn merge_choices(answers: Vec<JsonText>) -> JsonText {
    if let [one] = answers.as_slice() {
        return one.clone();
    }
    let mut answers = answers.iter().map(JsonText::to_value);
    let mut merged = answers.next().unwrap_or_default();
    for (index, mut other) in (1..).zip(answers) {
        let mut choice = other["choices"][0].take();
        (choice["index"], choice["bizra"]) = (index.into(), other["bizra"].take());
        merged["choices"]
            .as_array_mut()
            .into_iter()
            .for_each(|choices| choices.push(choice.take()));
        // Add only completion tokens: the shared prompt is counted once.
        let completion_tokens = other["usage"]["completion_tokens"].as_u64().unwrap_or_default();
        for key in ["completion_tokens", "total_tokens"] {
            let total = merged["usage"][key].as_u64().unwrap_or_default();
            if let Some(count) = merged.get_mut("usage").and_then(|it| it.get_mut(key)) {
                *count = total.saturating_add(completion_tokens).into();
            }
        }
    }
    merged.into()
}

/// Builds a non-streamed JSON response.
pub(super) fn json_response(answer: &JsonText) -> Response {
    let json = [(CONTENT_TYPE, HeaderValue::from_static("application/json"))];
    (json, answer.as_str().to_owned()).into_response()
}

/// Sets the `x-bizra-envelope` response header to the envelope id.
pub(super) fn set_envelope_header(headers: &mut HeaderMap, id: EnvelopeId) {
    // The id is `pci_` and hex digits, which is always a valid header value.
    headers.extend(HeaderValue::try_from(id.to_string()).ok().map(|id| (X_BIZRA_ENVELOPE, id)));
}

/// Formats a server-sent event (HTML standard, section 9.2).
pub(super) fn sse_event(name: Option<&str>, data: &impl Serialize) -> String {
    // Compact JSON has no raw line breaks, so one `data` line is enough.
    match name {
        Some(name) => json_with_prefix_and_suffix(&["event: ", name, "\ndata: "], data, "\n\n"),
        None => json_with_prefix_and_suffix(&["data: "], data, "\n\n"),
    }
}

/// Serializes `data` as compact JSON between `prefixes` and `suffix`, in one buffer.
pub(super) fn json_with_prefix_and_suffix(
    prefixes: &[&str],
    data: &impl Serialize,
    suffix: &str,
) -> String {
    /// Initial buffer size in bytes; fits a typical stream event that carries one token.
    const CAPACITY: usize = 320;
    let mut event = Vec::with_capacity(CAPACITY);
    prefixes.iter().for_each(|it| event.extend_from_slice(it.as_bytes()));
    // Cannot fail: events have only string keys, and `serde_json` writes UTF-8.
    let _ = serde_json::to_writer(&mut event, data);
    event.extend_from_slice(suffix.as_bytes());
    String::from_utf8(event).unwrap_or_default()
}
