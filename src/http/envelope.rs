//! Envelopes: made, checked, and looked up in the log of those made here.

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bizra_domain::ledger::key_account;
use bizra_domain::rate::ClientAddr;
use bizra_os::clock;
use bizra_proof::attestation::Statement;
use bizra_proof::bytes::from_hex;
use bizra_proof::envelope::log::{Erasure, PAGE_MAX};
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeHead, EnvelopeId, LogRange, LoggedEnvelope, Parent, TTL_S_MAX,
};
use bizra_proof::id::NodeId;
use bizra_proof::identity::KeyUse;
use bizra_proof::json::JsonProblem;
use bizra_proof::reject::RejectCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::http::app::{App, RequestClient, RequestDeadline};
use crate::http::audit;
use crate::http::body::{self, Body, RawBody};
use crate::http::error::{ApiError, invalid_hex};
use crate::http::openai::ANSWERS_MAX;
use crate::http::openapi::forms::{
    AnyJson, Anything, DigestHex, EnvelopeIdText, NodeIdHex, TimeText,
};
use crate::http::openapi::shapes::{
    AttestationSchema, FoundSchema, LogPage, ReportSchema, SealedSchema,
};
use crate::http::page::{next_after, page_limit};
use crate::http::request_id::{RequestId, random_bytes};
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};
use crate::http::server::PeerAddr;
use crate::http::tlog::TEXT;
use crate::messages::addr::Deadline;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(
            Class::Read,
            RateLimit::Read,
            TimeLimit::Request,
            [routes!(verify), routes!(find), routes!(attest), routes!(prove)],
        )
        .for_keys(),
        group(
            Class::Privileged,
            RateLimit::Privileged,
            TimeLimit::Request,
            [routes!(create), routes!(log)],
        ),
        // Rewriting a large store takes as long as a long answer.
        group(Class::Privileged, RateLimit::Privileged, TimeLimit::Generate, [routes!(erase)]),
    ]
}

/// What to seal.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = EnvelopeCreateRequest, examples(json!({ "payload": { "answer": 42 }, "ttl": 600 })))]
pub(super) struct CreateRequest {
    /// Any I-JSON value, at most 1 MiB in its canonical form.
    #[schema(value_type = AnyJson)]
    payload: Value,
    /// Seconds, 1 to 3600, and 3600 unless told otherwise.
    #[schema(
        extensions(("minimum" = json!(1)), ("maximum" = json!(TTL_S_MAX))),
        default = json!(TTL_S_MAX)
    )]
    ttl: Option<i64>,
    /// What it was made from.
    provenance: Option<Vec<ParentRequest>>,
    /// The only node that may consume it; any may unless told otherwise.
    #[schema(value_type = Option<NodeIdHex>)]
    audience: Option<String>,
}

/// A parent of an envelope.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
})))]
pub(super) struct ParentRequest {
    /// Its id.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// Digest of its payload, as its header has it.
    #[schema(value_type = DigestHex)]
    content_hash: String,
}

/// Seals a payload.
///
/// Answers with every field of the envelope, and with the whole once more under `envelope`, which
/// is how some clients read it.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelope/create",
    request_body = CreateRequest,
    responses(
        (status = 200, body = SealedSchema),
        (status = 507, description = "There is too little room on the disk (`DISK_FULL`)."),
    ),
)]
pub(super) async fn create(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<CreateRequest>,
) -> Result<Json<Value>, ApiError> {
    let header = RequestedHeader::of(&request)?;
    let constitution = app.handles.gate_chain.constitution(deadline).await?.digest();
    let draft = EnvelopeDraft {
        id: EnvelopeId(random_bytes()?),
        timestamp_ms: now_ms()?,
        ttl_s: header.ttl_s,
        audience: header.audience,
        provenance: header.provenance,
        constitution,
        gates: None,
        payload: request.payload,
    };
    let sealed = app.handles.envelope.create(deadline, Box::new(draft), None).await??;
    let mut answer = sealed.to_value();
    if let Some(fields) = answer.as_object_mut() {
        fields.insert("envelope".into(), sealed.to_value());
    }
    Ok(Json(answer))
}

/// What a request says of the header, checked.
#[derive(Debug, PartialEq)]
struct RequestedHeader {
    ttl_s: u32,
    audience: Option<NodeId>,
    provenance: Vec<Parent>,
}

impl RequestedHeader {
    fn of(request: &CreateRequest) -> Result<Self, ApiError> {
        let ttl_s = match request.ttl.map(u32::try_from) {
            None => TTL_S_MAX,
            Some(Ok(ttl)) if (1..=TTL_S_MAX).contains(&ttl) => ttl,
            Some(_) => {
                let error = format!("ttl is 1 to {TTL_S_MAX} seconds");
                return Err(ApiError::invalid("INVALID_TTL", error).with_details("$.ttl"));
            }
        };
        let audience = request.audience.as_deref().map(NodeId::from_hex).transpose();
        let audience = audience.map_err(|error| invalid_hex("$.audience", &error))?;
        let parents = request.provenance.iter().flatten().enumerate();
        let provenance = parents.map(|(at, it)| parent(at, it)).collect::<Result<_, _>>()?;
        Ok(Self { ttl_s, audience, provenance })
    }
}

fn parent(at: usize, request: &ParentRequest) -> Result<Parent, ApiError> {
    let path = |field: &str| format!("$.provenance[{at}].{field}");
    Ok(Parent {
        id: envelope_id(&path("id"), &request.id)?,
        content_hash: from_hex(&request.content_hash)
            .map_err(|error| invalid_hex(&path("content_hash"), &error))?,
    })
}

/// The wall clock, unless it cannot be right.
fn now_ms() -> Result<i64, ApiError> {
    let now = Some(clock::now_ms()).filter(|now| *now >= 0);
    now.ok_or_else(|| ApiError::internal("the clock stands before 1970"))
}

/// What else may be asked of `POST /pci/envelope/verify`.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct VerifyQuery {
    /// Whether to record the nonce as well, so that the envelope is accepted once; this needs the
    /// token. No unless told otherwise.
    #[param(nullable = false)]
    consume: Option<bool>,
}

/// Checks an envelope.
///
/// The body is the envelope, or an object that has it under `envelope`, such as an answer of
/// `inference/generate`; at most twice as large as other bodies. What is not valid is answered with
/// 200 and `"valid": false`; only what is no JSON is refused with 400.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelope/verify",
    params(VerifyQuery),
    request_body = Anything,
    responses((status = 200, body = ReportSchema)),
)]
pub(super) async fn verify(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<VerifyQuery>, QueryRejection>,
    peer: Option<Extension<PeerAddr>>,
    id: RequestId,
    headers: HeaderMap,
    RawBody(body): RawBody,
) -> Result<Json<Value>, ApiError> {
    let Query(VerifyQuery { consume }) = query?;
    let report = if consume.unwrap_or(false) {
        // Checking is reading, but recording takes room in the replay window for good.
        let peer = peer.map(|Extension(peer)| peer);
        app.authorize(Class::Privileged, peer, &headers)?;
        let route = "/api/v1/pci/envelope/verify?consume=true";
        let call = audit::call(id.as_str(), "POST", route, peer, &headers);
        audit::record(&app, call).await?;
        app.handles.envelope.consume(deadline, body.clone()).await?
    } else {
        app.handles.envelope.verify(deadline, body.clone()).await?
    };
    if report.code == Some(RejectCode::RejectSchema) {
        check_is_json(&body)?;
    }
    Ok(Json(report.to_json()))
}

/// Finds an envelope in the log.
///
/// Says whether this node made it, when, and under which constitution. `envelope` is null when it was
/// erased, pruned (`store.log_days_max`, `store.log_bytes_max`) or not stored (`store.keep_answer_text`); its hashes
/// stay. The id of an answer finds its proof as well: `chatcmpl-...`, `resp_...` or `msg_...`, as clients
/// of other interfaces know it. A key finds only its own envelopes.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope."), FormatQuery),
    responses(
        (status = 200, content(
            (FoundSchema = "application/json"), (AttestationSchema = "application/vnd.dsse.envelope.v1+json"),
        )),
        (status = 404, description = "This node made no such envelope."),
    ),
)]
pub(super) async fn find(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    RequestClient(client): RequestClient,
    id: Result<Path<String>, PathRejection>,
    query: Result<Query<FormatQuery>, QueryRejection>,
    headers: hyper::HeaderMap,
) -> Result<Response, ApiError> {
    let accepted = headers.get(hyper::header::ACCEPT).and_then(|value| value.to_str().ok());
    if query?.format.is_some() || accepted.is_some_and(|it| it.starts_with(DSSE)) {
        let attestation =
            attest(State(app), RequestDeadline(deadline), RequestClient(client), id).await?;
        return Ok(([(CONTENT_TYPE, DSSE)], attestation).into_response());
    }
    let logged = logged(&app, deadline, client, id).await?;
    let mut answer = logged.head.to_json();
    if let Some(fields) = answer.as_object_mut() {
        fields.insert("issued".into(), Value::Bool(true));
        let envelope = logged.envelope.map(|sealed| sealed.to_value());
        fields.insert("envelope".into(), envelope.unwrap_or_default());
    }
    Ok(Json(answer).into_response())
}

const DSSE: &str = "application/vnd.dsse.envelope.v1+json";

/// In which form an envelope is wanted.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct FormatQuery {
    /// `dsse` answers as `/attestation` does; so does that media type in `Accept`.
    #[param(inline, nullable = false)]
    format: Option<ExportFormat>,
}

/// A form for other tools.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ExportFormat {
    Dsse,
}

/// Gives an envelope to tools for supply chains.
///
/// It comes as an in-toto statement in a DSSE envelope, signed by the node's active key, for securesystemslib,
/// in-toto and cosign. Its subject is the text of the answer, byte by byte, with its SHA-256.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}/attestation",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope or of the answer.")),
    responses(
        (status = 200, body = AttestationSchema),
        (status = 404, description = "This node made no such envelope."),
    ),
)]
pub(super) async fn attest(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    RequestClient(client): RequestClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Value>, ApiError> {
    let logged = logged(&app, deadline, client, id).await?;
    let sealed = logged.envelope.ok_or_else(|| {
        let error = "the envelope was erased, pruned or never stored; its hashes are kept";
        ApiError::new(StatusCode::NOT_FOUND, "ENVELOPE_REMOVED", error)
    })?;
    let statement =
        Statement::of(&sealed.to_value()).map_err(|error| ApiError::internal(error.to_string()))?;
    let messages = vec![statement.signing_bytes().into()];
    let signed = app.handles.identity.sign(deadline, KeyUse::Attestation, messages).await??;
    let signed = signed.first().ok_or_else(|| ApiError::internal("no signature came"))?;
    Ok(Json(statement.into_dsse(signed)))
}

/// Proves that an envelope is in the transparency log.
///
/// A tlog-proof (C2SP): the envelope's place in the log, the hashes beside its way up the Merkle tree, and the signed
/// checkpoint that they lead to. It holds without the node, also when the envelope is removed from it.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}/proof",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope or of the answer.")),
    responses(
        (status = 200, body = String, content_type = "text/plain"),
        (status = 404, description = "The log has no such envelope."),
    ),
)]
pub(super) async fn prove(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    RequestClient(client): RequestClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let id = logged(&app, deadline, client, id).await?.head.id;
    let proof = app.handles.envelope.prove(deadline, id).await??;
    let proof = proof.ok_or_else(|| unknown(id))?;
    Ok(([(CONTENT_TYPE, TEXT)], proof.to_string()).into_response())
}

/// What the log has of the envelope of this id, or of the answer with this id. Another user's is unknown.
async fn logged(
    app: &App,
    deadline: Deadline,
    client: ClientAddr,
    id: Result<Path<String>, PathRejection>,
) -> Result<LoggedEnvelope, ApiError> {
    let id = id_in_path(id)?;
    let logged = app.handles.envelope.find(deadline, id).await??;
    let may_read =
        |it: &LoggedEnvelope| app.handles.accounts.budgets().may_read(client, it.owner.as_deref());
    logged.filter(may_read).ok_or_else(|| unknown(id))
}

fn id_in_path(id: Result<Path<String>, PathRejection>) -> Result<EnvelopeId, ApiError> {
    let Path(id) = id?;
    EnvelopeId::of_answer(&id).map_or_else(|| envelope_id("id", &id), Ok)
}

fn unknown(id: EnvelopeId) -> ApiError {
    let error = format!(
        "this node made no envelope {id} for this caller; the node's token finds those of all"
    );
    ApiError::new(StatusCode::NOT_FOUND, "ENVELOPE_UNKNOWN", error)
}

/// The envelopes to erase. Give exactly one field.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "key": "alice" })))]
pub(super) struct EraseRequest {
    /// Ids of envelopes or of answers.
    ids: Option<Vec<String>>,
    /// Name of an API key, also of a revoked one: all its answers.
    key: Option<String>,
    /// True for every envelope.
    all: Option<bool>,
}

/// The result of an erasure.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Erased {
    /// Envelopes that were stored and no longer are.
    erased: u64,
}

/// Erases envelopes.
///
/// Afterwards their text is in no file of the store. Their hashes stay, so the transparency log and copies that
/// clients hold remain valid. The store is rewritten, which takes as much free space as it has data.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelopes/erase",
    request_body = EraseRequest,
    responses(
        (status = 200, body = Erased),
        (status = 404, description = "There is no such envelope or key; nothing was erased."),
        (status = 507, description = "There is too little room on the disk to rewrite the store (`DISK_FULL`)."),
    ),
)]
pub(super) async fn erase(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    RequestClient(client): RequestClient,
    Body(request): Body<EraseRequest>,
) -> Result<Json<Erased>, ApiError> {
    let mut unknown_key = None;
    let erasure = match (request.ids, request.key, request.all) {
        (Some(texts), None, None) => {
            let mut ids = Vec::new();
            for text in texts {
                let id = logged(&app, deadline, client, Ok(Path(text))).await?.head.id;
                ids.extend((0..).take(ANSWERS_MAX).map(|index| id.of_choice(index)));
            }
            Erasure::Ids(ids)
        }
        (None, Some(name), None) => {
            let known = app.handles.accounts.budgets().key(&name).map(|key| key.account());
            unknown_key = known.is_err().then(|| name.clone());
            Erasure::Owner(known.unwrap_or_else(|_| key_account(&name)))
        }
        (None, None, Some(true)) => Erasure::All,
        _ => {
            return Err(ApiError::invalid(
                "INVALID_FIELD",
                "give exactly one of: ids, key, all (true)",
            ));
        }
    };
    // First, so that the rewrite covers them: they are copies of answers that members gave.
    app.handles.gossip.forget_evidence(deadline).await??;
    let erased = app.handles.envelope.erase(deadline, erasure).await??;
    if let Some(name) = unknown_key.filter(|_| erased == 0) {
        let error =
            format!("there is no key {name:?}, and no stored answer of a revoked key of that name");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "KEY_UNKNOWN", error));
    }
    Ok(Json(Erased { erased }))
}

/// What may be asked of `GET /pci/envelopes`.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct LogQuery {
    /// Entries, and 50 unless told otherwise.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// Only envelopes of this time and later.
    #[param(value_type = TimeText, required = false)]
    since: Option<String>,
    /// The last id of the page before.
    #[param(value_type = EnvelopeIdText, required = false)]
    after: Option<String>,
}

/// Lists the envelopes that were made here.
///
/// Newest first. `next` is what to give as `after` for more, or null.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelopes",
    params(LogQuery),
    responses((status = 200, body = LogPage)),
)]
pub(super) async fn log(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<LogQuery>, QueryRejection>,
) -> Result<Json<Value>, ApiError> {
    let Query(query) = query?;
    let page = query.page()?;
    let limit = page.limit;
    let heads = app.handles.envelope.log(deadline, page);
    let heads = heads.await??;
    let next = next_after(&heads, limit, |last| last.id.to_string());
    let entries: Vec<Value> = heads.iter().map(EnvelopeHead::to_json).collect();
    Ok(Json(json!({ "envelopes": entries, "next": next })))
}

impl LogQuery {
    fn page(&self) -> Result<LogRange, ApiError> {
        let limit = page_limit(self.limit, PAGE_MAX)?;
        let since = self.since.as_deref().map(str::parse::<jiff::Timestamp>).transpose();
        let since = since.map_err(|_| {
            let error = "since is a time such as 2026-01-31T12:00:00Z";
            ApiError::invalid("INVALID_TIME", error).with_details("since")
        })?;
        let after = self.after.as_deref().map(|id| envelope_id("after", id)).transpose()?;
        Ok(LogRange { limit, since_ms: since.map_or(i64::MIN, |at| at.as_millisecond()), after })
    }
}

fn envelope_id(name: &str, text: &str) -> Result<EnvelopeId, ApiError> {
    EnvelopeId::from_text(text)
        .ok_or_else(|| invalid_hex(name, &"an envelope id is pci_ and 32 lower-case hex digits"))
}

/// What no reader takes for JSON is a malformed request. What only the strict reader refuses is an
/// envelope that is not valid.
fn check_is_json(body: &[u8]) -> Result<(), ApiError> {
    match body::parse(body) {
        Err(error) if !is_json(error.problem) => Err(body::malformed(error)),
        _ => Ok(()),
    }
}

/// Whether other readers would take it for JSON.
fn is_json(problem: JsonProblem) -> bool {
    match problem {
        JsonProblem::Utf8 | JsonProblem::Syntax(_) | JsonProblem::Trailing => false,
        JsonProblem::RepeatedKey
        | JsonProblem::UnsafeInteger
        | JsonProblem::NumberRange
        | JsonProblem::LoneSurrogate
        | JsonProblem::Depth(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::error_shape::ErrorShape;

    const HASH: &str = "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664";

    fn parsed(text: &str) -> Result<RequestedHeader, (u16, &'static str, Value)> {
        let request: CreateRequest = body::from_json(ErrorShape::Own, text.as_bytes()).unwrap();
        RequestedHeader::of(&request).map_err(|error| {
            (error.status().as_u16(), error.code(), error.to_json("")["details"].clone())
        })
    }

    #[test]
    fn a_header_has_the_defaults_of_the_contract() {
        let bare = parsed("{\"payload\":null}").unwrap();
        assert_eq!(bare, RequestedHeader { ttl_s: 3600, audience: None, provenance: vec![] });
        let given = format!(
            "{{\"payload\":1,\"ttl\":1,\"audience\":\"{}\",\
             \"provenance\":[{{\"id\":\"pci_{}\",\"content_hash\":\"{HASH}\"}}]}}",
            &HASH[..32],
            &HASH[..32],
        );
        let header = parsed(&given).unwrap();
        assert_eq!((header.ttl_s, header.provenance.len()), (1, 1));
        assert_eq!(header.audience.unwrap().to_hex(), HASH[..32]);
    }

    #[test]
    fn a_value_out_of_range_is_named() {
        for ttl in ["0", "-1", "3601", "4294967297", "9007199254740991"] {
            let told = parsed(&format!("{{\"payload\":1,\"ttl\":{ttl}}}"));
            assert_eq!(told, Err((400, "INVALID_TTL", "$.ttl".into())));
        }
        for audience in ["", "node_79b5562e", "\u{e9}\u{e9}", &HASH.to_uppercase()[..32]] {
            let told = parsed(&format!("{{\"payload\":1,\"audience\":\"{audience}\"}}"));
            assert_eq!(told, Err((400, "INVALID_HEX", "$.audience".into())));
        }
        for id in ["", "pci_", "pci_12", "79b5562e8fe654f94078b112e8a98ba7", "pci_\u{6f22}"] {
            let told = parsed(&format!(
                "{{\"payload\":1,\"provenance\":[{{\"id\":\"{id}\",\"content_hash\":\"{HASH}\"}}]}}"
            ));
            assert_eq!(told, Err((400, "INVALID_HEX", "$.provenance[0].id".into())), "{id}");
        }
    }

    #[test]
    fn what_other_readers_take_for_json_is_left_to_the_verdict() {
        for text in ["{}", "[]", "1", "{\"a\":1,\"a\":1}", "{\"a\":1e999}", "[\"\\ud800\"]"] {
            assert!(check_is_json(text.as_bytes()).is_ok(), "{text}");
        }
        for text in ["", "{", "{}{}", "x", "{\"envelope\":}"] {
            assert_eq!(
                check_is_json(text.as_bytes()).unwrap_err().code(),
                "INVALID_JSON",
                "{text}"
            );
        }
    }
}
