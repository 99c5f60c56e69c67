//! Endpoints for private documents, and the step that adds them to a chat as sources.

use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::response::{IntoResponse, Response};
use bizra_api::memory::{
    AddDocumentRequest, ChangeShareRequest, DeleteDocumentResponse, DocumentListResponse,
    DocumentProgressEvent, DocumentResponse, ExtractTextRequest, ExtractTextResponse,
    MemoryPassage, MemorySearchRequest, MemorySearchResponse, ShareAction, ShareResponse,
};
use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::estimate::estimate_text_tokens;
use bizra_domain::inference::route::find_model;
use bizra_domain::ledger::{
    ApiKeyDenial, ApiKeyManagementError, OWNER_ACCOUNT, account_from_client_storage_id,
};
use bizra_domain::pattern::document::{DocumentId, DocumentSelection, MemoryAccessScope};
use bizra_domain::pattern::sources::{
    RetrievalOptions, RetrievalQuery, RetrievedPromptContext, SOURCES_PER_TURN,
    insert_retrieved_passages,
};
use bizra_domain::pattern::{CONTENT_BYTES_MAX, PatternError, RECALL_MAX};
use bizra_domain::rate::ClientIdentity;
use bizra_extract::{ExtractedText, Format};
use bizra_os::clock;
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use hyper::http::request::Parts;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use utoipa_axum::routes;

use crate::adapters::extract::FileError;
use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::{JsonBody, read_json_body_with_limit};
use crate::http::documents::{EXTRACT_TIMEOUT, decode_base64_file};
use crate::http::error::{ApiError, bad_request_at_json_path};
use crate::http::generation::sse_event;
use crate::http::openapi::events;
use crate::http::request_id::RequestId;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::http::stream::X_ACCEL_BUFFERING;
use crate::messages::addr::Deadline;
use crate::messages::ledger::UsageLedgerError;
use crate::messages::pattern_memory::{DocumentProgress, ShareChange};

/// URL path of the document upload endpoint. It has the same raised body size limit as the chat endpoints.
pub(super) const DOCUMENTS_PATH: &str = "/api/v1/memory/documents";

/// URL path of the endpoint that extracts text, with the same limit.
pub(super) const EXTRACT_PATH: &str = "/api/v1/memory/extract";

const _: () =
    assert!(bizra_extract::TEXT_BYTES_MAX == bizra_domain::pattern::document::TEXT_BYTES_MAX);

/// Maximum number of documents that a chat request names.
const NAMED_DOCUMENTS_MAX: usize = 64;

/// Interval between the progress events of an upload, which also keep its connection open.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn routes() -> Vec<RouteGroup> {
    let (class, rate) = (AccessClass::Act, RateLimitClass::Act);
    vec![
        route_group(
            class,
            rate,
            RouteTimeoutKind::Generate,
            [routes!(list_documents, add_document)],
        )
        .allow_api_keys(),
        route_group(
            class,
            rate,
            RouteTimeoutKind::Act,
            [routes!(delete_document), routes!(search_memory), routes!(change_share)],
        )
        .allow_api_keys(),
        route_group(class, rate, RouteTimeoutKind::Generate, [routes!(extract_text)])
            .allow_api_keys()
            .allow_guests(),
    ]
}

/// Extractor for the account whose documents the caller reads and writes.
#[derive(Debug)]
struct CallerMemoryScope(MemoryAccessScope);

impl FromRequestParts<AppState> for CallerMemoryScope {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let Ok(IdentifiedClient(client)) = IdentifiedClient::from_request_parts(parts, app).await;
        memory_scope(app, client).map(Self)
    }
}

fn memory_scope(app: &AppState, client: ClientIdentity) -> Result<MemoryAccessScope, ApiError> {
    Ok(app
        .handles
        .accounts
        .lock_key_registry()
        .memory_access_scope(client)
        .ok_or(ApiKeyDenial::UnknownKey)?)
}

/// Checks the rate limit and budget of the client's API key before a document upload or search, and returns the account
/// that owns the client's documents.
fn authorize_memory_request(
    app: &AppState,
    client: ClientIdentity,
    counts_toward_rate_limit: bool,
) -> Result<MemoryAccessScope, ApiError> {
    app.handles.accounts.lock_key_registry().check_limits_for_zero_token_request(
        client,
        counts_toward_rate_limit,
        clock::now_ms(),
    )?;
    memory_scope(app, client)
}

/// Lists the caller's documents.
#[utoipa::path(get, path = DOCUMENTS_PATH, responses((status = 200, body = DocumentListResponse)))]
async fn list_documents(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    CallerMemoryScope(account): CallerMemoryScope,
) -> Result<Json<DocumentListResponse>, ApiError> {
    let deadline = deadline.capped_to_timeout(app.limits.get().request_timeout);
    let name = account_from_client_storage_id(&account.id).to_owned();
    let listing = app.handles.pattern_memory.list_documents(deadline, account.id).await??;
    Ok(Json(DocumentListResponse {
        account: name,
        documents: listing.documents.into_iter().map(Into::into).collect(),
        chunks_max: listing.chunks_max,
        embedding_model: listing.embedding_model,
        rerank_model: listing.rerank_model,
        reindexing: listing
            .reindexing
            .map(|it| DocumentProgressEvent { embedded: it.embedded, chunks: it.chunks }),
        shares: listing
            .shares
            .into_iter()
            .map(|(share, documents)| ShareResponse { documents, ..share.into() })
            .collect(),
    }))
}

/// Adds a document that only the caller can read: PDF, DOCX, HTML, CSV, Markdown or other text.
///
/// The text is split into chunks and embedded by a model on this machine, if one is installed. A document of the same name is replaced
/// atomically. Nothing is stored if the client disconnects while the text is being embedded.
///
/// With `"stream": true` the response is a stream of server-sent events: `progress`, then `done` with the document or
/// `error` with the error body.
#[utoipa::path(
    post,
    path = DOCUMENTS_PATH,
    request_body = AddDocumentRequest,
    responses(
        (status = 200, content(
            (DocumentResponse = "application/json"),
            ("text/event-stream", extensions(("x-itemSchema" = json!(events::document_event_schema())))),
        )),
        (status = 409, description = "The account's quota is used up (`DOCUMENTS_FULL`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
async fn add_document(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: RequestId,
    request: Request,
) -> Result<Response, ApiError> {
    let AddDocumentRequest { name, text, data, stream } =
        read_json_body_with_limit(request, app.limits.get().prompt_bytes_max, &app.limits.get())
            .await?;
    let document = DocumentId::new(&authorize_memory_request(&app, client, true)?, &name)?;
    let (sender, progress) = watch::channel(DocumentProgress::default());
    let readiness = app.readiness.clone();
    let upload = Box::pin(async move {
        let store = async {
            let ExtractedText { text, warnings, .. } = match (text, data) {
                (Some(text), None) => ExtractedText { text, ..ExtractedText::default() },
                (None, Some(data)) => read_file(&app, client, &name, data).await?,
                _ => {
                    let error = "a document needs exactly one of the fields `text` (plain text) and `data` (a base64 file)";
                    return Err(bad_request_at_json_path("INVALID_DOCUMENT", "data", error));
                }
            };
            let summary = app
                .handles
                .pattern_memory
                .add_document(deadline, document, text.into(), sender)
                .await??;
            Ok::<_, ApiError>(DocumentResponse { warnings, ..summary.into() })
        };
        // Otherwise the document could be written after its account has been removed.
        app.handles.accounts.run_until_revoked(client, store).await
    });
    if stream != Some(true) {
        return Ok(Json(upload.await?).into_response());
    }
    let mut ticks = interval(PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The body owns the work, so a disconnect cancels it.
    let events = futures_util::stream::unfold(
        Some((upload, ticks, progress, readiness, id)),
        async |state| {
            let (mut upload, mut ticks, progress, readiness, id) = state?;
            let outcome = tokio::select! {
                outcome = &mut upload => Some(outcome),
                () = readiness.wait_for_abort() => Some(Err(ApiError::shutting_down())),
                _ = ticks.tick() => None,
            };
            let DocumentProgress { embedded, chunks } = *progress.borrow();
            let (event, state) = match outcome {
                Some(Ok(document)) => (sse_event(Some("done"), &document), None),
                Some(Err(error)) => {
                    if let Some(reason) = error.log_only_reason() {
                        tracing::error!(request_id = %id, error = reason, "failed to add a document");
                    }
                    (sse_event(Some("error"), &error.to_json(id.as_str())), None)
                }
                None => (
                    sse_event(Some("progress"), &DocumentProgressEvent { embedded, chunks }),
                    Some((upload, ticks, progress, readiness, id)),
                ),
            };
            Some((Ok::<_, Infallible>(event), state))
        },
    );
    let headers = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-cache"),
        (X_ACCEL_BUFFERING, "no"),
    ];
    Ok((headers, Body::from_stream(events)).into_response())
}

/// Returns the whole text of the file `name`, which is given in base64.
async fn read_file(
    app: &AppState,
    client: ClientIdentity,
    name: &str,
    data: String,
) -> Result<ExtractedText, ApiError> {
    let read = async {
        let file = decode_base64_file(&data)?;
        let deadline = Deadline::after(EXTRACT_TIMEOUT).instant();
        match app
            .file_reader()
            .extract_text(Format::detect(name, &file), &file, client, deadline)
            .await?
        {
            text if text.is_truncated => {
                Err(FileError::Request("the file has more than 4 MiB of text; split it"))
            }
            text => Ok(text),
        }
    };
    read.await.map_err(|error| match error {
        FileError::Unavailable(reason) => ApiError::unavailable("READER_UNAVAILABLE", reason),
        error => bad_request_at_json_path("INVALID_DOCUMENT", "data", error.to_string()),
    })
}

/// Returns the text of a file, and stores nothing.
///
/// The web UI uses it for the files that are attached to a chat.
#[utoipa::path(
    post,
    path = EXTRACT_PATH,
    request_body = ExtractTextRequest,
    responses((status = 200, body = ExtractTextResponse)),
)]
async fn extract_text(
    State(app): State<AppState>,
    IdentifiedClient(client): IdentifiedClient,
    request: Request,
) -> Result<Json<ExtractTextResponse>, ApiError> {
    let limits = app.limits.get();
    let ExtractTextRequest { name, data } =
        read_json_body_with_limit(request, limits.prompt_bytes_max, &limits).await?;
    app.handles.accounts.lock_key_registry().check_limits_for_zero_token_request(
        client,
        true,
        clock::now_ms(),
    )?;
    let ExtractedText { text, warnings, .. } = read_file(&app, client, &name, data).await?;
    Ok(Json(ExtractTextResponse { tokens: estimate_text_tokens(&text), text, warnings }))
}

/// Shares a folder of documents with another account, accepts such a share, or ends it.
///
/// Once the other account accepts, its searches and chats cover the folder. It cannot change or delete anything there. The
/// caller must be the node's owner, or have a key that has no limits of its own.
#[utoipa::path(
    post,
    path = "/api/v1/memory/shares",
    request_body = ChangeShareRequest,
    responses(
        (status = 200, body = ShareResponse),
        (status = 404, description = "The account (`KEY_UNKNOWN`), the folder (`DOCUMENT_UNKNOWN`) or the share (`SHARE_UNKNOWN`) was not found."),
        (status = 409, description = "The account gives 256 shares already (`SHARES_FULL`)."),
    ),
)]
async fn change_share(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    JsonBody(ChangeShareRequest { action, folder, account }): JsonBody<ChangeShareRequest>,
) -> Result<Json<ShareResponse>, ApiError> {
    let own = memory_scope(&app, client)?.id;
    // A share would outlive the expiry and the limits of such a key.
    if app
        .handles
        .accounts
        .lock_key_registry()
        .key_for_client(client)
        .is_some_and(|(_, key)| !key.may_manage_account())
    {
        return Err(UsageLedgerError::Key(ApiKeyManagementError::Forbidden).into());
    }
    let other = match account.as_str() {
        OWNER_ACCOUNT => Some(account.clone()),
        name => app
            .handles
            .accounts
            .find(name)
            .await?
            .filter(|it| it.limits.member.is_none())
            .map(|it| it.storage_id()),
    };
    let other = other.filter(|it| *it != own).ok_or_else(|| {
        let error = format!("no other account is named {account:?}");
        ApiError::new(StatusCode::NOT_FOUND, "KEY_UNKNOWN", error)
    })?;
    let (owner, reader, change) = match action {
        ShareAction::Share => (own, other, ShareChange::Offer),
        ShareAction::Unshare => (own, other, ShareChange::End),
        ShareAction::Accept => (other, own, ShareChange::Accept),
        ShareAction::Decline => (other, own, ShareChange::End),
    };
    let folder = DocumentId { account: owner, name: folder.trim_end_matches('/').to_owned() };
    Ok(Json(
        app.handles.pattern_memory.change_share(deadline, folder, reader, change).await??.into(),
    ))
}

/// Deletes one of the caller's documents.
#[utoipa::path(
    delete,
    path = "/api/v1/memory/documents/{name}",
    params(("name" = String, Path, description = "Name of the document, percent-encoded.", example = "house.md")),
    responses((status = 200, body = DeleteDocumentResponse), (status = 404, description = "Document not found.")),
)]
async fn delete_document(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    CallerMemoryScope(account): CallerMemoryScope,
    name: Result<Path<String>, PathRejection>,
) -> Result<Json<DeleteDocumentResponse>, ApiError> {
    let Path(name) = name?;
    let document = DocumentSelection::One(DocumentId { account: account.id, name: name.clone() });
    match app.handles.pattern_memory.forget_documents(deadline, document).await?? {
        0 => {
            let error =
                "you have no document of this name; to list them, run: bizra documents list";
            Err(ApiError::new(StatusCode::NOT_FOUND, "DOCUMENT_UNKNOWN", error))
        }
        chunks => Ok(Json(DeleteDocumentResponse { name, chunks })),
    }
}

/// Returns the passages that retrieval-augmented chat would use for a query, without generating an answer.
///
/// Covers the caller's documents, the shares that it has accepted and, unless the caller has an API key, the other texts (patterns) stored on the node.
#[utoipa::path(
    post,
    path = "/api/v1/memory/search",
    request_body = MemorySearchRequest,
    responses((status = 200, body = MemorySearchResponse)),
)]
async fn search_memory(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    JsonBody(MemorySearchRequest { query, limit }): JsonBody<MemorySearchRequest>,
) -> Result<Json<MemorySearchResponse>, ApiError> {
    if !(1..=CONTENT_BYTES_MAX).contains(&query.len()) {
        let error = format!("query has {} bytes; expected 1 to {CONTENT_BYTES_MAX}", query.len());
        return Err(bad_request_at_json_path("OUT_OF_RANGE", "query", error));
    }
    let limit = Some(limit.unwrap_or(SOURCES_PER_TURN)).filter(|it| (1..=RECALL_MAX).contains(it));
    let limit = limit.ok_or(PatternError::InvalidLimit)?;
    let account = authorize_memory_request(&app, client, true)?;
    let result =
        app.handles.pattern_memory.search_sources(deadline, account, query, limit).await??;
    let sources = result.sources.into_iter().map(|it| MemoryPassage::new(it, None)).collect();
    Ok(Json(MemorySearchResponse { sources, rerank_model: result.rerank_model }))
}

/// Retrieves passages from the documents of `options` and, if `searches_all`, from all that the client may read, and inserts them into the chat
/// messages.
///
/// Runs before routing, so that gates, redaction, token budgets and backend restrictions apply to the passages too.
pub(super) async fn add_retrieved_passages_to_chat(
    app: &AppState,
    deadline: Deadline,
    client: ClientIdentity,
    request: &mut InferenceRequest,
    searches_all: bool,
    options: RetrievalOptions,
) -> Result<RetrievedPromptContext, ApiError> {
    if options.documents.len() > NAMED_DOCUMENTS_MAX {
        let error = format!("a request can name {NAMED_DOCUMENTS_MAX} documents");
        return Err(bad_request_at_json_path("OUT_OF_RANGE", "bizra.documents", error));
    }
    let (account, deadline) = (
        authorize_memory_request(app, client, false)?,
        deadline.capped_to_timeout(app.limits.get().act_timeout),
    );
    let models = app.allowed_models(client, deadline).await?;
    let model = match &request.model {
        Some(name) => find_model(&models, name),
        None => models.iter().filter(|it| !it.is_encoder()).min_by_key(|it| it.is_demo),
    };
    let Some(query) = RetrievalQuery::new(
        request,
        &account,
        options,
        searches_all,
        model.and_then(|it| it.context_length),
    ) else {
        return Ok(RetrievedPromptContext::default());
    };
    let context =
        app.handles.pattern_memory.choose_sources(deadline, account, Box::new(query)).await??;
    insert_retrieved_passages(request, &context.sources);
    Ok(context)
}
