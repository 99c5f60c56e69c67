//! Endpoints for signing keys and signatures. Secret keys are never exported or imported over HTTP, even encrypted, so
//! that brief access to the token is not enough to steal one. Use `bizra identity` for that.

use axum::Json;
use axum::extract::State;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_api::identity::{
    ActivateIdentityRequest, IdentityGenerateRequest, IdentityResponse, KeystoreResponse,
    MessageSignature, RotateIdentityRequest, SignRequest, SignatureVerdict, SignatureVerifyRequest,
    SigningKeyWithRotationRecord,
};
use bizra_os::clock;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{
    IdentityInfo, SignaturePurpose, SignatureVerificationInput, SignatureWithSigner,
};
use bytes::Bytes;
use hyper::StatusCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::{JsonBody, OptionalBody};
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list), routes!(verify)],
        )
        .allow_guests(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(generate), routes!(activate), routes!(rotate), routes!(sign)],
        ),
    ]
}

/// Lists the node's identities (Ed25519 signing keys).
///
/// Returns labels, public keys and rotation records. Nothing in the response is secret.
#[utoipa::path(get, path = "/api/v1/identity", responses((status = 200, body = KeystoreResponse)))]
pub(super) async fn list(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<KeystoreResponse>, ApiError> {
    let identities = app.handles.identity.list(deadline).await?;
    let with_rotation = |info: IdentityInfo| SigningKeyWithRotationRecord {
        rotation: info.rotation.as_ref().map(|record| record.to_json()),
        identity: info.into(),
    };
    Ok(Json(KeystoreResponse { identities: identities.into_iter().map(with_rotation).collect() }))
}

/// Makes another key the active signing key.
#[utoipa::path(
    post,
    path = "/api/v1/identity/activate",
    request_body = ActivateIdentityRequest,
    responses(
        (status = 200, body = IdentityResponse),
        (status = 404, description = "Key not found in the keystore."),
        (status = 409, description = "The key was retired by a rotation and can no longer sign."),
    ),
)]
pub(super) async fn activate(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<ActivateIdentityRequest>,
) -> Result<Json<IdentityResponse>, ApiError> {
    let id = NodeId::from_hex(&request.node_id).map_err(|error| {
        ApiError::bad_request("INVALID_NODE_ID", error.to_string()).with_details("$.node_id")
    })?;
    Ok(Json(app.handles.identity.activate(deadline, id).await??.into()))
}

/// Rotates the active signing key.
///
/// Both the old and the new key sign the rotation record. The old key is then retired.
#[utoipa::path(
    post,
    path = "/api/v1/identity/rotate",
    request_body = Option<RotateIdentityRequest>,
    responses(
        (status = 200, body = SigningKeyWithRotationRecord),
        (status = 409, description = "The keystore is full."),
    ),
)]
pub(super) async fn rotate(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    OptionalBody(request): OptionalBody<RotateIdentityRequest>,
) -> Result<Json<SigningKeyWithRotationRecord>, ApiError> {
    let at_ms = clock::now_ms();
    let rotated = app.handles.identity.rotate(deadline, request.label.clone(), at_ms).await??;
    let rotation = Some(rotated.rotation.to_json());
    Ok(Json(SigningKeyWithRotationRecord { identity: rotated.new.into(), rotation }))
}

/// Generates a signing key.
///
/// The secret key stays on the node, and the previous key stays in the keystore.
#[utoipa::path(
    post,
    path = "/api/v1/identity/generate",
    request_body = Option<IdentityGenerateRequest>,
    responses(
        (status = 200, body = IdentityResponse),
        (status = 409, description = "The keystore is full."),
    ),
)]
pub(super) async fn generate(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    OptionalBody(request): OptionalBody<IdentityGenerateRequest>,
) -> Result<Json<IdentityResponse>, ApiError> {
    let IdentityGenerateRequest { label, activate } = request;
    Ok(Json(
        app.handles.identity.generate(deadline, label, activate.unwrap_or(true)).await??.into(),
    ))
}

/// Signs a message.
///
/// Uses the active key. The signature is domain-separated, so it is never valid as an envelope signature.
/// `docs/signatures.md` shows how to verify it without this node.
#[utoipa::path(
    post,
    path = "/api/v1/identity/sign",
    request_body = SignRequest,
    responses((status = 200, body = MessageSignature)),
)]
pub(super) async fn sign(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<SignRequest>,
) -> Result<Json<MessageSignature>, ApiError> {
    let message = decode_text_or_base64_field("message", request.message, request.message_b64)?;
    let purpose = if request.raw == Some(true) {
        SignaturePurpose::RawMessage
    } else {
        SignaturePurpose::Message
    };
    let signed = sign_with_active_key(&app, deadline, purpose, message).await?;
    let SignatureWithSigner { signature, public_key, node_id } = signed;
    Ok(Json(MessageSignature {
        signature: signature.to_hex(),
        public_key: public_key.to_hex(),
        node_id: node_id.to_hex(),
    }))
}

/// Signs a message with the active key, domain-separated by `purpose`.
pub(super) async fn sign_with_active_key(
    app: &AppState,
    deadline: Deadline,
    purpose: SignaturePurpose,
    message: Bytes,
) -> Result<SignatureWithSigner, ApiError> {
    let mut signatures = app.handles.identity.sign(deadline, purpose, vec![message]).await??;
    signatures.pop().ok_or_else(|| ApiError::internal("the identity actor returned no signature"))
}

/// Verifies a signature.
///
/// Uses strict Ed25519 and accepts both forms that `/identity/sign` produces. An invalid signature returns 200 with
/// `"valid": false`.
#[utoipa::path(
    post,
    path = "/api/v1/identity/verify",
    request_body = SignatureVerifyRequest,
    responses((status = 200, body = SignatureVerdict)),
)]
pub(super) async fn verify(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<SignatureVerifyRequest>,
) -> Result<Json<SignatureVerdict>, ApiError> {
    let message = decode_text_or_base64_field("message", request.message, request.message_b64)?;
    let claim = SignatureVerificationInput {
        message,
        signature: request.signature,
        public_key: request.public_key,
    };
    let mut verdicts = app.handles.identity.verify(deadline, vec![claim]).await?;
    let verdict = verdicts.pop().ok_or_else(|| {
        ApiError::internal("the identity actor returned no signature verification result")
    })?;
    let reason = verdict.err().map(|error| error.to_string());
    Ok(Json(SignatureVerdict { valid: reason.is_none(), reason }))
}

/// Returns the bytes of a field given either as text (`name`) or as base64 (`name` with the suffix `_b64`).
///
/// # Errors
/// 422 if neither is given; 400 if both are given or the base64 is invalid.
pub(super) fn decode_text_or_base64_field(
    name: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Bytes, ApiError> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => BASE64_STANDARD.decode(base64).map(Bytes::from).map_err(|error| {
            ApiError::bad_request("INVALID_BASE64", format!("{name}_b64 is not base64: {error}"))
                .with_details(format!("$.{name}_b64"))
        }),
        (None, None) => Err(ApiError::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "INVALID_FIELD",
            format!("missing field `{name}` or `{name}_b64`"),
        )
        .with_details("$")),
        (Some(_), Some(_)) => Err(ApiError::bad_request(
            "AMBIGUOUS_FIELD",
            format!("give `{name}` or `{name}_b64`, not both"),
        )
        .with_details("$")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn field_accepts_text_or_base64_but_not_both() {
        let owned = |text: &str| Some(text.to_owned());
        let decode = |text, base64| {
            let bytes = decode_text_or_base64_field("message", text, base64);
            bytes.map_err(|error| (error.status().as_u16(), error.code()))
        };
        assert_eq!(decode(owned("\u{6f22}"), None).unwrap(), "\u{6f22}".as_bytes());
        assert_eq!(decode(owned(""), None).unwrap(), "");
        assert_eq!(decode(None, owned("AP8=")).unwrap(), &[0, 255][..]);
        assert_eq!(decode(None, None), Err((422, "INVALID_FIELD")));
        assert_eq!(decode(owned("a"), owned("AP8=")), Err((400, "AMBIGUOUS_FIELD")));
        for wrong in ["AP8", "A", "AP9=", "AP8=\n", "-_8=", "\u{e9}"] {
            assert_eq!(decode(None, owned(wrong)), Err((400, "INVALID_BASE64")), "{wrong}");
        }
    }
}
