//! Tests of the status, code and body of each error.

use bizra_api::actors::ActorState;
use bizra_proof::id::NodeId;

use super::*;
use crate::messages::addr::ActorName;

fn status_code_and_message(error: impl Into<ApiError>) -> (u16, &'static str, Value) {
    let error = error.into();
    (error.status().as_u16(), error.code(), error.to_json("id")["error"].clone())
}

#[test]
fn every_error_has_its_status_and_code() {
    let actor = ActorName::from("identity");
    let text = || "text".to_owned();
    let node = NodeId::from_public_key(&[0; 32]);
    let cases: Vec<(ApiError, u16, &str)> = vec![
        (CallError::Busy { actor: actor.clone(), capacity: 1 }.into(), 503, "ACTOR_BUSY"),
        (CallError::Down { actor: actor.clone() }.into(), 503, "ACTOR_DOWN"),
        (CallError::Timeout { actor: actor.clone() }.into(), 504, "TIMEOUT"),
        (IdentityError::Unknown(text()).into(), 404, "IDENTITY_UNKNOWN"),
        (IdentityError::Full { max: 1 }.into(), 409, "KEYSTORE_FULL"),
        (IdentityError::Retired { old: node, new: node }.into(), 409, "IDENTITY_RETIRED"),
        (IdentityError::Exists(node).into(), 409, "IDENTITY_EXISTS"),
        (IdentityError::Passphrase.into(), 403, "WRONG_PASSPHRASE"),
        (IdentityError::Export(text()).into(), 400, "INVALID_EXPORT"),
        (IdentityError::Label.into(), 400, "INVALID_LABEL"),
        (IdentityError::Batch { max: 1 }.into(), 400, "BATCH_TOO_LARGE"),
        (IdentityError::Store(text()).into(), 500, "KEYSTORE_FAILED"),
        (ModelStoreOperationError::NotFound(text()).into(), 404, "UNKNOWN_MODEL"),
        (ModelStoreOperationError::Conflict(text()).into(), 409, "MODEL_CONFLICT"),
        (ModelStoreOperationError::DiskFull(text()).into(), 507, "DISK_FULL"),
        (ModelStoreOperationError::TooManyPulls { waiting_max: 1 }.into(), 503, "PULLS_FULL"),
        (ModelStoreOperationError::Cancelled.into(), 504, "TIMEOUT"),
        (ModelStoreOperationError::Failed(text()).into(), 500, "MODELS_FAILED"),
        (SealError::Invalid(text()).into(), 400, "INVALID_ENVELOPE"),
        (SealError::Unavailable(text()).into(), 503, "ENVELOPE_UNAVAILABLE"),
        (SealError::Full(text()).into(), 507, "DISK_FULL"),
        (
            ConsensusError::Refused { code: RejectCode::RejectGateRate, reason: text() }.into(),
            403,
            "REFUSED_BY_GATES",
        ),
        (ConsensusError::DiskFull(text()).into(), 507, "DISK_FULL"),
        (ConsensusError::Unavailable(text()).into(), 503, "CONSENSUS_UNAVAILABLE"),
        (InferenceError::Unavailable(text()).into(), 503, "INFERENCE_UNAVAILABLE"),
        (InferenceError::PoolUnavailable(text()).into(), 503, "POOL_UNAVAILABLE"),
        (InferenceError::Busy { wait: Duration::ZERO }.into(), 503, "INFERENCE_BUSY"),
        (InferenceError::TooLong { tokens: 9, context: 9 }.into(), 400, "PROMPT_TOO_LONG"),
        (
            InferenceError::UnknownModel { model: text(), tier: None, available: vec![] }.into(),
            404,
            "UNKNOWN_MODEL",
        ),
        (
            InferenceError::Refused {
                code: RejectCode::RejectGateIhsan,
                reason: text(),
                receipt: Box::default(),
            }
            .into(),
            403,
            "REFUSED_BY_GATES",
        ),
        (InferenceError::DiskFull(text()).into(), 507, "DISK_FULL"),
        (InferenceError::Rejected(text()).into(), 400, "REQUEST_REJECTED"),
        (InferenceError::Timeout.into(), 504, "TIMEOUT"),
        (InferenceError::Cancelled.into(), 503, "CANCELLED"),
        (InferenceError::PeerFailed(text()).into(), 502, "PEER_FAILED"),
        (InferenceError::Failed(text()).into(), 500, "INFERENCE_FAILED"),
        (InjectFaultError::Unknown(text()).into(), 404, "ACTOR_UNKNOWN"),
        (InjectFaultError::CannotFreezeRoot.into(), 400, "UNKNOWN_FAULT"),
        (
            InjectFaultError::NotRunning { name: actor, state: ActorState::Failed }.into(),
            409,
            "ACTOR_NOT_RUNNING",
        ),
    ];
    for (error, status, code) in cases {
        assert_eq!((error.status().as_u16(), error.code()), (status, code));
        let response = error.into_response();
        let may_retry = matches!(status, 429 | 503);
        assert_eq!(response.headers().contains_key(RETRY_AFTER), may_retry, "{code}");
        let forbids_retry = response.headers().get(X_SHOULD_RETRY).is_some_and(|it| it == "false");
        assert_eq!(forbids_retry, matches!(status, 504 | 507), "{code}");
    }
}

#[test]
fn retry_after_is_clamped_to_a_few_seconds() {
    for (wait_ms, expected) in [(0, "1"), (1000, "1"), (1001, "2"), (5000, "5"), (101_000, "5")] {
        let wait = Duration::from_millis(wait_ms);
        let response = ApiError::from(InferenceError::Busy { wait }).into_response();
        assert_eq!(response.headers()[RETRY_AFTER], expected, "{wait_ms}");
    }
}

#[test]
fn prompt_too_long_error_has_the_prompt_path() {
    let error = InferenceError::TooLong { tokens: 9, context: 9 };
    assert_eq!(ApiError::from(error).to_json("id")["details"], json!("$.prompt"));
}

#[test]
fn internal_reasons_are_logged_and_not_exposed() {
    let secret = "/srv/keys/node.key: permission denied".to_owned();
    for error in [
        ApiError::from(IdentityError::Store(secret.clone())),
        ApiError::from(SealError::Unavailable(secret.clone())),
        ApiError::from(ConsensusError::Unavailable(secret.clone())),
        ApiError::from(InferenceError::Failed(secret.clone())),
        ApiError::internal(secret.clone()),
    ] {
        assert_eq!(error.log_only_reason(), Some(secret.as_str()));
        assert!(!error.to_json("id").to_string().contains("node.key"));
    }
}

#[test]
fn extra_fields_cannot_overwrite_standard_error_keys() {
    let mut extra = Map::new();
    extra.insert("status".into(), json!("unhealthy"));
    extra.insert("code".into(), json!("overwritten"));
    let json = ApiError::timeout().with_extra_body_fields(extra).to_json("id");
    assert_eq!(
        json,
        json!({
            "status": "unhealthy",
            "error": "the request timed out",
            "code": "TIMEOUT",
            "details": null,
            "request_id": "id",
        })
    );
    assert_eq!(
        status_code_and_message(InferenceError::Busy { wait: Duration::ZERO }).2,
        json!("all backends are busy")
    );
}
