//! Requests that a backend may accept in the client's own API, and its answers on their way back. See ADR 0033.
//!
//! The router chooses the backend later, so such a request carries both its body and the node's reading of it. If the
//! node cannot translate it, the error waits until it is clear that no backend takes the request as it is.

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;

use axum::response::Response;
use bizra_api::parameters::BizraRequestExtensions;
use bizra_domain::inference::conversation::{ChatMessage, Role};
use bizra_domain::inference::extra::ExtraParameters;
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::role_order::roles_alternate;
use bizra_domain::inference::{InferenceRequest, UNTRANSLATABLE_FIELD};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use bizra_protocol::Api;
use bizra_protocol::answer::{Event, EventWriter, Withheld};
use bizra_protocol::request::{
    ClientRequest, DENIED_FIELDS, SelfHostedForwarding, embedded_file_base64, is_empty_value,
    visit_untranslated,
};
use serde_json::{Value, json};

use crate::http::body::deserialize_value;
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::ApiError;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
};
use crate::http::history::{SubstitutionAction, UnreadableContentSubstitutions};
use crate::http::openai::completion_response::{CompletionEndpoint, FinishedCompletion};
use crate::http::openai::parameters::OpenAiParameters;
use crate::http::openai::{chat_fields, parse_chat_request, responses};
use crate::http::parameters::extra_parameters;
use crate::http::tool_loop::SERVER_TOOL_PREFIX;

/// Number of keep-alives, one per second, after which a provider's idle Responses stream gets an event and not a
/// comment. Codex does not count comments as activity.
const KEEP_ALIVES_PER_EVENT: u32 = 15;

/// A request in an API that can be forwarded.
pub(super) struct ForwardableRequest {
    pub(super) api: Api,
    pub(super) body: Value,
    /// Value of the `anthropic-beta` header.
    pub(super) betas: Option<String>,
    pub(super) documents: ExtractedPdfTexts,
    /// The request as the node reads it, or the reason why it cannot.
    pub(super) parsed: Result<ParsedGenerationRequest, ApiError>,
    /// Encoder for a translated answer.
    pub(super) encoder: Box<dyn ResponseEncoder>,
}

impl ForwardableRequest {
    /// Generates the answer and returns it as a complete or streamed response.
    ///
    /// # Errors
    /// As [`GenerationRequestContext::generate_response`].
    pub(super) async fn generate_response(
        self,
        generation: GenerationRequestContext,
    ) -> Result<Response, ApiError> {
        let Self { api, body, betas, documents, parsed, encoder } = self;
        let validated = match parsed {
            Ok(parsed) => {
                generation.validate(parsed).await.map_err(|error| encoder.map_error(error))
            }
            Err(error) => Err(error),
        };
        let mut original = None;
        let mut outline = None;
        let limits = generation.app.limits.get();
        let is_restricted = generation.client.is_api_key_or_federation_peer();
        let least = limits.self_hosted_forwarding_min.filter(|_| api == Api::Chat);
        let translated = validated.as_ref().ok().map(|it| &*it.request);
        let self_hosted = match least {
            // What the node does not know could make a server read a file, or another account's cache.
            Some(_) if !is_restricted && is_better_forwarded(&body, translated) => {
                SelfHostedForwarding::Always
            }
            Some(_) => SelfHostedForwarding::IfConfigured,
            None => SelfHostedForwarding::Never,
        };
        // One engine serves everybody, and a parameter that the node has not accepted may crash it.
        let is_for_self_hosted = least.is_some_and(|it| self_hosted >= it)
            && has_valid_parameters(&body, &limits.prompts);
        if (is_for_self_hosted || limits.forwarded_apis.contains(&api)) && is_forwardable(&body) {
            let mut extra = match api {
                Api::Chat => extra_parameters(&body, &chat_fields()),
                Api::Responses | Api::Messages => ExtraParameters::default(),
            };
            if is_restricted {
                extra.restrict_to_api_key();
            }
            let (mut request, request_outline) = match validated {
                Ok(_) => (ClientRequest::new(api, body), None),
                Err(_) => read_outline(api, body),
            };
            (request.betas, request.attachments) = (betas, documents.into_readable_texts());
            if is_for_self_hosted {
                request.self_hosted = self_hosted;
            }
            request.denied_to_self_hosted = extra.take_omitted();
            request.denied_to_self_hosted.retain(|it| !DENIED_FIELDS.contains(&it.as_str()));
            if !is_restricted || request.restrict_to_api_key() {
                (original, outline) = (Some(request), request_outline);
            }
        } else {
            // Or a second copy of the conversation would stay in memory while the request is queued.
            drop((body, documents));
        }
        let Some(mut original) = original else {
            return generation.respond(validated?, encoder).await;
        };
        let (mut validated, translation_error) = match (validated, outline) {
            (Ok(validated), _) => (validated, None),
            (Err(error), None) => return Err(error),
            (Err(error), Some(outline)) => match generation.validate(outline).await {
                Ok(validated) => (validated, Some(error)),
                Err(_) => return Err(error),
            },
        };
        let read_texts: HashSet<&str> =
            validated.request.messages().flat_map(|it| [it.text, it.reasoning]).collect();
        original.collect_unread_texts(&read_texts);
        original.is_translatable = translation_error.is_none();
        let mut omitted = UnreadableContentSubstitutions::default();
        for name in original.omitted() {
            omitted.record_substitution(name, SubstitutionAction::Omitted, name, 1);
        }
        validated.request.original = Some(Arc::new(original));
        let encoder = ForwardingEncoder {
            api,
            translating: encoder,
            translation_error,
            omitted,
            id: String::new(),
            own_start: String::new(),
            own_event_count: 0,
            is_forwarding: false,
            writer: None,
            keep_alive_count: 0,
        };
        generation.respond(validated, Box::new(encoder)).await
    }
}

/// Whether everything but the messages of the chat completion `body` passes the node's validation, and no field of it
/// escapes that because another one overrides it.
fn has_valid_parameters(body: &Value, limits: &RequestLimits) -> bool {
    /// Other names of the output format, the tools and the reasoning effort. Translation maps or rejects them.
    const ALIASES: [&str; 7] = [
        "grammar",
        "json_schema",
        "functions",
        "function_call",
        "think",
        "thinking",
        "enable_thinking",
    ];
    let format = &body["response_format"];
    let is_format_field =
        |name: &String| name == "type" || name == "json_schema" && format["type"] == "json_schema";
    if ALIASES.iter().any(|it| !is_empty_value(&body[it]))
        || !format.as_object().is_none_or(|it| it.keys().all(is_format_field))
    {
        return false;
    }
    // With the choice `none`, the tools would not be looked at.
    let is_checked = |(name, value): &(&String, &Value)| {
        *name != "messages" && (*name != "tool_choice" || *value != "none")
    };
    let fields = body.as_object().into_iter().flatten().filter(is_checked);
    let messages = ("messages".to_owned(), json!([{ "role": "user", "content": "-" }]));
    let body = fields.map(|(name, it)| (name.clone(), it.clone())).chain([messages]).collect();
    parse_chat_request(&body, &ExtractedPdfTexts::default())
        .is_ok_and(|it| it.raw.validate(limits).is_ok())
}

/// Whether translation would lose some of the chat completion `body`, and has nothing to repair, rename or check in it. `translated` is
/// `None` if it cannot be translated.
fn is_better_forwarded(body: &Value, translated: Option<&InferenceRequest>) -> bool {
    let mut is_lossy = false;
    visit_untranslated(body, &mut |_| is_lossy = true);
    let messages = || body["messages"].as_array().into_iter().flatten();
    let parts = || messages().filter_map(|it| it["content"].as_array()).flatten();
    // Chat templates drop messages that are out of order, and servers neither read files nor agree on a prefill.
    let needs_repair = |request: &InferenceRequest| {
        !roles_alternate(request.messages().map(|it| it.role))
            || request.messages().count() != messages().count()
            || request.task.prompt_role() == Role::Assistant
            || parts().any(|it| embedded_file_base64(it).is_some())
    };
    // Servers have their own names for these or apply them wrongly, and the node checks the answer against them.
    let needs_mapping = |request: &InferenceRequest| {
        request.reasoning_effort.is_some()
            || request.sampling.repeat_penalty.is_some()
            || !request.stop.is_empty()
            || request.format.is_some()
            || request.logprobs.is_some()
            || request
                .tools
                .as_ref()
                .is_some_and(|it| it.must_call || it.is_parallel == Some(false))
    };
    is_lossy && !translated.is_some_and(|it| needs_repair(it) || needs_mapping(it))
}

/// Whether a provider could serve the request without the node. It cannot run the node's tools, and the node could not
/// meter a response that is generated in the background.
fn is_forwardable(body: &Value) -> bool {
    let is_server_tool = |tool: &Value| {
        let name = tool.get("function").unwrap_or(tool)["name"].as_str();
        name.is_some_and(|it| it.starts_with(SERVER_TOOL_PREFIX))
    };
    body["background"] != true
        && !body["tools"].as_array().is_some_and(|it| it.iter().any(is_server_tool))
}

/// Prepares a request that the node cannot translate. Also returns what routing, gates and metering need of it: the
/// model, the limits and the text of each message. That is `None` if even those are invalid.
pub(super) fn read_outline(
    api: Api,
    body: Value,
) -> (ClientRequest, Option<ParsedGenerationRequest>) {
    let options = (|| {
        let parameters =
            OpenAiParameters::from_request_body(&body, CompletionEndpoint::Chat).ok()?;
        let extensions: Option<BizraRequestExtensions> = deserialize_value(&body["bizra"]).ok()?;
        let limits = api
            .max_tokens_fields()
            .iter()
            .map(|it| deserialize_value::<Option<i64>>(&body[it]).ok());
        let max_tokens = limits.collect::<Option<Vec<_>>>()?.into_iter().flatten().min();
        Some((parameters, extensions, max_tokens))
    })();
    let mut request = ClientRequest::new(api, body);
    let outline = options.and_then(|(parameters, extensions, max_tokens)| {
        let to_message = |(role, text): (String, String)| match &*role {
            "system" | "developer" => ChatMessage::system(text),
            "assistant" => ChatMessage::assistant(text),
            "user" => ChatMessage::user(text),
            _ => ChatMessage::tool_result("", text),
        };
        let mut messages: Vec<_> = request.outline().into_iter().map(to_message).collect();
        if messages.iter().all(|it| it.text().trim().is_empty()) {
            messages.push(ChatMessage::user("[No text.]"));
        }
        let extensions = extensions.unwrap_or_default();
        let raw = RawInferenceRequest {
            memory: extensions.memory,
            retrieval: extensions.retrieval(),
            tier: extensions.tier,
            max_tokens,
            seed: request.field("seed").as_i64(),
            ..RawInferenceRequest::from_messages(messages).ok()?
        };
        let parsed = parameters.into_request(raw);
        (api == Api::Chat || parsed.choice_count == 1).then_some(parsed)
    });
    (request, outline)
}

/// Encodes a provider's own answer as it came, and any other answer by translation.
struct ForwardingEncoder {
    api: Api,
    translating: Box<dyn ResponseEncoder>,
    /// Reason why the request cannot be translated.
    translation_error: Option<ApiError>,
    /// The parts of the request that are not forwarded.
    omitted: UnreadableContentSubstitutions,
    /// Id of the answer, which holds the id of its envelope.
    id: String,
    /// The events with which the node announces the answer, until they are sent or the provider's arrive.
    own_start: String,
    own_event_count: u64,
    /// Whether the provider's events are expected.
    is_forwarding: bool,
    /// Set by the provider's first event.
    writer: Option<EventWriter>,
    keep_alive_count: u32,
}

impl ForwardingEncoder {
    fn answer_id(&self, envelope: EnvelopeId) -> String {
        match self.api {
            Api::Messages => format!("msg_{}", envelope.to_hex()),
            Api::Chat | Api::Responses => CompletionEndpoint::Chat.completion_id(envelope),
        }
    }

    /// Returns `events` of the translating encoder, after its start if that has not been sent.
    fn own_events(&mut self, events: String) -> String {
        let events = take(&mut self.own_start) + &events;
        self.own_event_count += events.lines().filter(|it| it.starts_with("data:")).count() as u64;
        events
    }

    fn writer(&mut self) -> &mut EventWriter {
        self.own_start.clear();
        self.writer.get_or_insert_with(|| {
            EventWriter::new(self.api, self.id.clone(), self.own_event_count)
        })
    }

    /// Returns the vendor field `bizra` for a provider's own answer.
    fn metadata(&self, mut finished: AnswerWithRequestChanges) -> Value {
        finished.request_changes.substitutions = self.omitted.clone();
        json!(FinishedCompletion::from(finished).metadata)
    }
}

fn take_withheld(finished: &mut AnswerWithRequestChanges) -> Option<Withheld> {
    finished.answer.generated.forwarded.as_mut()?.withheld.take()
}

impl ResponseEncoder for ForwardingEncoder {
    fn encode(&mut self, mut finished: AnswerWithRequestChanges) -> JsonText {
        let Some(Withheld::Response(Value::Object(mut response))) = take_withheld(&mut finished)
        else {
            return self.translating.encode(finished);
        };
        // Later requests refer to the id of a response, so that one stays the provider's.
        if self.api != Api::Responses {
            response.insert(
                "id".to_owned(),
                self.answer_id(finished.answer.envelope.summary.id).into(),
            );
        }
        response.insert("bizra".to_owned(), self.metadata(finished));
        Value::Object(response).into()
    }

    fn start(&mut self, id: EnvelopeId) -> String {
        self.id = self.answer_id(id);
        self.own_start = self.translating.start(id);
        if self.is_forwarding { String::new() } else { self.own_events(String::new()) }
    }

    fn record_model_and_prompt_tokens(&mut self, model: String, prompt_tokens: usize) {
        self.translating.record_model_and_prompt_tokens(model, prompt_tokens);
    }

    fn record_forwarding(&mut self) {
        self.is_forwarding = true;
    }

    fn provider_event(&mut self, event: Event) -> String {
        self.writer().event(event)
    }

    fn reasoning_delta(&mut self, reasoning: String) -> String {
        let events = self.translating.reasoning_delta(reasoning);
        self.own_events(events)
    }

    fn text_delta(&mut self, text: String) -> String {
        if let Some(writer) = &mut self.writer {
            return writer.text(&text);
        }
        let events = self.translating.text_delta(text);
        self.own_events(events)
    }

    fn finish(&mut self, mut finished: AnswerWithRequestChanges) -> String {
        let Some(Withheld::Events(events)) = take_withheld(&mut finished) else {
            let events = self.translating.finish(finished);
            return self.own_events(events);
        };
        let metadata = self.metadata(finished);
        self.writer().finish(events, metadata)
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        if let Some(writer) = self.writer.as_mut().filter(|_| self.api == Api::Responses) {
            return writer.responses_failure(responses::to_stream_error_json(&error, request_id));
        }
        let events = self.translating.encode_stream_error(error, request_id);
        self.own_events(events)
    }

    fn encode_keep_alive(&mut self, comment: &str) -> String {
        self.keep_alive_count += 1;
        match &mut self.writer {
            _ if !self.is_forwarding => {
                let events = self.translating.encode_keep_alive(comment);
                self.own_events(events)
            }
            // The translating encoder would send its own, empty state of the response.
            Some(writer)
                if self.api == Api::Responses
                    && self.keep_alive_count.is_multiple_of(KEEP_ALIVES_PER_EVENT) =>
            {
                writer.responses_keep_alive()
            }
            Some(_) if self.api == Api::Messages => self.translating.encode_keep_alive(comment),
            _ => format!(": {comment}\n\n"),
        }
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        let field = error.details().and_then(|it| it.strip_prefix("$."));
        match &self.translation_error {
            Some(cause) if field == Some(UNTRANSLATABLE_FIELD) => cause.clone(),
            _ => self.translating.map_error(error),
        }
    }
}
