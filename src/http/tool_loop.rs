//! Server-side tool loop. For requests that name the node's own tools, the node executes the model's tool calls, feeds
//! the results back, and returns the final answer.

use std::mem::take;
use std::sync::Arc;

use axum::response::Response;
use bizra_domain::inference::conversation::ChatMessage;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tools::Tool;
use bizra_domain::inference::{InferenceError, InferenceRequest};
use hyper::header::HeaderValue;

use crate::http::auth::require_owner;
use crate::http::error::{ApiError, bad_request_at_json_path};
use crate::http::generation::{
    AnswerWithRequestChanges, AppliedRequestChanges, GenerationRequestContext, ResponseEncoder,
    json_response, set_envelope_header,
};
use crate::http::stream;

/// Tool name prefix that marks a tool as executed by the node instead of the client. The rest of the name is `OWNER__TOOL`,
/// where `OWNER` is the agent or MCP server that provides the tool.
pub(super) const SERVER_TOOL_PREFIX: &str = "bizra__";

/// Maximum tool calls per request. After that, the model must answer without tools.
const TOOL_CALLS_MAX: usize = 8;

/// Fills in the definitions of the node-executed tools that the request `raw` names, and returns whether there are any.
/// `choice_count` is the requested number of choices (`n`), which must then be 1.
pub(super) async fn expand_server_side_tools(
    generation: &GenerationRequestContext,
    raw: &mut RawInferenceRequest,
    choice_count: usize,
) -> Result<bool, ApiError> {
    if !raw.tools.iter().any(|tool| tool.name.starts_with(SERVER_TOOL_PREFIX)) {
        return Ok(false);
    }
    // Tools run with the owner's privileges and outside any API key's budget.
    require_owner(generation.client).map_err(|error| error.with_details("$.tools"))?;
    if choice_count > 1 {
        return Err(bad_request_at_json_path(
            "UNSUPPORTED_PARAMETER",
            "n",
            "n (number of choices) must be 1 when the request uses tools that the node executes",
        ));
    }
    let owner = |tool: &Tool| {
        Some(tool.name.strip_prefix(SERVER_TOOL_PREFIX)?.split_once("__")?.0.to_owned())
    };
    let owners = raw.tools.iter().filter_map(owner).collect();
    let available_tools =
        generation.app.handles.agents.tools(generation.deadline, Some(owners)).await?;
    for (index, tool) in raw.tools.iter_mut().enumerate() {
        let Some(name) = tool.name.strip_prefix(SERVER_TOOL_PREFIX) else { continue };
        let definition = available_tools.iter().find(|it| it.name == name).ok_or_else(|| {
            let error = "no such tool on this node; list them with: bizra agent tools";
            bad_request_at_json_path("UNKNOWN_TOOL", format!("tools[{index}]"), error)
        })?;
        *tool = Tool { name: take(&mut tool.name), ..definition.clone() };
    }
    Ok(true)
}

/// Generates an answer, runs any server-side tools that the model calls, and repeats with their results until the model
/// calls no more of them. A streaming client gets the final answer as a single chunk.
pub(super) async fn run_tool_call_loop(
    generation: GenerationRequestContext,
    mut request: Box<InferenceRequest>,
    request_changes: AppliedRequestChanges,
    is_stream: bool,
    mut encoder: Box<dyn ResponseEncoder>,
) -> Result<Response, ApiError> {
    let GenerationRequestContext { app, deadline, client, request_id, .. } = generation;
    let mut tool_envelope_ids = Vec::new();
    let answer = loop {
        let pending_answer = app.handles.inference.generate(
            deadline,
            request_id.as_str().to_owned(),
            client,
            request.clone(),
            None,
            None,
        );
        let answer = match pending_answer.await? {
            // A model that supports only forced tool calls can still read the result, so retry without tools.
            Err(InferenceError::Unsupported { .. })
                if !tool_envelope_ids.is_empty() && request.tools.is_some() =>
            {
                request.tools = None;
                continue;
            }
            answer => *answer.map_err(|error| encoder.map_error(error.into()))?,
        };
        // Run only tools that the client listed, whatever the model invents. Accompanying calls of client-side tools
        // are dropped; the model can repeat them.
        let requested_tools = request.tools.as_ref().map_or(&[][..], |it| &it.tools);
        let mut calls = answer.generated.tool_calls.clone();
        calls.retain(|call| {
            call.name.starts_with(SERVER_TOOL_PREFIX)
                && requested_tools.iter().any(|it| it.name == call.name)
        });
        calls.truncate(TOOL_CALLS_MAX - tool_envelope_ids.len());
        let is_truncated =
            calls.iter().any(|it| !it.has_valid_arguments() && !it.arguments.is_empty());
        if calls.is_empty() || is_truncated {
            break answer;
        }
        let mut assistant_message = Some(
            ChatMessage::assistant(answer.generated.text)
                .with_tool_calls(calls.clone())
                .with_reasoning_state(answer.generated.reasoning_state.map(Arc::unwrap_or_clone)),
        );
        for call in calls {
            let (name, parent_envelope) =
                (call.name[SERVER_TOOL_PREFIX.len()..].to_owned(), answer.envelope.clone());
            let result = app
                .handles
                .agents
                .call_tool(deadline, name, call.arguments_object(), Some(parent_envelope))
                .await??;
            tool_envelope_ids.push(result.envelope.to_string());
            let text =
                if result.is_error { format!("error: {}", result.text) } else { result.text };
            if let Task::Chat(messages) = request.task_mut() {
                messages.extend(assistant_message.take());
                messages.push(ChatMessage::tool_result(call.id, text));
            }
        }
        match &mut request.tools {
            Some(tools) if tool_envelope_ids.len() < TOOL_CALLS_MAX => {
                Arc::make_mut(tools).must_call = false
            }
            tools => *tools = None,
        }
    };
    let envelope_id = answer.envelope.summary.id;
    let mut response = if is_stream {
        encoder.record_model_and_prompt_tokens(
            answer.generated.model.clone(),
            answer.generated.prompt_tokens,
        );
        let mut body = encoder.start(envelope_id);
        if !answer.generated.text.is_empty() {
            body += &encoder.text_delta(answer.generated.text.clone());
        }
        body += &encoder.finish(AnswerWithRequestChanges { answer, request_changes });
        stream::response_with_streaming_headers(encoder.content_type(), envelope_id, body.into())
    } else {
        json_response(&encoder.encode(AnswerWithRequestChanges { answer, request_changes }))
    };
    set_envelope_header(response.headers_mut(), envelope_id);
    if let Ok(header_value) = HeaderValue::try_from(tool_envelope_ids.join(", ")) {
        response.headers_mut().insert("x-bizra-tool-envelopes", header_value);
    }
    Ok(response)
}
