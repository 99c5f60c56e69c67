//! Endpoints that search the stored envelopes. The owner can search all of them, an API key only its own.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use bizra_api::envelope::EnvelopeSearchPage;
use bizra_domain::envelope_search::{EnvelopeSearch, QUERY_CHARS_MAX, SearchScope};
use bizra_domain::gossip::Peer;
use bizra_domain::gossip::roster::public_key_from_peer_id;
use bizra_domain::ledger::{MEMBER_PREFIX, member_account_name};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::envelope::log::PAGE_MAX;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::ledger::account_of_client;
use crate::http::pagination::validate_page_size;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(search_all)],
        ),
        // The lowest rate limit, because a search can take tens of milliseconds.
        route_group(
            AccessClass::Read,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(search_own)],
        )
        .allow_api_keys(),
    ]
}

/// Prefixes of OpenAI and Anthropic response ids. A search term is treated as a response id only if it has one of these
/// prefixes, because bare hex digits could also be text in an answer.
const RESPONSE_ID_PREFIXES: [&str; 4] = ["chatcmpl-", "cmpl-", "resp_", "msg_"];

/// Maximum value of the pagination cursor: the largest integer that every JSON parser reads exactly.
pub(super) const CURSOR_MAX: u64 = (1 << 53) - 1;

/// Query parameters for searching the stored envelopes (signed answers).
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SearchQuery {
    /// Maximum number of matches. Default: 50.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// Words that must each occur in the answer, its tool calls or the model's name, begin the envelope's id, or name its
    /// API key. Case is ignored. A response id such as `chatcmpl-...` finds its envelope. Default: every envelope matches.
    #[param(nullable = false, max_length = 200)]
    q: Option<String>,
    /// Pagination cursor: `next` of the previous page.
    #[param(nullable = false, maximum = 9_007_199_254_740_991_u64)]
    before: Option<u64>,
}

impl SearchQuery {
    fn into_search(self, scope: SearchScope) -> Result<EnvelopeSearch, ApiError> {
        let text = self.q.unwrap_or_default();
        if text.chars().count() > QUERY_CHARS_MAX {
            let error = format!("the search text must have at most {QUERY_CHARS_MAX} characters");
            return Err(ApiError::bad_request("OUT_OF_RANGE", error).with_details("q"));
        }
        let before = self.before.unwrap_or(CURSOR_MAX);
        if before > CURSOR_MAX {
            let error = format!("the pagination cursor `before` must be at most {CURSOR_MAX}");
            return Err(ApiError::bad_request("OUT_OF_RANGE", error).with_details("before"));
        }
        let is_response_id = RESPONSE_ID_PREFIXES.iter().any(|it| text.starts_with(it));
        let id = EnvelopeId::from_response_id(&text).filter(|_| is_response_id);
        let text = id.map_or(text, |id| id.to_string());
        let limit = validate_page_size(self.limit, PAGE_MAX)?;
        Ok(EnvelopeSearch { scope, text, before, limit })
    }
}

/// Query parameter that limits a search to one account.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct AccountQuery {
    /// Account whose answers are searched, such as `key:alice`. Default: all envelopes.
    #[param(nullable = false)]
    account: Option<String>,
}

/// Searches the stored envelopes.
///
/// Returns the account, the model and a preview of each match, newest first. Questions are not stored, so they cannot
/// be searched. One request reads about 8 MiB of envelopes at most: continue with `next` until it is null.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelopes/search",
    params(SearchQuery, AccountQuery),
    responses((status = 200, body = EnvelopeSearchPage)),
)]
async fn search_all(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<SearchQuery>, QueryRejection>,
    account: Result<Query<AccountQuery>, QueryRejection>,
) -> Result<Json<EnvelopeSearchPage>, ApiError> {
    let scope = account?.0.account.map_or(SearchScope::All, SearchScope::Account);
    let mut page = run_search(&app, deadline, query?.0.into_search(scope)?).await?;
    // Show members by name: their accounts are keyed by the id of their transport key, which users see nowhere else.
    let peers = app.handles.gossip.view(deadline).await.map(|it| it.peers).unwrap_or_default();
    let names: BTreeMap<_, _> = peers.iter().filter_map(member_account_and_name).collect();
    for account in page.matches.iter_mut().filter_map(|it| it.account.as_mut()) {
        if let Some(name) = names.get(account.as_str()) {
            account.clone_from(name);
        }
    }
    Ok(Json(page))
}

/// Returns the account under which a federation peer's usage is recorded, and its display name in the usage report.
fn member_account_and_name(peer: &Peer) -> Option<(String, String)> {
    let key = public_key_from_peer_id(peer.peer_id.as_deref()?)?;
    Some((
        member_account_name(key.node_id()),
        format!("{MEMBER_PREFIX}{} ({:.8})", peer.name, peer.node_id),
    ))
}

/// Searches the envelopes of the calling API key.
///
/// Works like `/api/v1/pci/envelopes/search`, but finds only the answers that were generated for this key.
#[utoipa::path(
    get,
    path = "/api/v1/key/envelopes",
    params(SearchQuery),
    responses((status = 200, body = EnvelopeSearchPage), (status = 404, description = "The request has no API key.")),
)]
async fn search_own(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    query: Result<Query<SearchQuery>, QueryRejection>,
) -> Result<Json<EnvelopeSearchPage>, ApiError> {
    let Query(query) = query?;
    let owner = account_of_client(&app, client)?.storage_id();
    let search = query.into_search(SearchScope::Client(owner))?;
    Ok(Json(run_search(&app, deadline, search).await?))
}

pub(super) async fn run_search(
    app: &AppState,
    deadline: Deadline,
    search: EnvelopeSearch,
) -> Result<EnvelopeSearchPage, ApiError> {
    Ok(match &app.handles.cluster {
        Some(cluster) => cluster.search(deadline, search).await??,
        None => app.handles.envelope.search(deadline, search).await??,
    })
}
