//! Conversations and texts as OpenAI's clients send them.

use bizra_domain::inference::conversation::{ChatTurn, Form, Role};
use bizra_domain::inference::image::Image;
use bizra_domain::inference::request::RawRequest;
use bizra_domain::inference::tools::ToolCall;
use serde::Deserialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::http::body::read_as;
use crate::http::error::{ApiError, invalid_field};
use crate::http::openai::logprobs::{ChatLogprobs, TextLogprobs};
use crate::http::openai::parameters::OpenAiParameters;
use crate::http::openai::placed;
use crate::http::openai::shape::Endpoint;
use crate::http::openai::tools::{OpenAiToolCall, OpenAiTools};
use crate::http::openapi::forms::AnyJson;
use crate::http::parameters::GenerationParameters;

/// The messages of a conversation.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiConversation)]
pub(in crate::http) struct Messages {
    /// What was said, oldest first. A last message of the assistant is the beginning of the answer,
    /// which continues it. Their characters together are limited.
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
    /// Who says it. `system` and `developer` are instructions, `tool` is the result of a call.
    #[schema(pattern = "^(system|developer|user|assistant|tool)$")]
    role: String,
    /// A string, or a list of parts of type `text`, of type `image_url` of a user, or `refusal` of an assistant;
    /// null only of an assistant that said nothing.
    #[serde(default)]
    #[schema(value_type = Option<OpenAiContent>)]
    content: Value,
    /// What an assistant said that refused; read if there is no `content`.
    refusal: Option<String>,
    /// The tools that an assistant called.
    tool_calls: Option<Vec<OpenAiToolCall>>,
    /// The call whose result a tool says.
    tool_call_id: Option<String>,
    /// None: this is what `tool_calls` were called once.
    #[serde(default)]
    #[schema(value_type = Option<Vec<AnyJson>>, max_items = 0)]
    function_call: Value,
    /// Pictures, as Ollama's clients send them: none.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    images: Value,
}

/// What a message says: a string, or parts of it.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiContent, examples(json!("The function returns")))]
#[expect(
    dead_code,
    reason = "it describes a value that is read by hand, for the sake of its errors"
)]
#[serde(untagged)]
pub(in crate::http) enum OpenAiContent {
    Whole(String),
    Parts(Vec<OpenAiPart>),
}

/// A part of a message.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiPart, examples(json!({ "type": "text", "text": "The function returns" })))]
#[expect(dead_code, reason = "as of Content")]
#[serde(tag = "type", rename_all = "lowercase")]
pub(in crate::http) enum OpenAiPart {
    /// What was said.
    Text {
        /// The text.
        text: String,
    },
    /// A picture that a user shows.
    #[serde(rename = "image_url")]
    Image {
        /// Its bytes in `url`, as a `data:` URL: the node fetches none.
        #[schema(value_type = AnyJson)]
        image_url: Value,
    },
    /// What an assistant said that refused.
    Refusal {
        /// The text.
        refusal: String,
    },
}

/// A text to continue.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiText)]
pub(in crate::http) struct OpenAiText {
    /// The text, as it is.
    #[schema(value_type = String, pattern = "\\S", example = "The function returns")]
    prompt: Value,
    /// The text after the answer, for a model that fills in the middle.
    suffix: Option<String>,
}

/// A conversation, and how to answer it.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "its parts are read one after the other")]
pub(in crate::http) struct ChatCompletionRequest {
    /// What was said.
    #[serde(flatten)]
    messages: Messages,
    /// What may be called.
    #[serde(flatten)]
    tools: OpenAiTools,
    /// How likely its tokens were.
    #[serde(flatten)]
    logprobs: ChatLogprobs,
    /// Which model answers.
    #[serde(flatten)]
    parameters: OpenAiParameters,
    /// How.
    #[serde(flatten)]
    generation: GenerationParameters,
}

/// A text, and how to continue it.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "its parts are read one after the other")]
pub(in crate::http) struct CompletionRequest {
    /// The text.
    #[serde(flatten)]
    text: OpenAiText,
    /// How likely its tokens were.
    #[serde(flatten)]
    logprobs: TextLogprobs,
    /// Which model continues it.
    #[serde(flatten)]
    parameters: OpenAiParameters,
    /// How.
    #[serde(flatten)]
    generation: GenerationParameters,
}

impl Messages {
    /// Reads the messages of a request.
    ///
    /// # Errors
    /// 422 for another type.
    pub(super) fn read(body: &Value) -> Result<Self, ApiError> {
        read_as(body)
    }

    /// What was asked.
    ///
    /// # Errors
    /// 400 for what is no such conversation, with the message as place.
    pub(super) fn into_raw(self) -> Result<RawRequest, ApiError> {
        let messages = self.messages.into_iter().enumerate();
        let turns = messages.map(|(index, message)| message.turn(&format!("messages[{index}]")));
        RawRequest::conversation(turns.collect::<Result<_, _>>()?)
            .map_err(|error| placed(error.into(), Endpoint::Chat))
    }
}

impl OpenAiMessage {
    fn turn(self, place: &str) -> Result<ChatTurn, ApiError> {
        let role = role(&self.role, place)?;
        if !self.function_call.is_null() {
            let error = "calls are in tool_calls, each with an id";
            return Err(invalid_field(format!("{place}.function_call"), error));
        }
        if self.images.as_array().is_some_and(|images| !images.is_empty()) {
            let error = "pictures are parts of the content, of type image_url";
            return Err(invalid_field(format!("{place}.images"), error));
        }
        let calls = self.tool_calls.unwrap_or_default();
        if let Some(index) = calls.iter().position(|call| !call.is_function()) {
            let error = "the type of a call is function";
            return Err(invalid_field(format!("{place}.tool_calls[{index}].type"), error));
        }
        let mut images = Vec::new();
        let shown = (role == Role::User).then_some(&mut images);
        let text = match self.content {
            // An assistant may have said nothing.
            Value::Null if role == Role::Assistant => self.refusal.unwrap_or_default(),
            content => text_of(content, &format!("{place}.content"), &PARTS, shown)?,
        };
        Ok(match role {
            Role::System => ChatTurn::system(text),
            Role::User => ChatTurn::user(text).showing(images),
            Role::Assistant => {
                ChatTurn::assistant(text).calling(calls.into_iter().map(ToolCall::from).collect())
            }
            Role::Tool => {
                let id = self.tool_call_id.ok_or_else(|| {
                    let error = "the result of a tool names its call by tool_call_id";
                    invalid_field(format!("{place}.tool_call_id"), error)
                })?;
                ChatTurn::tool(id, text)
            }
        })
    }
}

fn role(name: &str, place: &str) -> Result<Role, ApiError> {
    match name {
        "system" | "developer" => Ok(Role::System),
        "user" => Ok(Role::User),
        "assistant" => Ok(Role::Assistant),
        "tool" => Ok(Role::Tool),
        _ => {
            let error = "a role is system, developer, user, assistant or tool";
            Err(invalid_field(format!("{place}.role"), error))
        }
    }
}

/// Types of parts that are text, and where each has it.
const PARTS: [(&str, &str); 2] = [("text", "text"), ("refusal", "refusal")];

/// The text of a content: a string, or a list of parts of the types in `kinds`, each with the key of its text.
/// `images` takes the pictures among them; without it there may be none.
///
/// # Errors
/// 400 with the place of what is no text.
pub(in crate::http) fn text_of(
    content: Value,
    place: &str,
    kinds: &[(&str, &str)],
    mut images: Option<&mut Vec<Image>>,
) -> Result<String, ApiError> {
    let parts = match content {
        Value::String(text) => return Ok(text),
        Value::Array(parts) => parts,
        _ => return Err(invalid_field(place, "content is a string or a list of parts with text")),
    };
    let mut texts = Vec::new();
    for (index, mut part) in parts.into_iter().enumerate() {
        let place = format!("{place}[{index}]");
        if let Some(images) = images.as_deref_mut()
            && let Some(image) = image_of(&part, &place)?
        {
            images.push(image);
            continue;
        }
        let kind = part["type"].as_str();
        let Some((_, key)) = kinds.iter().find(|(known, _)| kind == Some(*known)) else {
            let error = "the node reads text here; pictures only in what a user says";
            return Err(invalid_field(place, error));
        };
        match part.get_mut(*key).map(Value::take) {
            Some(Value::String(text)) => texts.push(text),
            _ => return Err(invalid_field(format!("{place}.{key}"), "it is a string")),
        }
    }
    Ok(texts.join("\n"))
}

/// The picture that a part of a content is, in the words of any interface; `None` if it is something else.
///
/// # Errors
/// 400 with the place of what should be one.
pub(in crate::http) fn image_of(part: &Value, place: &str) -> Result<Option<Image>, ApiError> {
    let (key, source) = match part["type"].as_str() {
        Some("image_url" | "input_image") => {
            let image = &part["image_url"];
            ("image_url", image.get("url").unwrap_or(image))
        }
        Some("image") => ("source", part["source"].get("url").unwrap_or(&part["source"]["data"])),
        _ => return Ok(None),
    };
    // One that is kept elsewhere has an id and no bytes.
    let image = Image::read(source.as_str().unwrap_or("id://"));
    image.map(Some).map_err(|error| invalid_field(format!("{place}.{key}"), error.to_string()))
}

impl OpenAiText {
    /// Reads the prompt of a request.
    ///
    /// # Errors
    /// 422 if there is none.
    pub(super) fn read(body: &Value) -> Result<Self, ApiError> {
        read_as(body)
    }

    /// What is to be continued.
    ///
    /// # Errors
    /// 400 for what is not one text.
    pub(super) fn into_raw(self) -> Result<RawRequest, ApiError> {
        let prompt = match self.prompt {
            Value::String(text) => text,
            Value::Array(mut texts) if texts.len() == 1 && texts[0].is_string() => {
                let text = texts.pop().and_then(|text| text.as_str().map(str::to_owned));
                text.unwrap_or_default()
            }
            _ => {
                let error =
                    "prompt is one string: send a request for each, and text instead of tokens";
                return Err(invalid_field("prompt", error));
            }
        };
        let suffix = self.suffix.filter(|suffix| !suffix.is_empty());
        let form = if suffix.is_some() { Form::Infill } else { Form::Completion };
        Ok(RawRequest { prompt, suffix, form, ..RawRequest::default() })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(messages: Value) -> Result<RawRequest, ApiError> {
        Messages::read(&json!({ "messages": messages }))?.into_raw()
    }

    fn refused(messages: Value) -> String {
        read(messages).unwrap_err().details().unwrap().to_owned()
    }

    #[test]
    fn a_conversation_is_taken_apart() {
        let raw = read(json!([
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
        assert_eq!(raw.system.as_deref(), Some("Be brief.\n\nBe kind."));
        let history = [
            ChatTurn::user("What?\nWhere?"),
            ChatTurn::assistant(""),
            ChatTurn::assistant("No."),
            ChatTurn::assistant("Never."),
            ChatTurn::system("Be quick."),
        ];
        assert_eq!(raw.history, history);
        assert_eq!((raw.prompt.as_str(), raw.prompt_role), ("Why?", Role::User));
    }

    #[test]
    fn whoever_says_the_last_word_is_answered_or_continued() {
        let user = json!({"role": "user", "content": "a"});
        for (last, role) in [("assistant", Role::Assistant), ("developer", Role::System)] {
            let raw = read(json!([user, {"role": last, "content": "b"}])).unwrap();
            assert_eq!((raw.prompt.as_str(), raw.prompt_role), ("b", role));
            assert_eq!(raw.history, [ChatTurn::user("a")]);
        }
    }

    #[test]
    fn pictures_go_with_what_a_user_says() {
        let url = "data:image/png;base64,iVBORw0KGgo=";
        let parts = json!([
            { "type": "text", "text": "What is this?" },
            { "type": "image_url", "image_url": { "url": url, "detail": "low" } },
        ]);
        let image = Image::read(url).unwrap();
        let raw = read(json!([{ "role": "user", "content": parts }])).unwrap();
        assert_eq!((raw.prompt.as_str(), &raw.images), ("What is this?", &vec![image.clone()]));
        let later =
            json!([{ "role": "user", "content": parts }, { "role": "user", "content": "a" }]);
        assert_eq!(read(later).unwrap().history[0].images(), [image]);
    }

    #[test]
    fn instructions_alone_are_answered() {
        let system = |text: &str| json!({"role": "system", "content": text});
        let raw = read(json!([system("Tell a joke.")])).unwrap();
        assert_eq!((raw.prompt.as_str(), raw.system), ("Tell a joke.", None));
        let raw = read(json!([system("Be brief."), system("Tell a joke.")])).unwrap();
        assert_eq!(
            (raw.prompt.as_str(), raw.system.as_deref()),
            ("Tell a joke.", Some("Be brief."))
        );
    }

    #[test]
    fn what_is_no_conversation_is_refused_with_its_place() {
        let user = json!({"role": "user", "content": "a"});
        for (messages, place) in [
            (json!([]), "$.messages"),
            (json!([{"role": "tool", "content": "a"}]), "$.messages[0].tool_call_id"),
            (json!([{"role": "function", "content": "a"}]), "$.messages[0].role"),
            (json!([{"role": "User", "content": "a"}]), "$.messages[0].role"),
            (json!([{"role": "user"}]), "$.messages[0].content"),
            (json!([{"role": "user", "content": 1}]), "$.messages[0].content"),
            (json!([{"role": "user", "content": ["a"]}]), "$.messages[0].content[0]"),
            (
                json!([{"role": "user", "content": [{"type": "image_url", "image_url": {}}]}]),
                "$.messages[0].content[0].image_url",
            ),
            (
                json!([{"role": "system", "content": [{"type": "image_url", "image_url": {}}]}]),
                "$.messages[0].content[0]",
            ),
            (
                json!([{"role": "user", "content": [{"type": "text", "text": 1}]}]),
                "$.messages[0].content[0].text",
            ),
            (
                json!([{"role": "assistant", "function_call": {"name": "a"}}, user]),
                "$.messages[0].function_call",
            ),
            (json!([user, {"content": "a"}]), "$.messages[1].role"),
            (json!("a"), "$.messages"),
        ] {
            assert_eq!(refused(messages.clone()), place, "{messages}");
        }
    }

    #[test]
    fn a_text_to_continue_is_one_string() {
        let read = |prompt| OpenAiText::read(&json!({ "prompt": prompt })).unwrap().into_raw();
        for prompt in [json!("Once"), json!(["Once"])] {
            let raw = read(prompt).unwrap();
            assert_eq!((raw.prompt.as_str(), raw.form), ("Once", Form::Completion));
        }
        for prompt in [json!(null), json!(["a", "b"]), json!([1, 2]), json!([[1]]), json!([])] {
            assert_eq!(read(prompt).unwrap_err().details(), Some("$.prompt"));
        }
        assert_eq!(OpenAiText::read(&json!({})).unwrap_err().details(), Some("$.prompt"));
    }
}
