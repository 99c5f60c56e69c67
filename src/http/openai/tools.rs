//! Tool definitions and tool calls in OpenAI's format.

use bizra_api::agents::OpenAiFunction;
use bizra_api::schema::AnyJson;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::tools::{Tool, ToolCall, ToolChoice};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::history::take_string;

/// The tools that the model may call.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiTools)]
pub(in crate::http) struct OpenAiToolOptions {
    /// Tool definitions. The client executes the calls.
    tools: Option<Vec<OpenAiTool>>,
    /// `auto`, `none`, `required`, or an object that names one tool or a set of allowed tools.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    tool_choice: Value,
    /// Whether one answer may contain several tool calls. By default the model decides.
    parallel_tool_calls: Option<bool>,
}

/// Tool definition.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiTool, examples(json!({
    "type": "function",
    "function": { "name": "add", "parameters": { "type": "object" } },
})))]
pub(in crate::http) struct OpenAiTool {
    /// Always `function`. Other tool types are hosted by OpenAI and unsupported.
    #[schema(pattern = "^function$")]
    r#type: String,
    /// Function name, description and parameters.
    function: Option<OpenAiFunction>,
}

/// A model's request to call a tool, in OpenAI's format.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = OpenAiToolCall, examples(json!({
    "id": "call_1", "type": "function", "function": { "name": "add", "arguments": "{\"a\":1}" },
})))]
pub(in crate::http) struct OpenAiToolCall {
    /// Call ID, which the tool result references.
    id: String,
    /// Type of the tool call; always `function`.
    #[schema(pattern = "^function$")]
    r#type: String,
    /// Function name and arguments.
    function: OpenAiFunctionCall,
}

/// Function name and arguments of a tool call.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = OpenAiCalledFunction)]
pub(in crate::http) struct OpenAiFunctionCall {
    /// Tool name.
    name: String,
    /// Arguments as a JSON-encoded object, exactly as the model generated it.
    arguments: String,
}

impl From<ToolCall> for OpenAiToolCall {
    fn from(call: ToolCall) -> Self {
        let function = OpenAiFunctionCall { name: call.name, arguments: call.arguments };
        Self { id: call.id, r#type: "function".to_owned(), function }
    }
}

/// Name of the single argument in which a model passes free-form text to a custom tool.
pub(super) const CUSTOM_INPUT: &str = "input";

/// Parses an earlier tool call from the conversation history: a JSON object with `name`, and with `arguments` (or
/// `input` for a custom tool).
///
/// # Errors
/// 400 if it has no name.
pub(super) fn parse_tool_call(
    id: String,
    mut call: Value,
    field_path: &str,
) -> Result<ToolCall, ApiError> {
    let name = take_string(&mut call, "name", field_path)?;
    let arguments = match (call["arguments"].take(), call[CUSTOM_INPUT].take()) {
        (Value::String(text), _) => text,
        (Value::Null, Value::Null) => "{}".to_owned(),
        (Value::Null, input) => json!({ CUSTOM_INPUT: input }).to_string(),
        (object, _) => object.to_string(),
    };
    Ok(ToolCall { id, name, arguments })
}

impl OpenAiToolOptions {
    /// Applies the tools and the tool choice to `raw`.
    ///
    /// # Errors
    /// 400 for a tool that is not a function, or an invalid `tool_choice`.
    pub(super) fn apply_to_request(
        self,
        raw: RawInferenceRequest,
    ) -> Result<RawInferenceRequest, ApiError> {
        let mut tools = Vec::new();
        for (index, tool) in self.tools.unwrap_or_default().into_iter().enumerate() {
            let function = tool.function.filter(|_| tool.r#type == "function");
            let function = function.ok_or_else(|| {
                let error = "only function tools are supported: set type to function and put the definition \
                             under function";
                bad_request_at_json_path("UNSUPPORTED_PARAMETER", format!("tools[{index}].type"), error)
            })?;
            tools.push(Tool::from(function));
        }
        let parallel_tool_calls = self.parallel_tool_calls;
        apply_tool_choice(
            &self.tool_choice,
            RawInferenceRequest { tools, parallel_tool_calls, ..raw },
        )
    }
}

/// Returns the tool name shown to the model: `namespace__name`, or `name` without a namespace.
pub(super) fn namespaced_tool_name(namespace: Option<&str>, name: &str) -> String {
    namespace.map_or_else(|| name.to_owned(), |namespace| format!("{namespace}__{name}"))
}

/// Applies `tool_choice`: selects the tools shown to the model and whether it must call one.
///
/// # Errors
/// 400 for an invalid choice.
pub(super) fn apply_tool_choice(
    choice: &Value,
    mut raw: RawInferenceRequest,
) -> Result<RawInferenceRequest, ApiError> {
    // Chat completions nest the name under `function`; the Responses API has it at the top level.
    let tool_name = |value: &Value| {
        let name = value["function"]["name"].as_str().or(value["name"].as_str());
        name.map(|name| namespaced_tool_name(value["namespace"].as_str(), name))
    };
    raw.tool_choice = match (choice.as_str().or(choice["type"].as_str()), tool_name(choice)) {
        (None, _) if choice.is_null() => ToolChoice::Auto,
        (Some("auto"), _) => ToolChoice::Auto,
        (Some("required"), _) => ToolChoice::Required,
        (Some("none"), _) => {
            raw.tools.clear();
            ToolChoice::Auto
        }
        (Some("function" | "custom"), Some(name)) => ToolChoice::Named(name),
        (Some("allowed_tools"), _) => {
            let allowed = choice.get("allowed_tools").unwrap_or(choice);
            let names = allowed["tools"].as_array().into_iter().flatten().filter_map(tool_name);
            let names: Vec<String> = names.collect();
            raw.tools.retain(|tool| names.contains(&tool.name));
            if allowed["mode"] == "required" { ToolChoice::Required } else { ToolChoice::Auto }
        }
        _ => {
            let error = "tool_choice must be auto, none, required or a named function";
            return Err(invalid_field("tool_choice", error));
        }
    };
    Ok(raw)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::body::deserialize_value;

    fn apply_choice(choice: Value) -> Result<(String, ToolChoice), String> {
        let tool = |name: &str| json!({ "type": "function", "function": { "name": name } });
        let body = json!({ "tools": [tool("a"), tool("b")], "tool_choice": choice });
        let tools: OpenAiToolOptions = deserialize_value(&body).unwrap();
        let raw = tools
            .apply_to_request(RawInferenceRequest::default())
            .map_err(|it| it.details().unwrap().to_owned());
        let names =
            |raw: &RawInferenceRequest| raw.tools.iter().map(|tool| tool.name.as_str()).collect();
        raw.map(|raw| (names(&raw), raw.tool_choice))
    }

    #[test]
    fn tool_choice_accepts_all_forms() {
        let named = |name: &str| ToolChoice::Named(name.to_owned());
        let allowed = |mode: &str| {
            let tools = json!([{ "type": "function", "function": { "name": "b" } }]);
            json!({ "type": "allowed_tools", "allowed_tools": { "mode": mode, "tools": tools } })
        };
        for (choice, tools, expected) in [
            (json!(null), "ab", ToolChoice::Auto),
            (json!("auto"), "ab", ToolChoice::Auto),
            (json!("none"), "", ToolChoice::Auto),
            (json!("required"), "ab", ToolChoice::Required),
            (json!({ "type": "function", "function": { "name": "b" } }), "ab", named("b")),
            (json!({ "type": "function", "name": "a" }), "ab", named("a")),
            (allowed("auto"), "b", ToolChoice::Auto),
            (allowed("required"), "b", ToolChoice::Required),
        ] {
            assert_eq!(apply_choice(choice.clone()), Ok((tools.to_owned(), expected)), "{choice}");
        }
        for choice in [json!("always"), json!(1), json!({ "type": "function" })] {
            assert_eq!(apply_choice(choice), Err("$.tool_choice".to_owned()));
        }
    }

    #[test]
    fn hosted_tool_is_rejected_with_its_path() {
        let body = json!({ "tools": [{ "type": "web_search" }] });
        let tools: OpenAiToolOptions = deserialize_value(&body).unwrap();
        let error = tools.apply_to_request(RawInferenceRequest::default()).unwrap_err();
        assert_eq!(error.details(), Some("$.tools[0].type"));
    }
}
