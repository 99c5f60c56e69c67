//! Baseline server: plain axum doing the same work in its handlers, without limits, actors, logging or metrics.

use std::io::{self, Write as _};
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bizra_gates::constitution::Constitution;
use bizra_gates::gate;
use bizra_gates::gate::{GateContext, GateInput, GateVerdict};
use bizra_gates::profile::GateProfile;
use bizra_gates::score::Score;
use bizra_proof::digest::domain_separated_digest;
use bytes::Bytes;
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;

#[derive(Debug)]
struct BareState {
    health: Bytes,
    key: SigningKey,
    constitution: Constitution,
}

/// Serves on any free port until killed, and prints the address to standard output.
pub(crate) fn serve(health_path: &str) -> io::Result<()> {
    let health = Bytes::from(std::fs::read(health_path)?);
    let (key, constitution) = (SigningKey::from_bytes(&[7; 32]), Constitution::default());
    let state = Arc::new(BareState { health, key, constitution });
    let app = Router::new()
        .route("/health", get(status))
        .route("/verify", post(verify))
        .route("/sign", post(sign))
        .route("/check", post(check))
        .with_state(state);
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut out = io::stdout();
        writeln!(out, "{}", listener.local_addr()?)?;
        out.flush()?;
        axum::serve(listener, app).await
    })
}

async fn status(State(state): State<Arc<BareState>>) -> Response {
    let json = HeaderValue::from_static("application/json");
    ([(CONTENT_TYPE, json)], state.health.clone()).into_response()
}

#[derive(Deserialize)]
struct BareVerifyRequest {
    message: String,
    signature: String,
    public_key: String,
}

#[derive(Serialize)]
struct BareVerifyResponse {
    valid: bool,
    reason: Option<&'static str>,
}

async fn verify(Json(request): Json<BareVerifyRequest>) -> Json<BareVerifyResponse> {
    let is_valid = || {
        let mut key = [0; 32];
        base16ct::lower::decode(&request.public_key, &mut key).ok()?;
        let mut signature = [0; 64];
        base16ct::lower::decode(&request.signature, &mut signature).ok()?;
        let key = VerifyingKey::from_bytes(&key).ok()?;
        let digest = domain_separated_digest(request.message.as_bytes()).to_hex();
        key.verify_strict(digest.as_bytes(), &Signature::from_bytes(&signature)).ok()
    };
    let valid = is_valid().is_some();
    Json(BareVerifyResponse { valid, reason: (!valid).then_some("no") })
}

#[derive(Deserialize)]
struct BareSignRequest {
    message: String,
}

#[derive(Serialize)]
struct BareSignResponse {
    signature: String,
    public_key: String,
    node_id: String,
}

async fn sign(
    State(state): State<Arc<BareState>>,
    Json(request): Json<BareSignRequest>,
) -> Json<BareSignResponse> {
    let digest = domain_separated_digest(request.message.as_bytes()).to_hex();
    let signature = state.key.sign(digest.as_bytes());
    let public_key = state.key.verifying_key().to_bytes();
    Json(BareSignResponse {
        signature: base16ct::lower::encode_string(&signature.to_bytes()),
        public_key: base16ct::lower::encode_string(&public_key),
        node_id: base16ct::lower::encode_string(&public_key[..16]),
    })
}

#[derive(Deserialize)]
struct BareCheckRequest {
    content: String,
    snr_score: f64,
    ihsan_score: f64,
}

#[derive(Serialize)]
struct BareCheckResponse {
    passed: bool,
    code: Option<&'static str>,
    results: Vec<BareGateResult>,
    constitution_digest: String,
}

#[derive(Serialize)]
struct BareGateResult {
    gate: &'static str,
    passed: bool,
    score: Option<f64>,
    threshold: Option<f64>,
    source: &'static str,
}

async fn check(
    State(state): State<Arc<BareState>>,
    Json(request): Json<BareCheckRequest>,
) -> Result<Json<BareCheckResponse>, StatusCode> {
    let score = |value| Score::try_from(value).map_err(|_| StatusCode::BAD_REQUEST);
    let mut input = GateInput::from_plain_text(request.content);
    input.snr_claim = Some(score(request.snr_score)?);
    input.ihsan_claim = Some(score(request.ihsan_score)?);

    let context = GateContext::default();
    let receipt = gate::run(&state.constitution, GateProfile::Check, input, &context);
    let to_result = |verdict: &GateVerdict| BareGateResult {
        gate: verdict.gate.as_str(),
        passed: verdict.passed,
        score: verdict.score.map(Score::value),
        threshold: verdict.threshold.map(Score::value),
        source: verdict.source.as_str(),
    };
    Ok(Json(BareCheckResponse {
        passed: receipt.passed(),
        code: receipt.rejection_code().map(|code| code.as_str()),
        results: receipt.verdicts().iter().map(to_result).collect(),
        constitution_digest: receipt.constitution_digest().to_string(),
    }))
}
