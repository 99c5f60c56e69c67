//! The federation: who is known, what is proposed, and what was decided.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_domain::federation::{
    CONTENT_BYTES_MAX, PAGE_MAX, PATTERN_ID_CHARS_MAX, Proposal, ProposalDraft, ProposalError,
    ProposalId, ProposalOutcome, ProposalRange, RecordedProposal, elevation_min,
};
use bizra_domain::gossip::roster::MemberRole;
use bizra_domain::gossip::{FederationError, GossipMode, NearbyNode, Peer};
use bizra_domain::rate::ClientAddr;
use bizra_proof::envelope::timestamp_text;
use bizra_proof::id::NodeId;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::http::app::{App, RequestClient, RequestDeadline};
use crate::http::body::{Body, OptionalBody};
use crate::http::error::{ApiError, invalid_hex};
use crate::http::openapi::forms::{EmbeddingNumber, NodeIdHex, ProposalIdText, ProposalStatusName};
use crate::http::openapi::proposals::{ProposalPage, ProposalRecord};
use crate::http::page::{next_after, page_limit};
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(
            Class::Read,
            RateLimit::Read,
            TimeLimit::Request,
            [routes!(status), routes!(peers), routes!(list), routes!(find)],
        ),
        group(
            Class::Privileged,
            RateLimit::Privileged,
            TimeLimit::Request,
            [
                routes!(propose),
                routes!(invite),
                routes!(join),
                routes!(leave),
                routes!(remove),
                routes!(forgive),
                routes!(block, unblock),
                routes!(rename),
            ],
        ),
    ]
}

/// How the node takes part, and how far the decisions are.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = FederationStatus)]
pub(super) struct FederationStatus {
    /// Whether a socket to others is bound and listens.
    connected: bool,
    /// How the node takes part.
    mode: GossipMode,
    /// Id of the active identity.
    #[schema(value_type = NodeIdHex)]
    node_id: String,
    /// The node's name in the network; null without one.
    #[schema(required)]
    peer_id: Option<String>,
    /// Its rights among the members; null while it is alone.
    #[schema(required)]
    role: Option<MemberRole>,
    /// Where it listens to others.
    listen_addrs: Vec<String>,
    /// The port for others, as configured; open only if `connected`.
    gossip_port: u16,
    /// Other nodes that are known. Both names are read by clients.
    peers: usize,
    /// Other nodes that are known.
    peer_count: usize,
    /// Who they are.
    peer_list: Vec<Peer>,
    /// Who announces itself in the local network, members or not.
    nearby: Vec<NearbyNode>,
    /// Rounds of gossip since the node started.
    gossip_round: u64,
    /// Messages of other nodes that were refused since the node started.
    refused_messages: u64,
    /// The number of the last decision; 0 before the first.
    consensus_height: u64,
    /// Patterns that the node holds.
    pattern_count: u64,
    /// Patterns that a decision speaks for that is kept.
    decided_count: u64,
    /// Proposals that wait for a decision.
    pending_count: usize,
    /// How many vote.
    validators: usize,
    /// How many of them may lie.
    fault_tolerance: usize,
    /// How many votes decide.
    quorum: usize,
}

/// Tells how the node takes part.
///
/// In the federation, and how far its decisions are. A node that is alone opens no socket, knows
/// nobody, and says so.
#[utoipa::path(
    get,
    path = "/api/v1/federation/status",
    responses((status = 200, body = FederationStatus)),
)]
pub(super) async fn status(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    RequestClient(client): RequestClient,
) -> Result<Json<FederationStatus>, ApiError> {
    let (view, decisions, active, patterns) = tokio::join!(
        app.handles.gossip.view(deadline),
        app.handles.consensus.decisions(deadline),
        app.handles.identity.active(deadline),
        app.handles.pattern_memory.count(deadline),
    );
    let (view, decisions, active) = (view?, decisions??, active?);
    let chain = app.handles.consensus.status(deadline).await??;
    Ok(Json(FederationStatus {
        connected: view.is_connected,
        mode: view.mode,
        node_id: active.node_id.to_hex(),
        peer_id: view.peer_id,
        role: view.role,
        listen_addrs: view.listen_addrs,
        gossip_port: view.port,
        peers: view.peers.len(),
        peer_count: view.peers.len(),
        peer_list: visible_to(client, view.peers),
        nearby: view.nearby,
        gossip_round: view.round,
        refused_messages: view.refused,
        consensus_height: if chain.is_federated() { chain.height } else { decisions.height },
        pattern_count: patterns?,
        decided_count: decisions.patterns,
        pending_count: chain.pending,
        validators: chain.validators.len().max(1),
        fault_tolerance: chain.fault_tolerance,
        quorum: chain.quorum,
    }))
}

/// Other nodes.
#[derive(Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "peers": [] })))]
pub(super) struct Peers {
    /// Those that are known.
    peers: Vec<Peer>,
}

/// Lists the other nodes that are known.
#[utoipa::path(get, path = "/api/v1/federation/peers", responses((status = 200, body = Peers)))]
pub(super) async fn peers(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    RequestClient(client): RequestClient,
) -> Result<Json<Peers>, ApiError> {
    let view = app.handles.gossip.view(deadline).await?;
    Ok(Json(Peers { peers: visible_to(client, view.peers) }))
}

/// Evidence is some user's answer, so it takes the token.
fn visible_to(client: ClientAddr, mut peers: Vec<Peer>) -> Vec<Peer> {
    if client == ClientAddr::Anonymous {
        peers.iter_mut().for_each(|peer| peer.evidence = None);
    }
    peers
}

/// Whom an invitation admits.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[schema(examples(json!({ "seconds": 900, "uses": 1 })))]
pub(super) struct InviteRequest {
    /// How long it admits; 15 minutes unless told otherwise, at most a week.
    #[schema(minimum = 1, maximum = 604_800, default = 900)]
    seconds: Option<u32>,
    /// How many nodes it admits; one unless told otherwise.
    #[schema(minimum = 1, maximum = 15, default = 1)]
    uses: Option<u32>,
    /// Their rights; `member` unless told otherwise.
    role: Option<MemberRole>,
}

/// An invitation.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct InvitationMade {
    /// One line for `bizra join` on the other machine. Whoever has it can join.
    invitation: String,
    /// Until when it admits.
    expires_at: Option<String>,
    /// How many nodes it admits.
    uses: u32,
}

/// Makes an invitation.
///
/// The first one opens the port for other nodes, and makes this node an admin. Only admins invite (`NOT_ADMIN`).
#[utoipa::path(
    post,
    path = "/api/v1/federation/invitations",
    request_body = Option<InviteRequest>,
    responses((status = 200, body = InvitationMade)),
)]
pub(super) async fn invite(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    OptionalBody(request): OptionalBody<InviteRequest>,
) -> Result<Json<InvitationMade>, ApiError> {
    let (seconds, uses) = (request.seconds.unwrap_or(900), request.uses.unwrap_or(1));
    let range = |name: &str, value: u32, max: u32| {
        let is_in = (1..=max).contains(&value);
        let error = || ApiError::invalid("OUT_OF_RANGE", format!("{name} is 1 to {max}"));
        if is_in { Ok(()) } else { Err(error().with_details(format!("$.{name}"))) }
    };
    range("seconds", seconds, INVITATION_SECONDS_MAX)?;
    range("uses", uses, INVITATION_USES_MAX)?;
    let made = app
        .handles
        .gossip
        .invite(deadline, seconds, uses, request.role.unwrap_or_default())
        .await??;
    let expires_at = timestamp_text(made.expires_ms);
    Ok(Json(InvitationMade { invitation: made.line, expires_at, uses: made.uses }))
}

/// The longest life of an invitation: a week.
const INVITATION_SECONDS_MAX: u32 = 604_800;

/// As many as a federation has other members.
const INVITATION_USES_MAX: u32 = 15;

/// Which federation to join.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "invitation": "bizra1_eyJwIjoi" })))]
pub(super) struct JoinRequest {
    /// What the other machine printed.
    #[schema(max_length = 8192)]
    invitation: String,
}

/// Joins the federation of whoever made an invitation.
#[utoipa::path(
    post,
    path = "/api/v1/federation/join",
    request_body = JoinRequest,
    responses(
        (status = 200, body = Peers),
        (status = 403, description = "The other node refuses (`FEDERATION_REFUSED`), or the host or \
                                      origin is not allowed."),
        (status = 409, description = "The node belongs to a federation already."),
        (status = 503, description = "The other node cannot be reached, or the network does not work."),
    ),
)]
pub(super) async fn join(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<JoinRequest>,
) -> Result<Json<Peers>, ApiError> {
    let peers = app.handles.gossip.join(deadline, request.invitation).await??;
    Ok(Json(Peers { peers }))
}

/// Leaves the federation.
///
/// Gives up its vote, tells the others, forgets them, and closes the port.
#[utoipa::path(post, path = "/api/v1/federation/leave", responses((status = 200, body = Peers)))]
pub(super) async fn leave(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<Peers>, ApiError> {
    // Nobody is held by a federation that cannot decide; the others can expel it later.
    let _ = app.handles.consensus.resign(deadline.at_most(Duration::from_secs(10))).await;
    app.handles.gossip.leave(deadline).await??;
    Ok(Json(Peers { peers: Vec::new() }))
}

/// Removes another member.
///
/// Those it invited are removed with it. Every other one learns it within seconds, and none speaks with them any more.
/// Only admins remove (`NOT_ADMIN`).
#[utoipa::path(
    delete,
    path = "/api/v1/federation/peers/{id}",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses(
        (status = 200, body = Peer),
        (status = 404, description = "There is no such member."),
        (status = 409, description = "It is a validator, and has to be expelled first."),
    ),
)]
pub(super) async fn remove(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.remove(deadline, node_id(id)?).await??))
}

/// Forgives another member.
///
/// Forgets what lowered the trust in it, so that it is asked again.
#[utoipa::path(
    post,
    path = "/api/v1/federation/peers/{id}/forgive",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses(
        (status = 200, body = Peer),
        (status = 404, description = "There is no such member."),
    ),
)]
pub(super) async fn forgive(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.forgive(deadline, node_id(id)?).await??))
}

/// Blocks another member on this node.
///
/// This node neither asks nor answers it, in any protocol. That needs no role and no quorum, also for a validator.
#[utoipa::path(
    post,
    path = "/api/v1/federation/peers/{id}/block",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses((status = 200, body = Peer), (status = 404, description = "There is no such member.")),
)]
pub(super) async fn block(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.block(deadline, node_id(id)?, true).await??))
}

/// Unblocks another member.
#[utoipa::path(
    delete,
    path = "/api/v1/federation/peers/{id}/block",
    params(("id" = NodeIdHex, Path, description = "Id of the node.")),
    responses((status = 200, body = Peer), (status = 404, description = "There is no such member.")),
)]
pub(super) async fn unblock(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Peer>, ApiError> {
    Ok(Json(app.handles.gossip.block(deadline, node_id(id)?, false).await??))
}

fn node_id(path: Result<Path<String>, PathRejection>) -> Result<NodeId, ApiError> {
    NodeId::from_hex(&path?).map_err(|error| invalid_hex("id", &error))
}

/// The name of this machine.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(examples(json!({ "name": "office-gpu" })))]
pub(super) struct MachineName {
    /// Shown to members in place of the host name.
    #[schema(min_length = 1, max_length = 64)]
    name: String,
}

/// Renames this machine.
///
/// Members see the new name within seconds.
#[utoipa::path(post, path = "/api/v1/federation/name", request_body = MachineName, responses((status = 200, body = MachineName)))]
pub(super) async fn rename(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<MachineName>,
) -> Result<Json<MachineName>, ApiError> {
    app.handles.gossip.rename(deadline, request.name.clone()).await??;
    Ok(Json(request))
}

impl From<FederationError> for ApiError {
    fn from(error: FederationError) -> Self {
        let text = error.to_string();
        match error {
            FederationError::Invitation(_) => {
                Self::invalid("INVALID_INVITATION", text).with_details("$.invitation")
            }
            FederationError::Member => Self::new(StatusCode::CONFLICT, "ALREADY_MEMBER", text),
            FederationError::Validator(_) => Self::new(StatusCode::CONFLICT, "IS_VALIDATOR", text),
            FederationError::Unknown(_) => Self::new(StatusCode::NOT_FOUND, "PEER_UNKNOWN", text),
            FederationError::NotAdmin => Self::forbidden("NOT_ADMIN", text),
            FederationError::Name => Self::invalid("INVALID_NAME", text).with_details("$.name"),
            FederationError::Refused(_) => Self::forbidden("FEDERATION_REFUSED", text),
            FederationError::Unavailable(_) => Self::unavailable("FEDERATION_UNAVAILABLE", text),
        }
    }
}

/// A pattern to put to the vote.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({
    "pattern_id": "pat_1",
    "pattern_embedding": [0.25, -1.0],
    "source_node": "2152f8d19b791d24453242e15f2eab6c",
    "confidence": 0.97,
    "content": "Ask before you act.",
})))]
pub(super) struct ProposeRequest {
    /// Its name.
    #[schema(
        min_length = 1,
        pattern = "^[A-Za-z0-9._:-]+$",
        extensions(("maxLength" = json!(PATTERN_ID_CHARS_MAX)))
    )]
    pattern_id: String,
    /// Where it lies among other patterns.
    #[schema(value_type = Vec<EmbeddingNumber>, min_items = 1)]
    pattern_embedding: Vec<f64>,
    /// The node that saw it.
    #[schema(value_type = NodeIdHex)]
    source_node: String,
    /// How sure that node is. Less is refused with 403 (`CONFIDENCE_TOO_LOW`).
    #[schema(maximum = 1, extensions(("minimum" = json!(elevation_min()))))]
    confidence: f64,
    /// What it says; as many bytes of UTF-8 as characters are allowed here.
    #[schema(extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    content: Option<String>,
}

/// What became of a proposal.
#[derive(Debug, Serialize, ToSchema)]
#[schema(examples(json!({
    "proposal_id": "prop_79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "status": "committed",
    "mode": "solo",
    "quorum_needed": 1,
    "votes_received": 1,
    "height": 1,
})))]
pub(super) struct Proposed {
    /// Its id: the digest of what it says.
    #[schema(value_type = ProposalIdText)]
    proposal_id: String,
    /// What became of it.
    #[schema(value_type = ProposalStatusName)]
    status: &'static str,
    /// How it was decided.
    mode: GossipMode,
    /// Votes that it needs.
    quorum_needed: usize,
    /// Votes that it has.
    votes_received: usize,
    /// Its number among the decisions; null if it was not committed.
    #[schema(required)]
    height: Option<u64>,
}

/// Puts a pattern to the vote.
///
/// It is signed, judged by the gates of profile `proposal`, kept, and decided; a node that is alone is
/// the only validator. The same proposal again is the same one, with the same answer. What the gates
/// refuse is a refusal by the constitution: 403 with what became of it and the receipt (`gates`) beside
/// the usual keys, and on record as `rejected`, without its content.
#[utoipa::path(
    post,
    path = "/api/v1/federation/propose",
    request_body = ProposeRequest,
    responses(
        (status = 200, body = Proposed),
        (status = 403, description = "The gates refused it (`REFUSED_BY_GATES`), it is not sure \
                                      enough (`CONFIDENCE_TOO_LOW`), or the host or origin is not \
                                      allowed."),
        (status = 409, description = "This node has no vote, or not the constitution of its federation."),
        (status = 507, description = "There is too little room on the disk (`DISK_FULL`)."),
    ),
)]
pub(super) async fn propose(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<ProposeRequest>,
) -> Result<Json<Proposed>, ApiError> {
    let ProposeRequest { pattern_id, pattern_embedding, source_node, confidence, content } =
        request;
    let draft = ProposalDraft { pattern_id, pattern_embedding, source_node, confidence, content };
    let proposal = Box::new(Proposal::new(draft)?);
    let record = app.handles.consensus.propose(deadline, proposal).await??;
    Ok(Json(proposed(&record)?))
}

/// What became of a proposal.
///
/// # Errors
/// 403 if the gates refused it.
pub(super) fn proposed(record: &RecordedProposal) -> Result<Proposed, ApiError> {
    let proposed = Proposed {
        proposal_id: record.id().to_string(),
        status: record.status(),
        mode: record.mode(),
        quorum_needed: record.quorum_needed(),
        votes_received: record.votes_received(),
        height: record.height(),
    };
    match &record.outcome {
        ProposalOutcome::Rejected { code, reason } => Err(refused(record, code, reason, &proposed)),
        _ => Ok(proposed),
    }
}

fn refused(record: &RecordedProposal, code: &str, reason: &str, proposed: &Proposed) -> ApiError {
    let mut extra = match serde_json::to_value(proposed) {
        Ok(Value::Object(extra)) => extra,
        _ => Map::new(),
    };
    extra.insert("gates".into(), record.gates.clone());
    ApiError::forbidden("REFUSED_BY_GATES", reason.to_owned()).with_details(code).extra(extra)
}

impl From<ProposalError> for ApiError {
    fn from(error: ProposalError) -> Self {
        let path = error.field().map_or("$".to_owned(), |field| format!("$.{field}"));
        let (code, text) = (error.code(), error.to_string());
        match error {
            ProposalError::Unsure(_) => Self::forbidden(code, text),
            ProposalError::PatternId
            | ProposalError::Dimensions { .. }
            | ProposalError::Embedding { .. }
            | ProposalError::Source(_)
            | ProposalError::Confidence(_)
            | ProposalError::Content { .. }
            | ProposalError::TooLarge { .. }
            | ProposalError::Json(_) => Self::invalid(code, text),
        }
        .with_details(path)
    }
}

/// Follows a proposal.
///
/// The whole record, down to the certificate, which anybody can check without a node.
#[utoipa::path(
    get,
    path = "/api/v1/federation/proposals/{id}",
    params(("id" = ProposalIdText, Path, description = "Id of the proposal.")),
    responses(
        (status = 200, body = ProposalRecord),
        (status = 404, description = "This node keeps no such proposal."),
    ),
)]
pub(super) async fn find(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Value>, ApiError> {
    let Path(id) = id?;
    let id = proposal_id("id", &id)?;
    let record = app.handles.consensus.find(deadline, id).await??;
    let record = record.ok_or_else(|| {
        let error = format!("this node keeps no proposal {id}");
        ApiError::new(StatusCode::NOT_FOUND, "PROPOSAL_UNKNOWN", error)
    })?;
    Ok(Json(record.to_json()))
}

/// What may be asked of the list of proposals.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ProposalsQuery {
    /// Entries, and 50 unless told otherwise.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// The last id of the page before.
    #[param(value_type = ProposalIdText, required = false)]
    after: Option<String>,
}

/// Lists what was proposed.
///
/// Newest first, without embeddings and contents. `next` is what to give as `after` for more, or null.
#[utoipa::path(
    get,
    path = "/api/v1/federation/proposals",
    params(ProposalsQuery),
    responses((status = 200, body = ProposalPage)),
)]
pub(super) async fn list(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<ProposalsQuery>, QueryRejection>,
) -> Result<Json<Value>, ApiError> {
    let Query(ProposalsQuery { limit, after }) = query?;
    let limit = page_limit(limit, PAGE_MAX)?;
    let after = after.map(|after| proposal_id("after", &after)).transpose()?;
    let page = ProposalRange { limit, after };
    let records = app.handles.consensus.list(deadline, page).await??;
    let next = next_after(&records, limit, |last| last.id().to_string());
    let heads: Vec<Value> = records.iter().map(RecordedProposal::head_json).collect();
    Ok(Json(json!({ "proposals": heads, "next": next })))
}

fn proposal_id(name: &str, text: &str) -> Result<ProposalId, ApiError> {
    ProposalId::from_text(text)
        .ok_or_else(|| invalid_hex(name, &"a proposal id is prop_ and 64 lower-case hex digits"))
}
