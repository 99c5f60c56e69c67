//! Endpoints for user preferences, such as answer style. They are learned from each user's observed choices and added
//! to system prompts.

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_domain::preference;
use bizra_domain::preference::{
    InvalidPreference, PAGE_MAX, PreferenceKind, PreferenceSetting, PreferenceSubjectId,
    PreferenceSubjectPagination, PreferenceWithConfidence, PreferencesToDelete,
    ValidatedPreference, append_preferences,
};
use bizra_gates::score::Score;
use bizra_proof::reject::RejectCode;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::openapi::forms::{
    PreferenceEffectName, PreferenceTypeName, SubjectText, TimeText,
};
use crate::http::page::{next_cursor, validate_page_size};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;
use crate::messages::preferences::PreferencesError;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [
                routes!(list_preference_subjects),
                routes!(list_subject_preferences),
                routes!(preview_system_prompt),
            ],
        ),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Act,
            [routes!(record_choice), routes!(delete_preferences)],
        ),
    ]
}

/// Request to record one observed choice of a user (the subject), such as a formal answer style.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PreferenceObservation,
    examples(json!({ "subject": "ann", "type": "style", "value": "formal" })))]
pub(super) struct RecordPreferenceRequest {
    /// Subject (user name) that made the choice.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Category of the preference, such as `style` or `custom`.
    r#type: String,
    /// Name of a custom preference: at most three words of `a-z` and `0-9`, joined by `_`. For other preference types,
    /// omit it; the value `response` is accepted and ignored.
    key: Option<String>,
    /// Chosen value: one of the predefined values of the preference type, or at most three plain words for a custom
    /// preference. Values that resemble a model instruction, a secret or personal data are rejected.
    value: String,
}

/// A learned user preference: one observed value with its confidence.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = Preference, examples(json!({
    "type": "style",
    "key": null,
    "value": "formal",
    "confidence": 0.704755,
    "observations": 6,
    "active": true,
    "observed_at": "2026-01-31T12:00:00.000Z",
})))]
pub(super) struct PreferenceResponse {
    /// Preference type.
    #[schema(value_type = PreferenceTypeName)]
    r#type: &'static str,
    /// Name of a custom preference; null for other types.
    #[schema(required)]
    key: Option<String>,
    /// Preferred value.
    value: String,
    /// Confidence that the user prefers this value. Starts at 0.5, rises with each observation of this value, and falls with
    /// each observation of another.
    #[schema(value_type = Score)]
    confidence: f64,
    /// Number of times the user was observed to choose this value.
    observations: u64,
    /// True if this value is added to the user's system prompts. A value becomes active at a confidence of 0.7; to
    /// replace an active value, it must also exceed that value's confidence by 0.1.
    active: bool,
    /// Time of the last observation.
    #[schema(value_type = TimeText)]
    observed_at: String,
}

impl From<PreferenceWithConfidence> for PreferenceResponse {
    fn from(entry: PreferenceWithConfidence) -> Self {
        let slot = entry.choice.setting();
        Self {
            r#type: slot.kind().as_str(),
            key: slot.key().map(str::to_owned),
            value: entry.choice.value().to_owned(),
            confidence: entry.confidence,
            observations: entry.observations,
            active: entry.is_active,
            observed_at: entry.observed_at(),
        }
    }
}

/// Result of recording a user's choice: its effect and the updated preference.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreferenceObserved)]
pub(super) struct RecordPreferenceResponse {
    /// Subject (user name) that made the choice.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Effect of the recorded choice on the preference, such as adding or activating a value.
    #[schema(value_type = PreferenceEffectName)]
    effect: &'static str,
    /// Updated preference.
    #[serde(flatten)]
    preference: PreferenceResponse,
}

/// Records that a subject (a user) chose a preference value, such as a formal answer style.
///
/// A value becomes active after six consecutive observations, and stays active after a single observation of another value.
/// An active value is one that is added to system prompts. Not idempotent: a repeated request counts twice.
#[utoipa::path(
    post,
    path = "/api/v1/preferences/observe",
    request_body = RecordPreferenceRequest,
    responses(
        (status = 200, body = RecordPreferenceResponse),
        (status = 403, description = "The value resembles an instruction, a secret or personal \
                                      data (`PREFERENCE_REFUSED`), or the host or origin is not \
                                      allowed."),
        (status = 409, description = "The limit on subjects, or on this subject's custom preferences, \
                                      is reached (`PREFERENCES_FULL`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn record_choice(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<RecordPreferenceRequest>,
) -> Result<Json<RecordPreferenceResponse>, ApiError> {
    let RecordPreferenceRequest { subject, r#type, key, value } = request;
    let subject = parse_preference_subject_id("$.subject", &subject)?;
    let slot = PreferenceSetting::parse(PreferenceKind::parse(&r#type)?, key.as_deref())?;
    let choice = ValidatedPreference::parse(slot, &value)?;
    let observed = app.handles.preferences.observe(deadline, subject.clone(), choice).await??;
    Ok(Json(RecordPreferenceResponse {
        subject: subject.to_string(),
        effect: observed.effect.as_str(),
        preference: observed.entry.into(),
    }))
}

/// All learned preferences of one subject (a user).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreferencesOfSubject)]
pub(super) struct PreferencesOfSubject {
    /// Name of the subject (user) that the preferences belong to.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Observed values, grouped by type, with the active one first and the rest by descending confidence. Empty for an
    /// unknown subject.
    preferences: Vec<PreferenceResponse>,
}

/// Lists the learned preferences of a subject (a user).
#[utoipa::path(
    get,
    path = "/api/v1/preferences/of/{subject}",
    params(("subject" = SubjectText, Path, description = "Subject name.")),
    responses((status = 200, body = PreferencesOfSubject)),
)]
pub(super) async fn list_subject_preferences(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    subject: Result<Path<String>, PathRejection>,
) -> Result<Json<PreferencesOfSubject>, ApiError> {
    let Path(subject) = subject?;
    let subject = parse_preference_subject_id("subject", &subject)?;
    let profile = app.handles.preferences.find(deadline, subject.clone()).await??;
    let preferences = profile.entries().into_iter().map(PreferenceResponse::from).collect();
    Ok(Json(PreferencesOfSubject { subject: subject.to_string(), preferences }))
}

/// Pagination parameters for listing the subjects (users) that have preferences.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PreferenceSubjectsQuery {
    /// Page size. Default: 50.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// Pagination cursor: the last subject (user name) of the previous page.
    #[param(value_type = SubjectText, required = false)]
    after: Option<String>,
}

/// Name and preference counts of one subject (a user), as returned in lists.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreferenceSubject)]
pub(super) struct PreferenceSubjectSummary {
    /// Name of the subject (user) that the preferences belong to.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Number of distinct preference values observed for this user.
    values: usize,
    /// Number of this user's preference values that are added to system prompts.
    active: usize,
}

/// One page of the subjects (users) that have stored preferences.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreferenceSubjects,
    examples(json!({ "subjects": [{ "subject": "ann", "values": 3, "active": 1 }], "next": null })))]
pub(super) struct PreferenceSubjectPage {
    /// Up to `limit` subjects (users), with their preference counts.
    subjects: Vec<PreferenceSubjectSummary>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<SubjectText>, required)]
    next: Option<String>,
}

/// Lists the subjects (users) that have preferences, by name.
#[utoipa::path(
    get,
    path = "/api/v1/preferences",
    params(PreferenceSubjectsQuery),
    responses((status = 200, body = PreferenceSubjectPage)),
)]
pub(super) async fn list_preference_subjects(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<PreferenceSubjectsQuery>, QueryRejection>,
) -> Result<Json<PreferenceSubjectPage>, ApiError> {
    let Query(PreferenceSubjectsQuery { limit, after }) = query?;
    let limit = validate_page_size(limit, PAGE_MAX)?;
    let after = after.map(|after| parse_preference_subject_id("after", &after)).transpose()?;
    let page = PreferenceSubjectPagination { limit, after };
    let found = app.handles.preferences.list(deadline, page).await??;
    let listed = found.into_iter().map(|(subject, profile)| PreferenceSubjectSummary {
        subject: subject.to_string(),
        values: profile.len(),
        active: profile.active_entries().len(),
    });
    let subjects: Vec<PreferenceSubjectSummary> = listed.collect();
    let next = next_cursor(&subjects, limit, |last| last.subject.clone());
    Ok(Json(PreferenceSubjectPage { subjects, next }))
}

/// Request to delete some or all learned preferences of a user.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PreferenceForgetRequest, examples(json!({ "subject": "ann", "type": "style" })))]
pub(super) struct DeletePreferencesRequest {
    /// Name of the subject (user) whose preferences to delete.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Preference type to delete. Default: all types.
    #[schema(value_type = Option<PreferenceTypeName>)]
    r#type: Option<String>,
    /// Name of the custom preference to delete. Requires type `custom`.
    key: Option<String>,
}

/// Result of deleting preferences.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreferenceForgotten, examples(json!({ "subject": "ann", "forgotten": 3 })))]
pub(super) struct DeletePreferencesResponse {
    /// Name of the subject (user) whose preferences were deleted.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Number of preference values deleted.
    forgotten: usize,
}

/// Deletes some or all preferences of a subject (a user).
#[utoipa::path(
    post,
    path = "/api/v1/preferences/forget",
    request_body = DeletePreferencesRequest,
    responses((status = 200, body = DeletePreferencesResponse)),
)]
pub(super) async fn delete_preferences(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<DeletePreferencesRequest>,
) -> Result<Json<DeletePreferencesResponse>, ApiError> {
    let DeletePreferencesRequest { subject, r#type, key } = request;
    let subject = parse_preference_subject_id("$.subject", &subject)?;
    let kind = r#type.as_deref().map(PreferenceKind::parse).transpose()?;
    let selection = match (kind, key) {
        (None, None) => PreferencesToDelete::All,
        (None, Some(_)) => {
            let error = "`key` names a custom preference, so `type` must be custom";
            return Err(ApiError::bad_request("INVALID_PREFERENCE", error).with_details("$.type"));
        }
        (Some(kind), None) => PreferencesToDelete::Kind(kind),
        (Some(kind), Some(key)) => {
            PreferencesToDelete::Slot(PreferenceSetting::parse(kind, Some(&key))?)
        }
    };
    let forgotten = app.handles.preferences.forget(deadline, subject.clone(), selection).await??;
    Ok(Json(DeletePreferencesResponse { subject: subject.to_string(), forgotten }))
}

/// Request to append a subject's preferences to a system prompt.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PreferenceApplyRequest,
    examples(json!({ "subject": "ann", "system": "You are a careful assistant." })))]
pub(super) struct PromptPreviewRequest {
    /// Name of the subject (user) whose preferences to append.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// System prompt, which precedes the preferences.
    system: Option<String>,
}

/// Preferences that were, or would be, added to a system prompt.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = PreferencesApplied)]
pub(super) struct AppliedPreferences {
    /// Name of the subject (user) that the preferences belong to.
    #[schema(value_type = SubjectText)]
    subject: String,
    /// Text appended to the system prompt; null if no preference is active.
    #[schema(required)]
    text: Option<String>,
    /// Preferences included in the text, in order.
    applied: Vec<PreferenceResponse>,
    /// Number of active preferences omitted because of the length limit.
    left_out: usize,
}

/// System prompt with preferences appended.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PreferencesRendered)]
pub(super) struct PromptPreviewResponse {
    /// Resulting system prompt; null if empty.
    #[schema(required)]
    system: Option<String>,
    /// User preferences that were appended to the system prompt.
    #[serde(flatten)]
    applied: AppliedPreferences,
}

/// Previews a system prompt with a subject's preferences appended.
///
/// Returns the same text that `inference/generate` uses with `preferences_of`, without generating anything.
#[utoipa::path(
    post,
    path = "/api/v1/preferences/apply",
    request_body = PromptPreviewRequest,
    responses((status = 200, body = PromptPreviewResponse)),
)]
pub(super) async fn preview_system_prompt(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<PromptPreviewRequest>,
) -> Result<Json<PromptPreviewResponse>, ApiError> {
    let (system, applied) = add_preferences_to_system_prompt(
        &app,
        deadline,
        "$.subject",
        &request.subject,
        request.system,
    )
    .await?;
    Ok(Json(PromptPreviewResponse { system, applied }))
}

/// Appends a subject's preferences to `system`, and returns the result and the applied preferences. The appended text does
/// not count against the prompt length limit. `json_path` is the subject's JSON path, for errors.
///
/// # Errors
/// 400 for an invalid subject name, and errors of the preferences actor.
pub(super) async fn add_preferences_to_system_prompt(
    app: &AppState,
    deadline: Deadline,
    json_path: &str,
    subject: &str,
    system: Option<String>,
) -> Result<(Option<String>, AppliedPreferences), ApiError> {
    let subject = parse_preference_subject_id(json_path, subject)?;
    let preference::RenderedPreferences { text, included: told, left_out } =
        app.handles.preferences.render(deadline, subject.clone()).await??;
    let system = append_preferences(system, text.as_deref());
    let applied = told.into_iter().map(PreferenceResponse::from).collect();
    Ok((system, AppliedPreferences { subject: subject.to_string(), text, applied, left_out }))
}

fn parse_preference_subject_id(
    json_path: &str,
    name: &str,
) -> Result<PreferenceSubjectId, ApiError> {
    PreferenceSubjectId::parse(name).map_err(|error| {
        ApiError::bad_request("INVALID_SUBJECT", error.to_string()).with_details(json_path)
    })
}

impl From<InvalidPreference> for ApiError {
    fn from(error: InvalidPreference) -> Self {
        let place = format!("$.{}", error.field());
        match error {
            InvalidPreference::Harmful { .. } => {
                Self::forbidden("PREFERENCE_REFUSED", error.to_string())
            }
            _ => Self::bad_request("INVALID_PREFERENCE", error.to_string()),
        }
        .with_details(place)
    }
}

impl From<PreferencesError> for ApiError {
    fn from(error: PreferencesError) -> Self {
        let text = error.to_string();
        match error {
            PreferencesError::Full(_) => Self::new(StatusCode::CONFLICT, "PREFERENCES_FULL", text),
            PreferencesError::DiskFull(_) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", text)
                    .with_details(RejectCode::RejectQuota.as_str())
            }
            PreferencesError::Unavailable(inner) => Self::unavailable(
                "PREFERENCES_UNAVAILABLE",
                "preferences are temporarily unavailable",
            )
            .with_log_reason(inner),
        }
    }
}
