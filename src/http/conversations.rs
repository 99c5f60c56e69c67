//! Endpoints for the saved conversations of the web UI, which are private to their account.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_api::conversations::{ConversationList, ConversationSummary, SavedConversation};
use bizra_domain::conversation::ConversationError;
use bizra_domain::pattern::document::{DocumentId, DocumentSelection};
use hyper::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::envelope::erase_prompt_cache;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::backend::ConversationsToErase;

/// Maximum length of a search query, in characters. Each word costs a scan of all the account's conversations.
const SEARCH_CHARS_MAX: usize = 200;

pub(super) fn routes() -> Vec<RouteGroup> {
    let routes = [
        routes!(list_conversations),
        routes!(read_conversation, save_conversation, delete_conversation),
    ];
    // Not `Read`, whose responses are compressed: their size would leak the text (BREACH).
    vec![
        route_group(AccessClass::Act, RateLimitClass::Act, RouteTimeoutKind::Request, routes)
            .allow_api_keys(),
    ]
}

/// Query parameters of the list of conversations.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ConversationQuery {
    /// Words that must all occur in the title or the messages, ignoring case.
    #[param(nullable = false, max_length = 200)]
    search: Option<String>,
}

/// Path parameter that names a conversation.
#[derive(Debug, Deserialize, IntoParams)]
struct ConversationPathParams {
    /// Id of the conversation, chosen by the client.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}$", example = "5f0c9a1e")]
    id: String,
}

fn conversation_id(
    path: Result<Path<ConversationPathParams>, PathRejection>,
) -> Result<String, ApiError> {
    let id = path?.0.id;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    if !(1..=64).contains(&id.len()) || !id.bytes().all(is_allowed) {
        let error = "a conversation id must be 1 to 64 letters, digits, `_` or `-`";
        return Err(ApiError::bad_request("INVALID_FIELD", error));
    }
    Ok(id)
}

/// Lists or searches the caller's saved conversations.
#[utoipa::path(
    get,
    path = "/api/v1/conversations",
    params(ConversationQuery),
    responses(
        (status = 200, body = ConversationList),
        (status = 409, description = "Conversation storage is disabled (`CONVERSATIONS_DISABLED`)."),
    ),
)]
async fn list_conversations(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    query: Result<Query<ConversationQuery>, QueryRejection>,
) -> Result<Json<ConversationList>, ApiError> {
    let search = query?.0.search.unwrap_or_default();
    if search.chars().count() > SEARCH_CHARS_MAX {
        let error =
            format!("the `search` parameter must have at most {SEARCH_CHARS_MAX} characters");
        return Err(ApiError::bad_request("OUT_OF_RANGE", error));
    }
    let owners = app.handles.accounts.lock_key_registry().accessible_conversation_owners(client);
    let conversations = app.handles.store.list_conversations(deadline, owners, search).await??;
    Ok(Json(ConversationList { conversations }))
}

/// Returns one of the caller's saved conversations.
#[utoipa::path(
    get,
    path = "/api/v1/conversations/{id}",
    params(ConversationPathParams),
    responses((status = 200, body = SavedConversation), (status = 404, description = "Conversation not found.")),
)]
async fn read_conversation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    path: Result<Path<ConversationPathParams>, PathRejection>,
) -> Result<Json<SavedConversation>, ApiError> {
    let owners = app.handles.accounts.lock_key_registry().accessible_conversation_owners(client);
    Ok(Json(app.handles.store.read_conversation(deadline, owners, conversation_id(path)?).await??))
}

/// Creates or replaces a saved conversation.
///
/// An account can keep 1,000 conversations of up to 8 MiB each and 128 MiB in total.
#[utoipa::path(
    post,
    path = "/api/v1/conversations/{id}",
    params(ConversationPathParams),
    request_body = SavedConversation,
    responses(
        (status = 200, body = ConversationSummary),
        (status = 409, description = "`revision` is out of date (`CONVERSATION_CONFLICT`), the account's quota is used up \
                                      (`CONVERSATIONS_FULL`), or conversation storage is disabled (`CONVERSATIONS_DISABLED`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
async fn save_conversation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    path: Result<Path<ConversationPathParams>, PathRejection>,
    JsonBody(conversation): JsonBody<SavedConversation>,
) -> Result<Json<ConversationSummary>, ApiError> {
    let (id, conversation) = (conversation_id(path)?, Arc::new(conversation));
    let owners = app.handles.accounts.lock_key_registry().accessible_conversation_owners(client);
    Ok(Json(app.handles.store.save_conversation(deadline, owners, id, conversation).await??))
}

/// Deletes a saved conversation, the documents in its folder `.chats/{id}`, and the streams whose ids start with `{id}.`.
///
/// The envelopes of its answers stay in the node's log until the owner erases them.
#[utoipa::path(
    delete,
    path = "/api/v1/conversations/{id}",
    params(ConversationPathParams),
    responses((status = 200, body = ConversationSummary), (status = 404, description = "Conversation not found.")),
)]
async fn delete_conversation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    path: Result<Path<ConversationPathParams>, PathRejection>,
) -> Result<Json<ConversationSummary>, ApiError> {
    let id = conversation_id(path)?;
    let owners = app.handles.accounts.lock_key_registry().accessible_conversation_owners(client);
    // First, so that a failure can be retried. The cache knows conversations only by their tokens.
    let cached = ConversationsToErase::Account(app.handles.accounts.cache_salt(client));
    erase_prompt_cache(&app, deadline, cached).await?;
    for account in owners.iter().cloned() {
        app.resumable_streams().forget_conversation(&account, &id);
        if let Some(cluster) = &app.handles.cluster {
            cluster.delete_streams(deadline, account.clone(), None, Some(id.clone())).await??;
        }
        let attachments = DocumentId::attachment_folder(account, &id);
        app.handles
            .pattern_memory
            .forget_documents(deadline, DocumentSelection::Folder(attachments))
            .await??;
    }
    Ok(Json(app.handles.store.delete_conversation(deadline, owners, id).await??))
}

impl From<ConversationError> for ApiError {
    fn from(error: ConversationError) -> Self {
        let text = error.to_string();
        let (status, code) = match error {
            ConversationError::NotFound => (StatusCode::NOT_FOUND, "CONVERSATION_UNKNOWN"),
            ConversationError::Conflict => (StatusCode::CONFLICT, "CONVERSATION_CONFLICT"),
            ConversationError::TitleTooLong => (StatusCode::BAD_REQUEST, "OUT_OF_RANGE"),
            ConversationError::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "BODY_TOO_LARGE"),
            ConversationError::AccountFull => (StatusCode::CONFLICT, "CONVERSATIONS_FULL"),
            ConversationError::Disabled => (StatusCode::CONFLICT, "CONVERSATIONS_DISABLED"),
            ConversationError::DiskFull(_) => (StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL"),
            ConversationError::Unavailable(_) => {
                let error = "conversations are temporarily unavailable; the node's owner can run `bizra health`";
                return Self::unavailable("STORE_UNAVAILABLE", error).with_log_reason(text);
            }
        };
        Self::new(status, code, text)
    }
}
