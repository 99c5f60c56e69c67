//! Parsing of OpenAI chat messages and text completion prompts.

use bizra_api::parameters::GenerationParameters;
use bizra_api::schema::AnyJson;
use bizra_domain::inference::conversation::Role;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_protocol::opaque::ReasoningState;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::http::body::deserialize_value;
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::{ApiError, invalid_field};
use crate::http::history::{
    ChatHistoryBuilder, MessageContentOrigin, ParsedMessageContent, SubstitutionAction,
    UnreadableContentSubstitutions, trailing_user_message_index,
};
use crate::http::openai::completion_response::CompletionEndpoint;
use crate::http::openai::logprobs::{ChatLogprobOptions, CompletionLogprobOptions};
use crate::http::openai::parameters::OpenAiParameters;
use crate::http::openai::rewrite_error_path_for_openai;
use crate::http::openai::tools::{OpenAiToolOptions, parse_tool_call};

/// The messages of a conversation.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiConversation)]
pub(in crate::http) struct ChatRequestMessages {
    /// Messages, oldest first. A final assistant message is a prefill, which the answer continues. The total number of
    /// characters is limited.
    #[schema(min_items = 1)]
    messages: Vec<OpenAiMessage>,
}

/// One message of a conversation.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(
    as = OpenAiMessage,
    examples(json!({ "role": "user", "content": "The function returns" }))
)]
pub(in crate::http) struct OpenAiMessage {
    /// Role of the author. `system` and `developer` give instructions; `tool` carries a tool result.
    #[schema(pattern = "^(system|developer|user|assistant|tool|function)$")]
    role: String,
    /// A string, or a list of text, image and file parts. Unsupported parts of earlier messages are replaced with a
    /// placeholder text.
    #[serde(default)]
    #[schema(value_type = Option<OpenAiContent>)]
    content: Value,
    /// Refusal text of an assistant message; used if there is no `content`.
    refusal: Option<String>,
    /// Reasoning text of an assistant message, under the field name that llama.cpp and DeepSeek use.
    reasoning_content: Option<String>,
    /// Reasoning text of an assistant message, under the field name that vLLM, Ollama and OpenRouter use. Ignored
    /// unless it is a string.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    reasoning: Value,
    /// State of a provider, as an earlier answer had it.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    reasoning_details: Value,
    /// Tool calls of an assistant message, in the same format as in a chat completion response. Custom tools and
    /// unknown types are accepted too.
    #[schema(value_type = Option<Vec<AnyJson>>)]
    tool_calls: Option<Vec<Value>>,
    /// ID of the tool call that this tool result belongs to.
    tool_call_id: Option<String>,
    /// Tool call in OpenAI's deprecated `function_call` format. Its result follows in a message with the role
    /// `function`.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    function_call: Value,
    /// Earlier audio response, which is omitted from the prompt.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    audio: Value,
    /// Ollama-style images. Unsupported: rejected in the user message that is being answered, and omitted from earlier
    /// messages.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    images: Value,
}

/// Message content: a string or a list of parts.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiContent, examples(json!("The function returns")))]
#[expect(
    dead_code,
    reason = "schema-only type; the value is parsed by hand for better error messages"
)]
#[serde(untagged)]
pub(in crate::http) enum OpenAiContent {
    Text(String),
    /// List of content parts, each with a `type`: `text`, `image_url` with a `data:` URL, or `file` with `file_data` in
    /// base64. Others are read as text where possible.
    Parts(Vec<AnyJson>),
}

/// Prompt of a text completion.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiText)]
pub(in crate::http) struct TextCompletionPrompt {
    /// Prompt text, used verbatim. A list of token ids is accepted too.
    #[schema(value_type = String, pattern = "\\S", example = "The function returns")]
    prompt: Value,
    /// Text after the completion, for fill-in-the-middle models.
    suffix: Option<String>,
}

/// Chat completion request.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "schema-only type; its parts are deserialized separately")]
pub(in crate::http) struct ChatCompletionRequest {
    /// Conversation messages.
    #[serde(flatten)]
    messages: ChatRequestMessages,
    /// Tools that the model may call.
    #[serde(flatten)]
    tools: OpenAiToolOptions,
    /// Log probability options.
    #[serde(flatten)]
    logprobs: ChatLogprobOptions,
    /// Model selection and response options.
    #[serde(flatten)]
    parameters: OpenAiParameters,
    /// Sampling and output parameters.
    #[serde(flatten)]
    generation: GenerationParameters,
}

/// Text completion request.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "schema-only type; its parts are deserialized separately")]
pub(in crate::http) struct CompletionRequest {
    /// Prompt and optional suffix.
    #[serde(flatten)]
    text: TextCompletionPrompt,
    /// Log probability and echo options.
    #[serde(flatten)]
    logprobs: CompletionLogprobOptions,
    /// Model selection and response options.
    #[serde(flatten)]
    parameters: OpenAiParameters,
    /// Sampling and output parameters.
    #[serde(flatten)]
    generation: GenerationParameters,
}

impl ChatRequestMessages {
    /// Parses the messages of a request body.
    ///
    /// # Errors
    /// 422 if a field has the wrong type.
    pub(super) fn from_request_body(body: &Value) -> Result<Self, ApiError> {
        deserialize_value(body)
    }

    /// Converts the messages to a `RawInferenceRequest`, and reports content that was replaced or omitted.
    ///
    /// # Errors
    /// 400 for an invalid conversation, with the path of the offending message.
    pub(super) fn into_raw_request(
        self,
        documents: &ExtractedPdfTexts,
    ) -> Result<(RawInferenceRequest, UnreadableContentSubstitutions), ApiError> {
        let new_input =
            trailing_user_message_index(self.messages.iter().map(|it| it.role.as_str()));
        let mut history = ChatHistoryBuilder::new(documents, &[]);
        for (index, message) in self.messages.into_iter().enumerate() {
            message.append_to_history(&mut history, index, new_input == Some(index))?;
        }
        history
            .finish()
            .map_err(|error| rewrite_error_path_for_openai(error.into(), CompletionEndpoint::Chat))
    }
}

impl OpenAiMessage {
    fn append_to_history(
        self,
        history: &mut ChatHistoryBuilder<'_>,
        index: usize,
        is_message_to_answer: bool,
    ) -> Result<(), ApiError> {
        let path = &format!("messages[{index}]");
        let role = parse_role(&self.role, path)?;
        let source = if is_message_to_answer {
            MessageContentOrigin::NewInput
        } else {
            MessageContentOrigin::Earlier(role)
        };
        if self.images.as_array().is_some_and(|images| !images.is_empty()) {
            if is_message_to_answer {
                let error = "send images as content parts of type image_url";
                return Err(invalid_field(format!("{path}.images"), error));
            }
            history.substitutions.record_substitution(
                "images",
                SubstitutionAction::Omitted,
                path,
                1,
            );
        }
        if !self.audio.is_null() {
            history.substitutions.record_substitution(
                "audio",
                SubstitutionAction::Omitted,
                path,
                1,
            );
        }
        let mut content = match self.refusal {
            Some(refusal) if self.content.is_null() => ParsedMessageContent::from_text(refusal),
            _ => history.parse_content(self.content, &format!("{path}.content"), source)?,
        };
        // The deprecated `function_call` format has no ids. Derive one from the message index, since a result directly
        // follows its call.
        let legacy_call_id = |index: usize| format!("call_{index}");
        if role == Role::Tool {
            let id = self
                .tool_call_id
                .or((self.role == "function").then(|| legacy_call_id(index.saturating_sub(1))));
            let error = "a tool message requires tool_call_id";
            history.push_tool_result(
                id.ok_or_else(|| invalid_field(format!("{path}.tool_call_id"), error))?,
                content,
            );
            return Ok(());
        }
        if role != Role::Assistant {
            history.push(content.into_chat_message(role));
            return Ok(());
        }
        let calls = self.tool_calls.into_iter().flatten().map(|mut call| {
            let key = if call["type"] == "custom" { "custom" } else { "function" };
            let id = call["id"].as_str().unwrap_or_default().to_owned();
            (id, call.get_mut(key).map(Value::take).unwrap_or_default())
        });
        let legacy_call =
            Some((legacy_call_id(index), self.function_call)).filter(|(_, it)| !it.is_null());
        let mut tool_calls = Vec::new();
        for (id, call) in calls.chain(legacy_call) {
            match parse_tool_call(id, call, path) {
                Ok(call) => tool_calls.push(call),
                Err(error) => {
                    content.push(history.substitute_placeholder_text("tool_call", path, &error))
                }
            }
        }
        let reasoning = self.reasoning_content.or(self.reasoning.as_str().map(str::to_owned));
        history.push(
            content
                .into_chat_message(role)
                .with_tool_calls(tool_calls)
                .with_reasoning(reasoning.unwrap_or_default())
                .with_reasoning_state(ReasoningState::decode(&self.reasoning_details[0]["data"])),
        );
        Ok(())
    }
}

fn parse_role(name: &str, json_path: &str) -> Result<Role, ApiError> {
    match name {
        "system" | "developer" => Ok(Role::System),
        "user" => Ok(Role::User),
        "assistant" => Ok(Role::Assistant),
        "tool" | "function" => Ok(Role::Tool),
        _ => {
            let error = "role must be system, developer, user, assistant or tool";
            Err(invalid_field(format!("{json_path}.role"), error))
        }
    }
}

impl TextCompletionPrompt {
    /// Parses the prompt of a request body.
    ///
    /// # Errors
    /// 422 if it is missing.
    pub(super) fn from_request_body(body: &Value) -> Result<Self, ApiError> {
        deserialize_value(body)
    }

    /// Converts the prompt to a completion or infill request.
    ///
    /// # Errors
    /// 400 unless the prompt is a single string.
    pub(super) fn into_raw_request(self) -> Result<RawInferenceRequest, ApiError> {
        let prompt = match self.prompt {
            Value::String(text) => text,
            Value::Array(mut texts) if texts.len() == 1 && texts[0].is_string() => {
                let text = texts.pop().and_then(|text| text.as_str().map(str::to_owned));
                text.unwrap_or_default()
            }
            _ => {
                let error =
                    "prompt must be one string or one list of token ids; batches are not supported";
                return Err(invalid_field("prompt", error));
            }
        };
        let task = match self.suffix.filter(|suffix| !suffix.is_empty()) {
            Some(suffix) => Task::Infill { prompt, suffix },
            None => Task::Completion(prompt),
        };
        Ok(RawInferenceRequest { task, ..RawInferenceRequest::default() })
    }
}

#[cfg(test)]
mod tests {
    use bizra_domain::inference::conversation::ChatMessage;
    use bizra_domain::inference::image::Image;
    use serde_json::json;

    use super::*;

    fn parse_messages(messages: Value) -> Result<RawInferenceRequest, ApiError> {
        ChatRequestMessages::from_request_body(&json!({ "messages": messages }))?
            .into_raw_request(&ExtractedPdfTexts::default())
            .map(|(raw, _)| raw)
    }

    fn error_path(messages: Value) -> String {
        parse_messages(messages).unwrap_err().details().unwrap().to_owned()
    }

    #[test]
    fn messages_are_split_into_system_history_and_prompt() {
        let raw = parse_messages(json!([
            {"role": "system", "content": "Be brief."},
            {"role": "developer", "content": [{"type": "text", "text": "Be kind."}]},
            {"role": "user", "content": [
                {"type": "text", "text": "What?"}, {"type": "text", "text": "Where?"},
            ]},
            {"role": "assistant", "content": null, "tool_calls": [], "refusal": null},
            {"role": "assistant", "content": [{"type": "refusal", "refusal": "No."}]},
            {"role": "assistant", "content": null, "refusal": "Never."},
            {"role": "system", "content": "Be quick."},
            {"role": "user", "content": "Why?", "name": "ann"},
        ]))
        .unwrap();
        assert_eq!(raw.task.system(), Some("Be brief.\n\nBe kind."));
        let history = [
            ChatMessage::user("What?\nWhere?"),
            ChatMessage::assistant(""),
            ChatMessage::assistant("No."),
            ChatMessage::assistant("Never."),
            ChatMessage::system("Be quick."),
        ];
        assert_eq!(raw.task.history(), history);
        assert_eq!((raw.task.prompt(), raw.task.prompt_role()), ("Why?", Role::User));
    }

    #[test]
    fn last_message_becomes_the_prompt_whatever_its_role() {
        let user = json!({"role": "user", "content": "a"});
        for (last, role) in [("assistant", Role::Assistant), ("developer", Role::System)] {
            let raw = parse_messages(json!([user, {"role": last, "content": "b"}])).unwrap();
            assert_eq!((raw.task.prompt(), raw.task.prompt_role()), ("b", role));
            assert_eq!(raw.task.history(), [ChatMessage::user("a")]);
        }
    }

    #[test]
    fn images_stay_with_their_user_message() {
        let url = "data:image/png;base64,iVBORw0KGgo=";
        let parts = json!([
            { "type": "text", "text": "What is this?" },
            { "type": "image_url", "image_url": { "url": url, "detail": "low" } },
        ]);
        let image = Image::parse(url).unwrap();
        let raw = parse_messages(json!([{ "role": "user", "content": parts }])).unwrap();
        assert_eq!(
            raw.task.chat_messages(),
            [ChatMessage::user("What is this?").with_images(vec![image.clone()])]
        );
        let with_follow_up =
            json!([{ "role": "user", "content": parts }, { "role": "user", "content": "a" }]);
        assert_eq!(parse_messages(with_follow_up).unwrap().task.history()[0].images(), [image]);
    }

    #[test]
    fn last_system_message_is_the_prompt_without_a_user_message() {
        let system = |text: &str| json!({"role": "system", "content": text});
        let raw = parse_messages(json!([system("Tell a joke.")])).unwrap();
        assert_eq!((raw.task.prompt(), raw.task.system()), ("Tell a joke.", None));
        let raw = parse_messages(json!([system("Be brief."), system("Tell a joke.")])).unwrap();
        assert_eq!((raw.task.prompt(), raw.task.system()), ("Tell a joke.", Some("Be brief.")));
    }

    #[test]
    fn invalid_messages_are_rejected_with_their_path() {
        let user = json!({"role": "user", "content": "a"});
        for (messages, path) in [
            (json!([]), "$.messages"),
            (json!([{"role": "tool", "content": "a"}]), "$.messages[0].tool_call_id"),
            (json!([{"role": "User", "content": "a"}]), "$.messages[0].role"),
            (json!([{"role": "user"}]), "$.messages[0].content"),
            (json!([{"role": "user", "content": 1}]), "$.messages[0].content"),
            (json!([{"role": "user", "content": [1]}]), "$.messages[0].content[0].type"),
            (
                json!([{"role": "user", "content": [{"type": "image_url", "image_url": {}}]}]),
                "$.messages[0].content[0].image_url",
            ),
            (
                json!([{"role": "user", "content": [{"type": "text", "text": 1}]}]),
                "$.messages[0].content[0].text",
            ),
            (json!([user, {"content": "a"}]), "$.messages[1].role"),
            (json!("a"), "$.messages"),
        ] {
            assert_eq!(error_path(messages.clone()), path, "{messages}");
        }
    }

    #[test]
    fn completion_prompt_must_be_a_single_string() {
        let parse = |prompt| {
            TextCompletionPrompt::from_request_body(&json!({ "prompt": prompt }))
                .unwrap()
                .into_raw_request()
        };
        for prompt in [json!("Once"), json!(["Once"])] {
            let raw = parse(prompt).unwrap();
            assert_eq!(raw.task, Task::Completion("Once".into()));
        }
        for prompt in [json!(null), json!(["a", "b"]), json!([1, 2]), json!([[1]]), json!([])] {
            assert_eq!(parse(prompt).unwrap_err().details(), Some("$.prompt"));
        }
        assert_eq!(
            TextCompletionPrompt::from_request_body(&json!({})).unwrap_err().details(),
            Some("$.prompt")
        );
    }
}
