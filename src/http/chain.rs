//! Endpoints for the federation's BFT consensus: genesis document, validators and blocks.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use bizra_api::chain::{
    BlockPage, ChainStatus, DraftGenesisRequest, SignGenesisRequest, ValidatorSetChangeRequest,
};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::consensus::GovernanceChange;

pub(super) fn routes() -> Vec<RouteGroup> {
    let write_routes = [
        routes!(draft_genesis),
        routes!(sign_genesis),
        routes!(vote_to_add_validator),
        routes!(vote_to_remove_validator),
        routes!(vote_to_adopt_constitution),
    ];
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(status), routes!(list_blocks)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            write_routes,
        ),
    ]
}

/// Returns the consensus status: validators and block height.
#[utoipa::path(get, path = "/api/v1/federation/chain", responses((status = 200, body = ChainStatus)))]
async fn status(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ChainStatus>, ApiError> {
    Ok(Json(app.handles.consensus.status(deadline).await??))
}

/// Query parameters for listing committed consensus blocks.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct BlocksQuery {
    /// Return only blocks above this height.
    #[param(nullable = false, maximum = 9_007_199_254_740_991_u64)]
    after: Option<u64>,
}

/// Lists the blocks that the federation's consensus has committed.
#[utoipa::path(
    get,
    path = "/api/v1/federation/blocks",
    params(BlocksQuery),
    responses((status = 200, body = BlockPage)),
)]
async fn list_blocks(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<BlocksQuery>, QueryRejection>,
) -> Result<Json<BlockPage>, ApiError> {
    let start_height = query?.after.unwrap_or_default().saturating_add(1);
    if start_height > 1 << 53 {
        return Err(ApiError::bad_request(
            "OUT_OF_RANGE",
            "after must be a block height below 2^53",
        ));
    }
    Ok(Json(BlockPage { blocks: app.handles.consensus.blocks(deadline, start_height).await?? }))
}

/// Drafts and signs a genesis document, which names the first validators of the federation's consensus.
///
/// The current members are the founders. The federation is founded once `threshold` of them have signed. Repeating the
/// same request continues with the same draft.
#[utoipa::path(
    post,
    path = "/api/v1/federation/genesis",
    request_body = DraftGenesisRequest,
    responses(
        (status = 200, body = ChainStatus),
        (status = 409, description = "There are too few members, or the federation is already founded."),
    ),
)]
async fn draft_genesis(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<DraftGenesisRequest>,
) -> Result<Json<ChainStatus>, ApiError> {
    Ok(Json(
        app.handles
            .consensus
            .found(deadline, request.name, request.threshold, request.instead)
            .await??,
    ))
}

/// Signs the genesis document that another member drafted.
#[utoipa::path(
    post,
    path = "/api/v1/federation/genesis/sign",
    request_body = SignGenesisRequest,
    responses(
        (status = 200, body = ChainStatus),
        (status = 409, description = "Draft not found, or this node is not a founder."),
    ),
)]
async fn sign_genesis(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<SignGenesisRequest>,
) -> Result<Json<ChainStatus>, ApiError> {
    Ok(Json(app.handles.consensus.sign_draft(deadline, request.id, request.instead).await??))
}

/// Votes for a motion to make a member a validator.
///
/// A motion passes when more than half of the validators vote for it.
#[utoipa::path(
    post,
    path = "/api/v1/federation/motions/admit",
    request_body = ValidatorSetChangeRequest,
    responses(
        (status = 200, body = ChainStatus),
        (status = 409, description = "This node is not a validator, or the motion would change nothing."),
    ),
)]
async fn vote_to_add_validator(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<ValidatorSetChangeRequest>,
) -> Result<Json<ChainStatus>, ApiError> {
    Ok(Json(
        app.handles
            .consensus
            .back(deadline, GovernanceChange::AddValidator(request.node_id))
            .await??,
    ))
}

/// Votes for a motion to remove a validator from the validator set.
#[utoipa::path(
    post,
    path = "/api/v1/federation/motions/expel",
    request_body = ValidatorSetChangeRequest,
    responses(
        (status = 200, body = ChainStatus),
        (status = 409, description = "This node is not a validator, or the motion would change nothing."),
    ),
)]
async fn vote_to_remove_validator(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<ValidatorSetChangeRequest>,
) -> Result<Json<ChainStatus>, ApiError> {
    Ok(Json(
        app.handles
            .consensus
            .back(deadline, GovernanceChange::RemoveValidator(request.node_id))
            .await??,
    ))
}

/// Votes to make this node's constitution (its gate policy file) the policy of the whole federation.
#[utoipa::path(
    post,
    path = "/api/v1/federation/motions/constitution",
    responses(
        (status = 200, body = ChainStatus),
        (status = 409, description = "This node is not a validator, or the motion would change nothing."),
    ),
)]
async fn vote_to_adopt_constitution(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ChainStatus>, ApiError> {
    Ok(Json(app.handles.consensus.back(deadline, GovernanceChange::Constitution).await??))
}
