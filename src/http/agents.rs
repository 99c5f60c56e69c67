//! Endpoints for agents: WebAssembly programs that run in the node's sandbox and can migrate to other members.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_agents::agent::AgentError;
use bizra_agents::turn::CODE_BYTES_MAX;
use bizra_api::agents::{
    AgentDetails, AgentList, AgentMessage, AgentMessageResponse, AgentRunRequest, AgentSummary,
};
use bizra_domain::inference::tools::Tool;
use hyper::StatusCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body;
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::agents::AgentLaunchParams;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list)],
        ),
        // Logs and results may hold secrets, so they are not compressed.
        route_group(
            AccessClass::Act,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(get_agent_details)],
        ),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(send)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Generate,
            [routes!(run)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Act,
            [routes!(kill)],
        ),
    ]
}

/// Starts an agent.
///
/// The node compiles the WebAssembly code, signs a permit (the agent's granted capabilities), and responds once both
/// are persisted.
#[utoipa::path(
    post,
    path = "/api/v1/agents/run",
    request_body = AgentRunRequest,
    responses(
        (status = 200, body = AgentDetails),
        (status = 409, description = "The name is taken or the node's agent limit is reached (`AGENT_CONFLICT`)."),
        (status = 501, description = "`bizra-sandbox` is not installed (`SANDBOX_MISSING`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn run(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    request: Request,
) -> Result<Json<AgentDetails>, ApiError> {
    let bytes_max = app.limits.get().body_bytes_max.saturating_add(CODE_BYTES_MAX / 3 * 4);
    let AgentRunRequest { name, code_b64, grant, tools, input } =
        body::read_json_body_with_limit(request, bytes_max, &app.limits.get()).await?;
    let code = STANDARD
        .decode(code_b64)
        .map_err(|error| AgentError::Invalid(format!("code_b64: {error}")))?;
    let params = AgentLaunchParams {
        name,
        code: code.into(),
        grant: grant.unwrap_or_default(),
        tools: tools.into_iter().flatten().map(Tool::from).collect(),
        input: input.unwrap_or_default(),
    };
    Ok(Json(AgentDetails::from(&*app.handles.agents.launch(deadline, Box::new(params)).await??)))
}

/// Lists the agents.
#[utoipa::path(
    get,
    path = "/api/v1/agents",
    responses(
        (status = 200, body = AgentList),
        (status = 501, description = "`bizra-sandbox` is not installed (`SANDBOX_MISSING`)."),
    ),
)]
pub(super) async fn list(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<AgentList>, ApiError> {
    let mut records = app.handles.agents.list(deadline).await??;
    records.sort_by_key(|record| record.agent.permit.issued_ms);
    Ok(Json(AgentList {
        agents: records.iter().map(|record| AgentSummary::from(&**record)).collect(),
    }))
}

/// Returns the log and result of an agent.
#[utoipa::path(
    get,
    path = "/api/v1/agents/{agent}/logs",
    params(("agent" = String, Path, description = "Agent id or name.", pattern = "^[a-z0-9-]+$")),
    responses(
        (status = 200, body = AgentDetails),
        (status = 404, description = "Agent not found."),
        (status = 501, description = "`bizra-sandbox` is not installed (`SANDBOX_MISSING`)."),
    ),
)]
pub(super) async fn get_agent_details(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    agent: Result<Path<String>, PathRejection>,
) -> Result<Json<AgentDetails>, ApiError> {
    Ok(Json(AgentDetails::from(&*app.handles.agents.find(deadline, agent?.0).await??)))
}

/// Sends a message to an agent.
///
/// Responds once the agent has processed the message and its new state is persisted. The message stays in the agent's
/// inbox if the client disconnects.
#[utoipa::path(
    post,
    path = "/api/v1/agents/{agent}/send",
    params(("agent" = String, Path, description = "Agent id or name.", pattern = "^[a-z0-9-]+$")),
    request_body = AgentMessage,
    responses(
        (status = 200, body = AgentMessageResponse),
        (status = 404, description = "Agent not found."),
        (status = 409, description = "The agent is not on this node or its inbox is full (`AGENT_CONFLICT`), or it did not \
                                      handle the message (`AGENT_FAILED`)."),
        (status = 501, description = "`bizra-sandbox` is not installed (`SANDBOX_MISSING`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn send(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    agent: Result<Path<String>, PathRejection>,
    JsonBody(message): JsonBody<AgentMessage>,
) -> Result<Json<AgentMessageResponse>, ApiError> {
    let reply = app.handles.agents.message(deadline, agent?.0, message.text).await??;
    let to_api_error = |reason| ApiError::new(StatusCode::CONFLICT, "AGENT_FAILED", reason);
    Ok(Json(AgentMessageResponse { reply: reply.map_err(to_api_error)? }))
}

/// Terminates an agent.
///
/// An agent that has migrated to another node is not stopped: it keeps running there, but can no longer migrate back.
#[utoipa::path(
    post,
    path = "/api/v1/agents/{agent}/kill",
    params(("agent" = String, Path, description = "Agent id or name.", pattern = "^[a-z0-9-]+$")),
    responses(
        (status = 200, body = AgentDetails),
        (status = 404, description = "Agent not found."),
        (status = 409, description = "The agent belongs to another node and has migrated away (`AGENT_CONFLICT`)."),
        (status = 501, description = "`bizra-sandbox` is not installed (`SANDBOX_MISSING`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn kill(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    agent: Result<Path<String>, PathRejection>,
) -> Result<Json<AgentDetails>, ApiError> {
    Ok(Json(AgentDetails::from(&*app.handles.agents.kill(deadline, agent?.0).await??)))
}

impl From<AgentError> for ApiError {
    fn from(error: AgentError) -> Self {
        let text = error.to_string();
        match error {
            AgentError::Invalid(_) | AgentError::Crashed(_) => {
                Self::bad_request("INVALID_AGENT", text)
            }
            AgentError::Unknown => Self::new(StatusCode::NOT_FOUND, "AGENT_NOT_FOUND", text),
            AgentError::Conflict(_) => Self::new(StatusCode::CONFLICT, "AGENT_CONFLICT", text),
            AgentError::DiskFull(_) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", text)
            }
            AgentError::NoSandbox(_) => {
                Self::new(StatusCode::NOT_IMPLEMENTED, "SANDBOX_MISSING", text)
            }
            AgentError::Unavailable(_) => Self::unavailable(
                "AGENTS_UNAVAILABLE",
                "agents are temporarily unavailable; see the node's log",
            )
            .with_log_reason(text),
        }
    }
}
