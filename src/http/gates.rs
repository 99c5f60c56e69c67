//! Endpoint that runs the gates on caller-supplied content.

use axum::Json;
use axum::extract::State;
use bizra_api::gates::{GatesCheckRequest, GatesCheckResponse};
use bizra_gates::gate::{ContentMetadata, ContentType, GateInput, SOURCES_MAX};
use bizra_gates::profile::GateProfile;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::constitution::parse_score;
use crate::http::error::ApiError;
use crate::http::identity::decode_text_or_base64_field;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(check)],
        )
        .allow_guests(),
    ]
}

/// Runs the gates on the given content.
///
/// The verdict is in the response body; the status is 200 even if the content did not pass.
#[utoipa::path(
    post,
    path = "/api/v1/pci/gates/check",
    request_body = GatesCheckRequest,
    responses((status = 200, body = GatesCheckResponse)),
)]
pub(super) async fn check(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<GatesCheckRequest>,
) -> Result<Json<GatesCheckResponse>, ApiError> {
    let profile = parse_profile(request.profile.as_deref())?;
    let is_envelope = request.sender_id.is_some() || request.envelope_id.is_some();
    let input = GateInput {
        content_type: parse_content_type(request.content_type.as_deref(), is_envelope)?,
        content: decode_text_or_base64_field("content", request.content, request.content_b64)?,
        snr_claim: parse_score("snr_score", request.snr_score)?,
        ihsan_claim: parse_score("ihsan_score", request.ihsan_score)?,
        metadata: validate_grounding_sources(request.sources)?,
    };
    let mut receipts = app.handles.gate_chain.check(deadline, profile, vec![input]).await?.receipts;
    let receipt = receipts.pop().ok_or_else(|| {
        ApiError::internal("the gate chain returned no receipt (verdicts) for the checked content")
    })?;
    Ok(Json(receipt.into()))
}

fn parse_profile(name: Option<&str>) -> Result<GateProfile, ApiError> {
    name.map_or(Some(GateProfile::Check), GateProfile::from_name).ok_or_else(|| {
        let valid_names = GateProfile::ALL.map(GateProfile::as_str).join(", ");
        ApiError::bad_request("UNKNOWN_PROFILE", format!("profile must be one of: {valid_names}"))
            .with_details("$.profile")
    })
}

/// Validates the request's `sources` (texts that should support the content) and wraps them as input for the gates;
/// `None` if there are none.
fn validate_grounding_sources(
    requested_sources: Option<Vec<String>>,
) -> Result<Option<Box<ContentMetadata>>, ApiError> {
    let Some(sources) = requested_sources.filter(|sources| !sources.is_empty()) else {
        return Ok(None);
    };
    if sources.len() > SOURCES_MAX {
        let error = format!("at most {SOURCES_MAX} sources are allowed per gate check");
        return Err(ApiError::bad_request("OUT_OF_RANGE", error).with_details("$.sources"));
    }
    Ok(Some(Box::new(ContentMetadata { sources, ..ContentMetadata::default() })))
}

fn parse_content_type(requested: Option<&str>, is_envelope: bool) -> Result<ContentType, ApiError> {
    let Some(content_type) = requested else {
        return Ok(if is_envelope { ContentType::Json } else { ContentType::Text });
    };
    let essence = content_type.split(';').next().unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        Ok(ContentType::Json)
    } else if essence.eq_ignore_ascii_case("text/plain") {
        Ok(ContentType::Text)
    } else {
        let error = "content_type must be text/plain or application/json";
        Err(ApiError::bad_request("UNKNOWN_CONTENT_TYPE", error).with_details("$.content_type"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_defaults_to_text_or_to_json_for_envelopes() {
        use ContentType::{Json, Text};
        for (content_type, is_envelope, expected) in [
            (None, false, Text),
            (None, true, Json),
            (Some("text/plain"), true, Text),
            (Some("text/plain; charset=utf-8"), false, Text),
            (Some("application/json"), false, Json),
            (Some("Application/JSON;x=1"), true, Json),
        ] {
            assert_eq!(
                parse_content_type(content_type, is_envelope).unwrap(),
                expected,
                "{content_type:?}"
            );
        }
        for content_type in ["", "text/html", "json", "\u{e9}"] {
            assert_eq!(
                parse_content_type(Some(content_type), false).unwrap_err().status().as_u16(),
                400
            );
        }
    }

    #[test]
    fn sources_are_bounded() {
        assert!(validate_grounding_sources(None).unwrap().is_none());
        assert!(validate_grounding_sources(Some(vec![])).unwrap().is_none());
        let validate = |count| validate_grounding_sources(Some(vec!["x".to_owned(); count]));
        assert_eq!(validate(SOURCES_MAX).unwrap().unwrap().sources.len(), SOURCES_MAX);
        assert_eq!(validate(SOURCES_MAX + 1).unwrap_err().code(), "OUT_OF_RANGE");
    }

    #[test]
    fn parses_known_profiles_and_rejects_others() {
        assert_eq!(parse_profile(None).unwrap(), GateProfile::Check);
        assert_eq!(parse_profile(Some("inference-output")).unwrap(), GateProfile::InferenceOutput);
        assert_eq!(parse_profile(Some("Check")).unwrap_err().code(), "UNKNOWN_PROFILE");
    }
}
