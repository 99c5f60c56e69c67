//! Federation endpoints: membership, peers and pattern proposals.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_api::federation::{
    FederationStatus, InviteRequest, InviteResponse, JoinRequest, MachineName, PeerListResponse,
    ProposalPage, ProposalRecord, ProposeRequest, ProposeResponse,
};
use bizra_api::schema::{NodeIdHex, ProposalIdText};
use bizra_domain::federation::{
    PAGE_MAX, PatternProposal, ProposalDraft, ProposalError, ProposalId, ProposalOutcome,
    ProposalPageRequest, RecordedProposal,
};
use bizra_domain::gossip::{FederationError, Peer};
use bizra_domain::rate::ClientIdentity;
use bizra_proof::envelope::format_timestamp;
use bizra_proof::id::NodeId;
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::{Map, Value};
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::{JsonBody, OptionalBody};
use crate::http::error::{ApiError, deserialize_as_api_response, invalid_hex};
use crate::http::pagination::{next_cursor, validate_page_size};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(status), routes!(peers)],
        )
        .allow_guests(),
        // A proposal holds the text of the owner's pattern.
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list_proposals), routes!(find_proposal)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [
                routes!(propose),
                routes!(invite),
                routes!(join),
                routes!(leave),
                routes!(remove_member),
                routes!(reset_reputation),
                routes!(block, unblock),
                routes!(rename),
            ],
        ),
    ]
}

/// Returns the federation status.
///
/// Covers membership and consensus progress. A standalone node opens no socket and reports no peers.
#[utoipa::path(
    get,
    path = "/api/v1/federation/status",
    responses((status = 200, body = FederationStatus)),
)]
pub(super) async fn status(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
) -> Result<Json<FederationStatus>, ApiError> {
    let (view, decisions, identity, pattern_count) = tokio::join!(
        app.handles.gossip.view(deadline),
        app.handles.consensus.decisions(deadline),
        app.handles.identity.active(deadline),
        app.handles.pattern_memory.count(deadline),
    );
    let (view, decisions, identity) = (view?, decisions??, identity?);
    let chain = app.handles.consensus.status(deadline).await??;
    Ok(Json(FederationStatus {
        connected: view.is_connected,
        mode: view.mode,
        node_id: identity.node_id.to_hex(),
        name: view.name,
        peer_id: view.peer_id,
        role: view.role,
        listen_addrs: view.listen_addrs,
        gossip_port: view.port,
        peers: view.peers.len(),
        peer_count: view.peers.len(),
        peer_list: redact_peers_for_anonymous_client(client, view.peers),
        nearby: view.nearby,
        gossip_round: view.round,
        refused_messages: view.rejected_messages,
        consensus_height: if chain.is_federated() { chain.height } else { decisions.height },
        pattern_count: pattern_count?,
        decided_count: decisions.patterns,
        pending_count: chain.pending,
        validators: chain.validators.len().max(1),
        fault_tolerance: chain.fault_tolerance,
        quorum: chain.quorum,
    }))
}

/// Lists the known peers.
#[utoipa::path(get, path = "/api/v1/federation/peers", responses((status = 200, body = PeerListResponse)))]
pub(super) async fn peers(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
) -> Result<Json<PeerListResponse>, ApiError> {
    let view = app.handles.gossip.view(deadline).await?;
    Ok(Json(PeerListResponse { peers: redact_peers_for_anonymous_client(client, view.peers) }))
}

/// Clears each peer's `evidence` (proof that the peer misbehaved) if the client is anonymous, because that proof quotes
/// an answer that was generated for a user.
fn redact_peers_for_anonymous_client(client: ClientIdentity, mut peers: Vec<Peer>) -> Vec<Peer> {
    if client == ClientIdentity::Anonymous {
        peers.iter_mut().for_each(|peer| peer.evidence = None);
    }
    peers
}

/// Creates an invitation with which another node can join this node's federation.
///
/// The first invitation opens the peer-to-peer port and makes this node an admin. Only admins may invite (`NOT_ADMIN`).
#[utoipa::path(
    post,
    path = "/api/v1/federation/invitations",
    request_body = Option<InviteRequest>,
    responses((status = 200, body = InviteResponse)),
)]
pub(super) async fn invite(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    OptionalBody(request): OptionalBody<InviteRequest>,
) -> Result<Json<InviteResponse>, ApiError> {
    let (seconds, uses) = (request.seconds.unwrap_or(900), request.uses.unwrap_or(1));
    let check_range = |name: &str, value: u32, max: u32| {
        let is_in_range = (1..=max).contains(&value);
        let error = || ApiError::bad_request("OUT_OF_RANGE", format!("{name} must be 1 to {max}"));
        if is_in_range { Ok(()) } else { Err(error().with_details(format!("$.{name}"))) }
    };
    check_range("seconds", seconds, INVITATION_SECONDS_MAX)?;
    check_range("uses", uses, INVITATION_USES_MAX)?;
    let invitation = app
        .handles
        .gossip
        .invite(deadline, seconds, uses, request.role.unwrap_or_default())
        .await??;
    let expires_at = format_timestamp(invitation.expires_ms);
    Ok(Json(InviteResponse { invitation: invitation.line, expires_at, uses: invitation.uses }))
}

/// Maximum validity of an invitation: one week.
const INVITATION_SECONDS_MAX: u32 = 604_800;

/// Maximum uses of an invitation: the maximum federation size minus this node.
const INVITATION_USES_MAX: u32 = 15;

/// Joins a federation with an invitation.
#[utoipa::path(
    post,
    path = "/api/v1/federation/join",
    request_body = JoinRequest,
    responses(
        (status = 200, body = PeerListResponse),
        (status = 403, description = "The inviting node rejected the request (`FEDERATION_REFUSED`), or the host or \
                                      origin is not allowed."),
        (status = 409, description = "The node already belongs to a federation."),
        (status = 503, description = "The inviting node is unreachable, or networking is unavailable."),
    ),
)]
pub(super) async fn join(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<JoinRequest>,
) -> Result<Json<PeerListResponse>, ApiError> {
    let peers = app.handles.gossip.join(deadline, request.invitation).await??;
    Ok(Json(PeerListResponse { peers }))
}

/// Leaves the federation.
///
/// Resigns as validator, notifies the peers, deletes them from the peer list, and closes the port.
#[utoipa::path(post, path = "/api/v1/federation/leave", responses((status = 200, body = PeerListResponse)))]
pub(super) async fn leave(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<PeerListResponse>, ApiError> {
    // A federation without a quorum must not prevent leaving; the others can expel this node later.
    let _ = app.handles.consensus.resign(deadline.capped_to_timeout(Duration::from_secs(10))).await;
    app.handles.gossip.leave(deadline).await??;
    Ok(Json(PeerListResponse { peers: Vec::new() }))
}

/// Removes another member.
///
/// Members that it invited are removed too. All remaining members learn of this within seconds and stop communicating
/// with them. Only admins may remove members (`NOT_ADMIN`).
#[utoipa::path(
    delete,
    path = "/api/v1/federation/peers/{id}",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses(
        (status = 200, body = Peer),
        (status = 404, description = "Member not found."),
        (status = 409, description = "The member is a validator and must be expelled first."),
    ),
)]
pub(super) async fn remove_member(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.remove(deadline, node_id_from_path(id)?).await??))
}

/// Resets the reputation of another member.
///
/// Clears the failures that lowered its reputation, so that requests are routed to it again.
#[utoipa::path(
    post,
    path = "/api/v1/federation/peers/{id}/forgive",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses(
        (status = 200, body = Peer),
        (status = 404, description = "Member not found."),
    ),
)]
pub(super) async fn reset_reputation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.forgive(deadline, node_id_from_path(id)?).await??))
}

/// Blocks another member on this node.
///
/// This node then neither sends requests to that member nor serves its requests, in any protocol. Blocking needs no role
/// or quorum, even for a validator.
#[utoipa::path(
    post,
    path = "/api/v1/federation/peers/{id}/block",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses((status = 200, body = Peer), (status = 404, description = "Member not found.")),
)]
pub(super) async fn block(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.block(deadline, node_id_from_path(id)?, true).await??))
}

/// Unblocks another member.
#[utoipa::path(
    delete,
    path = "/api/v1/federation/peers/{id}/block",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses((status = 200, body = Peer), (status = 404, description = "Member not found.")),
)]
pub(super) async fn unblock(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.block(deadline, node_id_from_path(id)?, false).await??))
}

fn node_id_from_path(path: Result<Path<String>, PathRejection>) -> Result<NodeId, ApiError> {
    NodeId::from_hex(&path?).map_err(|error| invalid_hex("id", &error))
}

/// Renames this machine.
///
/// Members see the new name within seconds.
#[utoipa::path(post, path = "/api/v1/federation/name", request_body = MachineName, responses((status = 200, body = MachineName)))]
pub(super) async fn rename(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<MachineName>,
) -> Result<Json<MachineName>, ApiError> {
    app.handles.gossip.rename(deadline, request.name.clone()).await??;
    Ok(Json(request))
}

impl From<FederationError> for ApiError {
    fn from(error: FederationError) -> Self {
        let text = error.to_string();
        match error {
            FederationError::Invitation(_) => {
                Self::bad_request("INVALID_INVITATION", text).with_details("$.invitation")
            }
            FederationError::AlreadyMember => {
                Self::new(StatusCode::CONFLICT, "ALREADY_MEMBER", text)
            }
            FederationError::Validator(_) => Self::new(StatusCode::CONFLICT, "IS_VALIDATOR", text),
            FederationError::UnknownMember(_) => {
                Self::new(StatusCode::NOT_FOUND, "PEER_UNKNOWN", text)
            }
            FederationError::NotAdmin => Self::forbidden("NOT_ADMIN", text),
            FederationError::InvalidName => {
                Self::bad_request("INVALID_NAME", text).with_details("$.name")
            }
            FederationError::JoinRefused(_) => Self::forbidden("FEDERATION_REFUSED", text),
            FederationError::Unavailable(_) => Self::unavailable("FEDERATION_UNAVAILABLE", text),
        }
    }
}

/// Proposes a pattern (a short text with an embedding) for a consensus vote.
///
/// The proposal is signed, checked by the gates of the profile `proposal`, stored and decided. A standalone node is the
/// only validator. The call is idempotent. If the gates reject the proposal, the response is 403 with the outcome and
/// the receipt (`gates`) in addition to the usual error keys, and the proposal is recorded as `rejected`, without its
/// content.
#[utoipa::path(
    post,
    path = "/api/v1/federation/propose",
    request_body = ProposeRequest,
    responses(
        (status = 200, body = ProposeResponse),
        (status = 403, description = "The gates rejected the proposal (`REFUSED_BY_GATES`), its confidence is \
                                      too low (`CONFIDENCE_TOO_LOW`), or the host or origin is not \
                                      allowed."),
        (status = 409, description = "This node is not a validator, or its constitution differs from the federation's."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn propose(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<ProposeRequest>,
) -> Result<Json<ProposeResponse>, ApiError> {
    let ProposeRequest { pattern_id, pattern_embedding, source_node, confidence, content } =
        request;
    let draft = ProposalDraft { pattern_id, pattern_embedding, source_node, confidence, content };
    let proposal = Box::new(PatternProposal::new(draft)?);
    let record = app.handles.consensus.propose(deadline, proposal).await??;
    Ok(Json(proposal_response(&record)?))
}

/// Converts a stored proposal into the response.
///
/// # Errors
/// 403 if the gates rejected the proposal.
pub(super) fn proposal_response(record: &RecordedProposal) -> Result<ProposeResponse, ApiError> {
    let response = ProposeResponse {
        proposal_id: record.id().to_string(),
        status: record.status().to_owned(),
        mode: record.federation_mode(),
        quorum_needed: record.quorum_needed(),
        votes_received: record.votes_received(),
        height: record.commit_height(),
    };
    match &record.outcome {
        ProposalOutcome::Rejected { code, reason } => {
            Err(proposal_rejected_error(record, code, reason, &response))
        }
        _ => Ok(response),
    }
}

fn proposal_rejected_error(
    record: &RecordedProposal,
    code: &str,
    reason: &str,
    response: &ProposeResponse,
) -> ApiError {
    let mut extra = match serde_json::to_value(response) {
        Ok(Value::Object(extra)) => extra,
        _ => Map::new(),
    };
    extra.insert("gates".into(), record.gate_receipt.clone());
    ApiError::forbidden("REFUSED_BY_GATES", reason.to_owned())
        .with_details(code)
        .with_extra_body_fields(extra)
}

impl From<ProposalError> for ApiError {
    fn from(error: ProposalError) -> Self {
        let path = error.field().map_or("$".to_owned(), |field| format!("$.{field}"));
        let (code, text) = (error.code(), error.to_string());
        match error {
            ProposalError::LowConfidence(_) => Self::forbidden(code, text),
            ProposalError::PatternId
            | ProposalError::Dimensions { .. }
            | ProposalError::Embedding { .. }
            | ProposalError::Source(_)
            | ProposalError::Confidence(_)
            | ProposalError::Content { .. }
            | ProposalError::TooLarge { .. }
            | ProposalError::Json(_) => Self::bad_request(code, text),
        }
        .with_details(path)
    }
}

/// Returns a proposal: a pattern that was submitted for a consensus vote.
///
/// The response is the full record, including the certificate, which can be verified offline.
#[utoipa::path(
    get,
    path = "/api/v1/federation/proposals/{id}",
    params(("id" = ProposalIdText, Path, description = "Id of the proposal.")),
    responses(
        (status = 200, body = ProposalRecord),
        (status = 404, description = "Proposal not found on this node."),
    ),
)]
pub(super) async fn find_proposal(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<ProposalRecord>, ApiError> {
    let Path(id) = id?;
    let id = parse_proposal_id("id", &id)?;
    let record = app.handles.consensus.find(deadline, id).await??;
    let record = record.ok_or_else(|| {
        let error = format!("proposal not found: {id}");
        ApiError::new(StatusCode::NOT_FOUND, "PROPOSAL_UNKNOWN", error)
    })?;
    Ok(Json(deserialize_as_api_response(record.to_json())?))
}

/// Query parameters for listing proposals.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ProposalsQuery {
    /// Maximum number of entries. Default: 50.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// Pagination cursor: the last id of the previous page.
    #[param(value_type = ProposalIdText, required = false)]
    after: Option<String>,
}

/// Lists the patterns that were proposed for a consensus vote.
///
/// Newest first, without embeddings or content. Pass `next` as `after` to get the next page; it is null on the last
/// page.
#[utoipa::path(
    get,
    path = "/api/v1/federation/proposals",
    params(ProposalsQuery),
    responses((status = 200, body = ProposalPage)),
)]
pub(super) async fn list_proposals(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<ProposalsQuery>, QueryRejection>,
) -> Result<Json<ProposalPage>, ApiError> {
    let Query(ProposalsQuery { limit, after }) = query?;
    let limit = validate_page_size(limit, PAGE_MAX)?;
    let after = after.map(|after| parse_proposal_id("after", &after)).transpose()?;
    let page = ProposalPageRequest { limit, after };
    let records = app.handles.consensus.list(deadline, page).await??;
    let next = next_cursor(&records, limit, |last| last.id().to_string());
    let proposals =
        deserialize_as_api_response(records.iter().map(RecordedProposal::summary_json).collect())?;
    Ok(Json(ProposalPage { proposals, next }))
}

fn parse_proposal_id(field_path: &str, text: &str) -> Result<ProposalId, ApiError> {
    ProposalId::from_text(text).ok_or_else(|| {
        invalid_hex(field_path, &"a proposal id must be prop_ followed by 64 lower-case hex digits")
    })
}
