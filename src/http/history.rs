//! Builds a conversation from the messages of any API.
//!
//! Coding agents keep a rejected item in their history, so a single 400 breaks the conversation permanently.
//! Unsupported content is therefore replaced with a short note, which the response reports. It is an error only in new
//! user input. See ADR 0022.

use std::mem::take;

use bizra_domain::inference::conversation::{ChatMessage, Role};
use bizra_domain::inference::image::Image;
use bizra_domain::inference::request::{RawInferenceRequest, RequestError};
use bizra_domain::inference::tools::Tool;
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};

/// Maximum length of the response's `substitutions` list, which reports request content that the model could not read.
/// Any excess is added to the count of the last entry.
const SUBSTITUTIONS_MAX: usize = 32;

/// Maximum total bytes that attached files and tool references may add to a prompt when they are expanded to text.
/// Prevents a small request from producing a huge prompt.
const EXPANDED_BYTES_MAX: usize = 16 << 20;

/// Maximum characters of a client-supplied content type name that are echoed in a placeholder text or in the response.
const TYPE_CHARS_MAX: usize = 64;

/// Request content that was replaced or omitted before it reached the model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = Substitution)]
pub(super) struct ContentSubstitution {
    /// Type of the part, item or tool, such as `image` or `web_search`.
    r#type: String,
    /// Action taken on the content: replaced with a placeholder or its extracted text, or omitted.
    action: SubstitutionAction,
    /// JSON path of the first occurrence in the request.
    param: String,
    /// Number of content parts of this type that were replaced or omitted.
    count: usize,
}

/// Action that the node took on request content that the model cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum SubstitutionAction {
    /// Replaced with a short placeholder text that names the content.
    Note,
    /// Replaced with the extracted text, without layout or images.
    Text,
    /// Dropped without replacement.
    Omitted,
    /// Lowered by the configuration or a budget, and the answer ends there.
    Lowered,
}

/// List of the content in one request that was replaced or omitted because the model cannot read it, grouped by type
/// and action.
#[derive(Clone, Debug, Default)]
pub(super) struct UnreadableContentSubstitutions(pub(super) Vec<ContentSubstitution>);

impl UnreadableContentSubstitutions {
    /// Records that `count` parts of type `kind` were replaced or omitted, the first at the JSON path `json_path`.
    pub(super) fn record_substitution(
        &mut self,
        kind: &str,
        action: SubstitutionAction,
        json_path: &str,
        count: usize,
    ) {
        let r#type = format!("{kind:.TYPE_CHARS_MAX$}");
        let existing = self.0.iter().position(|it| it.r#type == r#type && it.action == action);
        match existing.or((self.0.len() >= SUBSTITUTIONS_MAX).then_some(SUBSTITUTIONS_MAX - 1)) {
            Some(index) => self.0[index].count += count,
            None if count > 0 => self.0.push(ContentSubstitution {
                r#type,
                action,
                param: json_path.to_owned(),
                count,
            }),
            None => {}
        }
    }

    /// Records that the request's provider-hosted tools (such as web search) are not passed to the model. Each entry of
    /// `tool_paths_and_types` is a field path and a tool type.
    ///
    /// # Errors
    /// 400 if the request has no other tool, because the model would make up the tool's results.
    pub(super) fn record_omitted_hosted_tools(
        &mut self,
        tool_paths_and_types: &[(String, String)],
        has_other_tools: bool,
    ) -> Result<(), ApiError> {
        for (path, kind) in tool_paths_and_types {
            if !has_other_tools {
                let error = format!(
                    "{kind:.TYPE_CHARS_MAX$} is a provider-hosted tool, which this node does not support; use a tool that the client runs"
                );
                return Err(bad_request_at_json_path(
                    "UNSUPPORTED_PARAMETER",
                    format!("{path}.type"),
                    error,
                ));
            }
            self.record_substitution(kind, SubstitutionAction::Omitted, path, 1);
        }
        Ok(())
    }
}

/// Origin of message content, which determines what it may contain and how unsupported content is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MessageContentOrigin {
    /// The user's message that is being answered.
    NewInput,
    /// Any message except the user message that is being answered. Holds the message's role.
    Earlier(Role),
}

/// Returns the index of the user message to be answered: the last non-system message, if it is from the user.
pub(super) fn trailing_user_message_index<'r>(
    roles: impl Iterator<Item = &'r str>,
) -> Option<usize> {
    // Claude Code sends system messages after the last user message.
    let non_system = roles.enumerate().filter(|(_, role)| !matches!(*role, "system" | "developer"));
    non_system.last().filter(|(_, role)| *role == "user").map(|(index, _)| index)
}

/// Text and images of one message.
#[derive(Debug, Default)]
pub(super) struct ParsedMessageContent {
    texts: Vec<String>,
    pub(super) images: Vec<Image>,
}

impl ParsedMessageContent {
    /// Creates text-only content.
    pub(super) fn from_text(text: String) -> Self {
        Self { texts: vec![text], images: Vec::new() }
    }

    /// Adds `text` on a line of its own.
    pub(super) fn push(&mut self, text: String) {
        self.texts.push(text);
    }

    /// Prepends `text` to the content.
    pub(super) fn prepend(&mut self, text: &str) {
        match self.texts.first_mut() {
            Some(first) => first.insert_str(0, text),
            None => self.texts.push(text.to_owned()),
        }
    }

    /// Whether the content has neither text nor images.
    pub(super) fn is_empty(&self) -> bool {
        self.texts.iter().all(String::is_empty) && self.images.is_empty()
    }

    /// Converts the content into a message of `role`, which should not be the tool role.
    pub(super) fn into_chat_message(self, role: Role) -> ChatMessage {
        let text = join_lines(self.texts);
        match role {
            Role::System => ChatMessage::system(text),
            Role::Assistant => ChatMessage::assistant(text),
            Role::User | Role::Tool => ChatMessage::user(text).with_images(self.images),
        }
    }
}

/// Builder that converts API messages into a conversation.
#[derive(Debug)]
pub(super) struct ChatHistoryBuilder<'r> {
    documents: &'r ExtractedPdfTexts,
    /// Tools of the request, for resolving `tool_reference` parts.
    tools: &'r [Tool],
    turns: Vec<ChatMessage>,
    /// Images of the latest tool results. Chat templates accept images only from users, so they go into the next user
    /// message.
    tool_images: Vec<Image>,
    /// Whether the user message that is being answered has an image.
    has_new_image: bool,
    expanded_bytes: usize,
    pub(super) substitutions: UnreadableContentSubstitutions,
}

impl<'r> ChatHistoryBuilder<'r> {
    pub(super) fn new(documents: &'r ExtractedPdfTexts, tools: &'r [Tool]) -> Self {
        Self {
            documents,
            tools,
            turns: Vec::new(),
            tool_images: Vec::new(),
            has_new_image: false,
            expanded_bytes: 0,
            substitutions: UnreadableContentSubstitutions::default(),
        }
    }

    /// Parses message content, a string or a list of parts, at the JSON path `json_path`. `null` is empty content, except
    /// in the user message that is being answered.
    ///
    /// # Errors
    /// 400 with the JSON path if the user message that is being answered has unsupported content.
    pub(super) fn parse_content(
        &mut self,
        value: Value,
        json_path: &str,
        source: MessageContentOrigin,
    ) -> Result<ParsedMessageContent, ApiError> {
        let mut content = ParsedMessageContent::default();
        match value {
            Value::String(text) => content.texts.push(text),
            Value::Array(parts) => {
                for (index, part) in parts.into_iter().enumerate() {
                    self.append_part_or_placeholder(
                        &mut content,
                        part,
                        &format!("{json_path}[{index}]"),
                        source,
                    )?;
                }
            }
            _ if source == MessageContentOrigin::NewInput => {
                return Err(invalid_field(
                    json_path,
                    "content must be a string or a list of parts",
                ));
            }
            Value::Null => {}
            Value::Object(_) if value["type"].is_string() => {
                self.append_part_or_placeholder(&mut content, value, json_path, source)?
            }
            json => content.texts.push(json.to_string()),
        }
        Ok(content)
    }

    /// Appends one content part to `content`, or a placeholder text if the part is unsupported.
    ///
    /// # Errors
    /// Same as [`Self::parse_content`].
    pub(super) fn append_part_or_placeholder(
        &mut self,
        content: &mut ParsedMessageContent,
        part: Value,
        json_path: &str,
        source: MessageContentOrigin,
    ) -> Result<(), ApiError> {
        let kind = content_part_type(&part);
        match self.try_append_content_part(content, part, json_path, source) {
            Err(error) if source != MessageContentOrigin::NewInput => {
                content.texts.push(self.substitute_placeholder_text(&kind, json_path, &error))
            }
            result => result?,
        }
        Ok(())
    }

    fn try_append_content_part(
        &mut self,
        content: &mut ParsedMessageContent,
        mut part: Value,
        json_path: &str,
        source: MessageContentOrigin,
    ) -> Result<(), ApiError> {
        let kind = content_part_type(&part);
        match kind.as_str() {
            "text" | "input_text" | "output_text" => {
                content.texts.push(take_string(&mut part, "text", json_path)?)
            }
            "refusal" => content.texts.push(take_string(&mut part, "refusal", json_path)?),
            "image" | "image_url" | "input_image" => {
                let key = if kind == "image" { "source" } else { "image_url" };
                let data =
                    ["url", "data"].iter().find_map(|it| part[key].get(it)).unwrap_or(&part[key]);
                // An image stored at a provider has an id and no bytes.
                content.images.push(self.decode_image(
                    data.as_str().unwrap_or("id://"),
                    &format!("{json_path}.{key}"),
                    source,
                )?);
            }
            "document" | "input_file" | "file" => {
                let titles = [
                    &part["title"],
                    &part["filename"],
                    &part["file"]["filename"],
                    &part["context"],
                ];
                let title: String = titles
                    .iter()
                    .filter_map(|it| it.as_str())
                    .map(|it| format!(": {it}"))
                    .collect();
                let mut document = match part["source"]["type"].as_str() {
                    Some("text") => ParsedMessageContent::from_text(take_string(
                        &mut part["source"],
                        "data",
                        &format!("{json_path}.source"),
                    )?),
                    Some("content") => self.parse_content(
                        part["source"]["content"].take(),
                        &format!("{json_path}.source.content"),
                        source,
                    )?,
                    _ => {
                        let text = self
                            .documents
                            .text_for_content_part(&part)
                            .map_err(|error| invalid_field(json_path, error.to_string()))?;
                        self.enforce_attachment_size_limit(text.len(), json_path)?;
                        self.substitutions.record_substitution(
                            &kind,
                            SubstitutionAction::Text,
                            json_path,
                            1,
                        );
                        ParsedMessageContent::from_text(text.to_string())
                    }
                };
                content.texts.push(format!("[Document{title}]"));
                content.texts.append(&mut document.texts);
                content.images.append(&mut document.images);
            }
            "tool_reference" => {
                self.enforce_attachment_size_limit(0, json_path)?;
                let tool = self.tools.iter().find(|it| part["tool_name"] == it.name);
                let Tool { name, description, parameters, .. } = tool.ok_or_else(|| {
                    invalid_field(json_path, "the referenced tool is not in `tools`")
                })?;
                let definition =
                    json!({ "name": name, "description": description, "parameters": parameters });
                let text = format!("[Tool that can now be called] {definition}");
                self.enforce_attachment_size_limit(text.len(), json_path)?;
                content.texts.push(text);
            }
            _ => content.texts.push(self.extract_fallback_text(&part, json_path)?),
        }
        Ok(())
    }

    fn enforce_attachment_size_limit(
        &mut self,
        bytes: usize,
        field_path: &str,
    ) -> Result<(), ApiError> {
        self.expanded_bytes += bytes;
        if self.expanded_bytes > EXPANDED_BYTES_MAX {
            return Err(invalid_field(
                field_path,
                "the files and tool references of the request are too large",
            ));
        }
        Ok(())
    }

    /// Decodes an image given as base64 or as a `data:` URL.
    ///
    /// # Errors
    /// 400 if the data is not an image, or if `source` is neither a user nor a tool.
    pub(super) fn decode_image(
        &mut self,
        data: &str,
        field_path: &str,
        source: MessageContentOrigin,
    ) -> Result<Image, ApiError> {
        if matches!(source, MessageContentOrigin::Earlier(Role::System | Role::Assistant)) {
            return Err(invalid_field(field_path, "only user and tool messages allow images"));
        }
        self.has_new_image |= source == MessageContentOrigin::NewInput;
        Image::parse(data).map_err(|error| invalid_field(field_path, error.to_string()))
    }

    /// Extracts the text from a part or item whose type has no chat equivalent, such as a search result.
    ///
    /// # Errors
    /// 400 if it contains no text.
    pub(super) fn extract_fallback_text(
        &mut self,
        part: &Value,
        field_path: &str,
    ) -> Result<String, ApiError> {
        let (kind, mut texts) = (content_part_type(part), Vec::new());
        collect_model_readable_strings(part, &mut texts);
        if texts.is_empty() {
            return Err(invalid_field(
                format!("{field_path}.type"),
                "the model cannot read this type of content",
            ));
        }
        self.substitutions.record_substitution(&kind, SubstitutionAction::Text, field_path, 1);
        Ok(format!("[{kind}]\n{}", texts.join("\n")))
    }

    /// Returns the placeholder text that replaces unsupported content of type `kind`, with `error` as the reason, and
    /// records the replacement.
    pub(super) fn substitute_placeholder_text(
        &mut self,
        kind: &str,
        field_path: &str,
        error: &ApiError,
    ) -> String {
        self.substitutions.record_substitution(kind, SubstitutionAction::Note, field_path, 1);
        format!("[{kind} left out: {}]", error.message_and_extra_body_fields().0)
    }

    /// Appends a message of any role except the tool role.
    pub(super) fn push(&mut self, mut turn: ChatMessage) {
        let images = take(&mut self.tool_images);
        if !images.is_empty() {
            let mut image_message = ChatMessage::user("").with_images(images);
            if turn.role() == Role::User {
                image_message.append(turn);
                turn = image_message;
            } else {
                self.turns.push(image_message);
            }
        }
        self.turns.push(turn);
    }

    /// Merges `turn` into the last message if that is from the assistant and at most one of them has text; otherwise
    /// adds it as a new message. Needed for APIs that send an assistant's reasoning, text and tool calls separately.
    pub(super) fn append_to_assistant_turn(&mut self, turn: ChatMessage) {
        match self.turns.last_mut() {
            Some(last)
                if last.role() == Role::Assistant
                    && (last.text().is_empty() || turn.text().is_empty()) =>
            {
                last.append(turn)
            }
            _ => self.push(turn),
        }
    }

    /// Appends `text` to the last message instead of starting a new one, which could separate a tool call from its
    /// result. Starts a user message if the last message is a system message or there is none.
    pub(super) fn append_to_last_message(&mut self, text: String) {
        match self.turns.last_mut() {
            Some(last) if last.role() != Role::System => last.append(ChatMessage::user(text)),
            _ => self.push(ChatMessage::user(text)),
        }
    }

    /// Adds the result of the tool call with this id.
    pub(super) fn push_tool_result(&mut self, call_id: String, mut result: ParsedMessageContent) {
        if !result.images.is_empty() {
            result.texts.push("[Image: see the next message.]".to_owned());
        }
        self.tool_images.append(&mut result.images);
        self.turns.push(ChatMessage::tool_result(call_id, join_lines(result.texts)));
    }

    /// Returns a request that contains only the conversation, and the substitutions that were made.
    ///
    /// # Errors
    /// Same as [`RawInferenceRequest::from_messages`].
    pub(super) fn finish(
        mut self,
    ) -> Result<(RawInferenceRequest, UnreadableContentSubstitutions), RequestError> {
        if !self.tool_images.is_empty() {
            self.push(ChatMessage::user(""));
        }
        // A trailing assistant message is a prefill, which keeps only its text, so report its reasoning as omitted.
        if self.turns.last().is_some_and(|it| !it.reasoning().is_empty()) {
            self.substitutions.record_substitution(
                "reasoning",
                SubstitutionAction::Omitted,
                "messages",
                1,
            );
        }
        let raw = RawInferenceRequest::from_messages(self.turns)?;
        Ok((
            RawInferenceRequest { may_omit_images: !self.has_new_image, ..raw },
            self.substitutions,
        ))
    }
}

/// Returns the `type` field of a JSON content part or input item, truncated to `TYPE_CHARS_MAX` characters; `content`
/// if it has none.
pub(super) fn content_part_type(part: &Value) -> String {
    format!("{:.TYPE_CHARS_MAX$}", part["type"].as_str().unwrap_or("content"))
}

/// Removes and returns the string at `key` of a JSON object. `json_path` is the object's path in the request, for error
/// messages.
///
/// # Errors
/// 400 if the value is missing or not a string.
pub(super) fn take_string(
    object: &mut Value,
    key: &str,
    json_path: &str,
) -> Result<String, ApiError> {
    match object.get_mut(key).map(Value::take) {
        Some(Value::String(text)) => Ok(text),
        _ => Err(invalid_field(format!("{json_path}.{key}"), format!("{key} must be a string"))),
    }
}

/// Joins texts with line breaks. If there is only one text, returns it without copying.
fn join_lines(texts: Vec<String>) -> String {
    <[String; 1]>::try_from(texts).map_or_else(|texts| texts.join("\n"), |[text]| text)
}

/// Recursively collects the strings under the keys that the APIs use for model-readable text.
fn collect_model_readable_strings<'v>(value: &'v Value, texts: &mut Vec<&'v str>) {
    const KEYS: [&str; 13] = [
        "name",
        "arguments",
        "input",
        "action",
        "command",
        "query",
        "title",
        "url",
        "text",
        "content",
        "output",
        "stdout",
        "stderr",
    ];
    match value {
        Value::String(text) if !text.is_empty() && !text.starts_with("data:") => texts.push(text),
        Value::Array(values) => {
            values.iter().for_each(|it| collect_model_readable_strings(it, texts))
        }
        Value::Object(fields) => KEYS
            .iter()
            .filter_map(|key| fields.get(*key))
            .for_each(|it| collect_model_readable_strings(it, texts)),
        _ => {}
    }
}
