//! HTTP router, assembled from the routes that each resource module declares.
//!
//! A resource module has its types, its handlers and `routes()`, which gives every route an access class, a rate limit
//! and a time limit. Paths, metric labels, WebSocket method names and the OpenAPI document are all derived from these
//! declarations.

use std::sync::LazyLock;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use bizra_domain::ledger::ApiKeyManagementError;
use bizra_domain::rate::ClientIdentity;
use http_body_util::BodyExt;
use hyper::{Method, StatusCode, Uri};
use tower_http::CompressionLevel;
use tower_http::compression::predicate::SizeAbove;
use tower_http::compression::{CompressionLayer, DefaultPredicate, Predicate};
use utoipa::openapi::{OpenApi, PathItem};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::audit::AuditedCall;
pub use crate::http::auth::{AccessClass, Audience};
use crate::http::error::ApiError;
pub use crate::http::limits::RouteTimeoutKind;
pub use crate::http::rate_limit::RateLimitClass;
use crate::http::request_log::track_request;
use crate::http::server::PeerAddr;
use crate::http::{
    actors, agents, anthropic, backends, body, bundle, chain, config, constitution, conversations,
    decisions, docs, envelope, envelope_search, federation, findings, gates, health, identity,
    inference, infill, ledger, mcp, memory, metrics, models, ollama, openai, patterns,
    personal_data, preferences, request_records, rerank, resumable, secrets, sign_in, status, tlog,
    token, tokenizer, ui, ws,
};
use crate::messages::addr::{ActorName, Deadline};
use crate::messages::http::NAME;
use crate::messages::ledger::UsageLedgerError;

/// Grace period after the deadline before the router times a request out, so that the handler can return its more
/// specific timeout error first.
const DEADLINE_GRACE: Duration = Duration::from_millis(250);

/// Name under which calls from HTTP handlers to actors appear in the supervision tree.
pub(super) static CALLER: LazyLock<ActorName> = LazyLock::new(|| NAME.into());

/// One method and path, with its access class and limits.
#[derive(Clone, Debug)]
pub struct Route {
    /// HTTP method.
    pub method: Method,
    /// Path pattern of the route, such as `/api/v1/actors/{name}/stop`.
    pub path: String,
    /// WebSocket method name and OpenAPI `operationId`, such as `actors.stop`.
    pub name: String,
    /// Kind of work that the route does.
    pub class: AccessClass,
    /// Callers that may use the route besides the node's owner.
    pub audience: Audience,
    /// Rate limit that a request counts against.
    pub rate_limit_class: RateLimitClass,
    /// Time limit of a request.
    pub timeout_kind: RouteTimeoutKind,
    /// Whether orchestrators and the web UI poll this route. If so, only failures are logged.
    pub is_probe: bool,
}

/// Routes that share an access class, rate limit and time limit.
pub(super) struct RouteGroup {
    class: AccessClass,
    rate_limit_class: RateLimitClass,
    timeout_kind: RouteTimeoutKind,
    audience: Audience,
    is_probe: bool,
    router: Router<AppState>,
    openapi: OpenApi,
}

/// Creates a group of routes that share an access class, rate limit and timeout. Each element of `paths` is the result
/// of utoipa's `routes!` macro for the handlers of one URL path. Unless they are open, only the owner may call them.
pub(super) fn route_group<const N: usize>(
    class: AccessClass,
    rate_limit_class: RateLimitClass,
    timeout_kind: RouteTimeoutKind,
    paths: [UtoipaMethodRouter<AppState>; N],
) -> RouteGroup {
    let routes = paths.into_iter().fold(OpenApiRouter::default(), OpenApiRouter::routes);
    let (router, openapi) = routes.split_for_parts();
    RouteGroup {
        class,
        rate_limit_class,
        timeout_kind,
        audience: Audience { everyone: class == AccessClass::Open, ..Audience::default() },
        is_probe: false,
        router,
        openapi,
    }
}

/// All declared routes, shared by every node in the process.
struct RouteTable {
    operations: Vec<RouteGroup>,
    /// WebSocket upgrade routes, through which all other operations can be called.
    websockets: Vec<RouteGroup>,
    routes: Vec<Route>,
}

static ROUTE_TABLE: LazyLock<RouteTable> = LazyLock::new(|| {
    let operations: Vec<RouteGroup> = [
        health::routes(),
        status::routes(),
        metrics::routes(),
        docs::routes(),
        ui::routes(),
        actors::routes(),
        config::routes(),
        constitution::routes(),
        identity::routes(),
        token::routes(),
        envelope::routes(),
        envelope_search::routes(),
        bundle::routes(),
        tlog::routes(),
        gates::routes(),
        inference::routes(),
        backends::routes(),
        openai::routes(),
        anthropic::routes(),
        decisions::routes(),
        infill::routes(),
        tokenizer::routes(),
        rerank::routes(),
        ollama::routes(),
        models::routes(),
        preferences::routes(),
        secrets::routes(),
        request_records::routes(),
        conversations::routes(),
        resumable::routes(),
        personal_data::routes(),
        agents::routes(),
        mcp::routes(),
        patterns::routes(),
        memory::routes(),
        federation::routes(),
        chain::routes(),
        ledger::routes(),
        sign_in::routes(),
        findings::routes(),
    ]
    .into_iter()
    .flatten()
    .collect();
    let websockets = ws::routes();
    let mut routes: Vec<Route> =
        operations.iter().chain(&websockets).flat_map(RouteGroup::routes).collect();
    let names = unique_route_names(&routes);
    routes.iter_mut().zip(names).for_each(|(route, name)| route.name = name);
    RouteTable { operations, websockets, routes }
});

/// Every route of the node.
pub fn routes() -> &'static [Route] {
    &ROUTE_TABLE.routes
}

/// Returns the route that a request matched, or `None` for an unknown path. An unsupported method maps to the path's
/// first route.
pub(super) fn matched_route(request: &Request) -> Option<&'static Route> {
    let path = request.extensions().get::<MatchedPath>()?.as_str();
    let mut same_path = routes().iter().filter(|route| route.path == path).peekable();
    let first = same_path.peek().copied();
    same_path.find(|route| route.method == request.method()).or(first)
}

/// Merges the OpenAPI descriptions of all routes into `document`.
pub(super) fn merge_openapi(document: &mut OpenApi) {
    let groups = ROUTE_TABLE.operations.iter().chain(&ROUTE_TABLE.websockets);
    groups.for_each(|group| document.merge(group.openapi.clone()));
}

/// Builds the router for the whole HTTP API.
pub fn router(app: AppState) -> Router {
    let operations = router_with_auth_and_timeouts(&app, &ROUTE_TABLE.operations);
    // WebSocket calls are dispatched to the other routes through the same middleware.
    let rpc_router = with_middleware(&app, operations.clone());
    let websockets = ws::add_websocket_middleware(
        router_with_auth_and_timeouts(&app, &ROUTE_TABLE.websockets),
        rpc_router,
        &app.limits.get().sockets,
    );
    with_middleware(&app, operations.merge(websockets))
}

/// Builds a router of the bare handlers, for callers that need neither authorization nor limits.
pub(super) fn router_without_middleware(app: AppState) -> Router {
    let routers = ROUTE_TABLE.operations.iter().map(|group| group.router.clone());
    routers.fold(Router::new(), Router::merge).with_state(app)
}

impl RouteGroup {
    /// Lets clients call this group's routes with an API key. Such routes must reveal nothing about other clients.
    pub(super) fn allow_api_keys(self) -> Self {
        Self { audience: Audience { api_keys: true, ..self.audience }, ..self }
    }

    /// Lets guests call this group's routes. Such routes must not run tools, reveal the owner's data, or store anything
    /// that enters a prompt.
    pub(super) fn allow_guests(self) -> Self {
        Self { audience: Audience { guests: true, ..self.audience }, ..self }
    }

    /// Lets everyone call this group's routes, subject to the limits of its access class.
    pub(super) fn allow_everyone(self) -> Self {
        Self { audience: Audience { everyone: true, ..self.audience }, ..self }
    }

    /// Keeps calls of these routes out of the log and the traces, unless they fail.
    pub(super) fn log_failures_only(self) -> Self {
        Self { is_probe: true, ..self }
    }

    fn routes(&self) -> impl Iterator<Item = Route> {
        let Self { class, audience, rate_limit_class, timeout_kind, is_probe, .. } = *self;
        self.openapi.paths.paths.iter().flat_map(move |(path, item)| {
            methods_of_path(item).map(move |method| {
                let (path, name) = (path.clone(), path_to_dotted_name(path));
                Route {
                    method,
                    path,
                    name,
                    class,
                    audience,
                    rate_limit_class,
                    timeout_kind,
                    is_probe,
                }
            })
        })
    }
}

fn methods_of_path(item: &PathItem) -> impl Iterator<Item = Method> {
    let PathItem { get, post, put, patch, delete, .. } = item;
    [
        (get, Method::GET),
        (post, Method::POST),
        (put, Method::PUT),
        (patch, Method::PATCH),
        (delete, Method::DELETE),
    ]
    .into_iter()
    .filter_map(|(operation, method)| operation.as_ref().map(|_| method))
}

/// Converts a path to a dotted name: `/api/v1/actors/{name}/stop` becomes `actors.stop`. Under `/v1`, whose paths are
/// defined by other APIs, parameters are kept as segments.
pub(super) fn path_to_dotted_name(path: &str) -> String {
    let is_native = !path.starts_with("/v1/");
    let path = path.strip_prefix("/api/v1").unwrap_or(path);
    if path == "/" {
        return "root".to_owned();
    }
    let parts = path.split('/').filter(|part| !part.is_empty());
    let parts = parts.filter(|part| !is_native || !part.starts_with('{'));
    parts.map(|part| part.trim_matches(['{', '}'])).collect::<Vec<_>>().join(".")
}

/// Returns a unique name for each route. Colliding dotted names get the trailing path parameter appended, and several
/// methods on one path get the HTTP method appended.
fn unique_route_names(routes: &[Route]) -> Vec<String> {
    let count =
        |predicate: &dyn Fn(&Route) -> bool| routes.iter().filter(|it| predicate(it)).count();
    let unique_name = |route: &Route| {
        let mut name = route.name.clone();
        let last_segment = route.path.rsplit('/').next().unwrap_or_default();
        let has_collision =
            count(&|other| other.name == route.name && other.path != route.path) > 0;
        match (has_collision, last_segment.strip_prefix('{')) {
            (true, Some(parameter)) => name = format!("{name}.{}", parameter.trim_end_matches('}')),
            // An alias outside `/api/v1`, at the path where other tools expect it.
            (true, None) if !route.path.starts_with("/api/v1") => name = format!("root.{name}"),
            _ => {}
        }
        if count(&|other| other.path == route.path) > 1 {
            name = format!("{name}.{}", route.method.as_str().to_ascii_lowercase());
        }
        name
    };
    routes.iter().map(unique_name).collect()
}

/// Returns a gzip layer for responses of at least 8 KiB; smaller ones cost more time than they save. Use it only for
/// routes without secrets: the size of a response compressed together with client input leaks its content (BREACH).
fn gzip_layer() -> CompressionLayer<impl Predicate> {
    CompressionLayer::new()
        .quality(CompressionLevel::Fastest)
        .compress_when(DefaultPredicate::new().and(SizeAbove::new(8 * 1024)))
}

/// Returns a `/v1` request's path and query without the redundant slashes that clients produce when joining URLs.
/// Returns `None` if there are none, or if the path is outside `/v1`.
fn normalized_path(uri: &Uri) -> Option<String> {
    let parts = uri.path().split('/').filter(|part| !part.is_empty());
    let path = parts.fold(String::new(), |path, part| path + "/" + part);
    let query = uri.query().map_or_else(String::new, |query| format!("?{query}"));
    (path.starts_with("/v1/") && path != uri.path()).then(|| path + &query)
}

/// Adds the fallback handler, the outermost middleware and the state.
fn with_middleware(app: &AppState, routes: Router<AppState>) -> Router {
    routes
        .fallback(async |uri: Uri| {
            let not_found = || ApiError::from_status(StatusCode::NOT_FOUND);
            normalized_path(&uri).map(|path| Redirect::permanent(&path)).ok_or_else(not_found)
        })
        .layer(from_fn_with_state(app.clone(), track_request))
        .with_state(app.clone())
}

/// Merges route groups, each behind its authorization and timeout middleware.
fn router_with_auth_and_timeouts(app: &AppState, groups: &[RouteGroup]) -> Router<AppState> {
    groups.iter().fold(Router::new(), |merged, group| {
        // Probes need no authorization and enforce their own timeouts. The middleware would be a fifth of their cost.
        if group.is_probe && group.class == AccessClass::Open {
            return merged.merge(group.router.clone());
        }
        let middleware = from_fn_with_state(
            (app.clone(), group.class, group.audience, group.timeout_kind),
            authorize_and_enforce_deadline,
        );
        let router = group.router.clone().route_layer(middleware);
        merged.merge(if group.class == AccessClass::Read {
            router.route_layer(gzip_layer())
        } else {
            router
        })
    })
}

/// Limits the audited calls of an account, in such a way that a stolen key cannot use up the call that revokes it.
fn limit_account_changes(
    app: &AppState,
    client: ClientIdentity,
    request: &Request,
) -> Result<(), ApiError> {
    if let Some((account, key)) = app.handles.accounts.lock_key_registry().key_for_client(client) {
        if !key.may_manage_account() {
            return Err(UsageLedgerError::Key(ApiKeyManagementError::Forbidden).into());
        }
        // There are only as many revocations as there were keys, whose creation is limited.
        let path = request.uri().path().replace("%3A", ":").replace("%3a", ":");
        let label = path.strip_prefix(&format!("/api/v1/keys/{}:", account.name));
        if request.method() == Method::DELETE
            && account.keys.iter().any(|it| Some(&*it.label) == label)
        {
            return Ok(());
        }
    }
    app.rate_limiter().enforce_account_change_limit(client)
}

/// Middleware that authorizes a request and enforces its deadline.
async fn authorize_and_enforce_deadline(
    State((app, class, audience, timeout_kind)): State<(
        AppState,
        AccessClass,
        Audience,
        RouteTimeoutKind,
    )>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let peer = request.extensions().get::<PeerAddr>().copied();
    // A request with an API key is subject to that key's restrictions, even where no key is required.
    let mut client = ClientIdentity::Anonymous;
    if !audience.everyone {
        client = app
            .load_and_identify_client(peer, request.headers())
            .await
            .and_then(|client| audience.authorize(client).map(|()| client))
            .map_err(|error| ollama::rewrite_401_for_ollama_cli(error, class, request.headers()))?;
        request.extensions_mut().insert(IdentifiedClient(client));
    }
    let mut permit = app.body_memory_limiter().empty_permit(client.without_key());
    let unread = request_records::UnreadRequest::of(&request);
    let response_future = async {
        let mut audited = None;
        match class {
            AccessClass::Open | AccessClass::Read => {}
            AccessClass::Privileged => {
                limit_account_changes(&app, client, &request)?;
                let (mut parts, body) = request.into_parts();
                audited = Some(AuditedCall::begin(&app, client, &mut parts).await?);
                request = Request::from_parts(parts, body);
            }
            // Receive the body first, so that a slow upload does not consume the generation deadline.
            AccessClass::Act => {
                request = body::buffer_json_body(request, &app.limits.get(), &mut permit).await?
            }
        }
        let deadline = Deadline::after(timeout_kind.timeout(&app.limits.get()));
        request.extensions_mut().insert(RequestDeadline(deadline));
        let handler = CALLER.clone().run_as_caller(next.run(request));
        let handler = tokio::time::timeout_at(deadline.instant() + DEADLINE_GRACE, handler);
        let response = handler.await.unwrap_or_else(|_| ApiError::timeout().into_response());
        Ok::<_, ApiError>(match audited {
            Some(call) => call.finish_with_response(response).await,
            None => response,
        })
    };
    let response = tokio::select! {
        result = response_future => result.unwrap_or_else(IntoResponse::into_response),
        () = app.readiness.wait_for_abort() => return Err(ApiError::shutting_down()),
    };
    if let Some((request, error)) = unread.zip(response.extensions().get::<ApiError>()) {
        request.record_error(&app, client, error);
    }
    if permit.is_empty() {
        return Ok(response);
    }
    // Hold the memory permit until the response stream ends, because the request stays in memory that long.
    Ok(response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _permit = &permit;
            error
        }))
    }))
}
