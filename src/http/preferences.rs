//! Endpoints for user preferences, such as answer style. They are learned from each user's observed choices and added
//! to system prompts.

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_api::preferences::{
    AppliedPreferences, CallerPreferencesResponse, DeletePreferencesRequest,
    DeletePreferencesResponse, PreferenceResponse, PromptPreviewRequest, PromptPreviewResponse,
    RecordPreferenceRequest, RecordPreferenceResponse, SetPreferenceRequest, UserPreferenceCounts,
    UserPreferenceCountsPage, UserPreferencesResponse,
};
use bizra_api::schema::SubjectText;
use bizra_domain::ledger::ApiKeyDenial;
use bizra_domain::preference;
use bizra_domain::preference::{
    InvalidPreference, PAGE_MAX, PreferenceKind, PreferenceSetting, PreferenceSubjectId,
    PreferenceSubjectPagination, PreferencesToDelete, ValidatedPreference, append_preferences,
};
use bizra_domain::rate::ClientIdentity;
use bizra_proof::reject::RejectCode;
use hyper::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::auth::guest_not_allowed_error;
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::pagination::{next_cursor, validate_page_size};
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
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Act,
            [routes!(own_preferences), routes!(set_preference)],
        )
        .allow_api_keys(),
    ]
}

/// Returns the caller's preferences, and the values that it may choose.
#[utoipa::path(get, path = "/api/v1/preferences/own", responses((status = 200, body = CallerPreferencesResponse)))]
async fn own_preferences(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
) -> Result<Json<CallerPreferencesResponse>, ApiError> {
    let stored =
        load_preferences(&app, deadline, resolve_preference_subject(&app, client, None)?).await?;
    let permissions = app.handles.accounts.permissions(client);
    let automatic = permissions.preferences || permissions.memory;
    let choices =
        PreferenceKind::ALL.into_iter().filter(|it| *it != PreferenceKind::Custom).map(|kind| {
            let values = kind.allowed_values().iter().map(|it| it.value.to_owned());
            (kind.as_str().to_owned(), values.collect())
        });
    Ok(Json(CallerPreferencesResponse { stored, automatic, choices: choices.collect() }))
}

/// Sets or clears a preference of a subject (a user), and returns all of that user's preferences.
///
/// The value is active at once. An API key can only set its own preferences.
#[utoipa::path(
    post,
    path = "/api/v1/preferences/set",
    request_body = SetPreferenceRequest,
    responses(
        (status = 200, body = UserPreferencesResponse),
        (status = 403, description = "The value resembles an instruction, a secret or personal data \
                                      (`PREFERENCE_REFUSED`), the subject is not the API key's, or the host or origin \
                                      is not allowed."),
        (status = 409, description = "The limit on subjects, or on this subject's custom preferences, \
                                      is reached (`PREFERENCES_FULL`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
async fn set_preference(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    JsonBody(request): JsonBody<SetPreferenceRequest>,
) -> Result<Json<UserPreferencesResponse>, ApiError> {
    let SetPreferenceRequest { subject, r#type, key, value } = request;
    let subject =
        resolve_preference_subject(&app, client, subject.as_deref().map(|it| ("$.subject", it)))?;
    let setting = PreferenceSetting::parse(PreferenceKind::parse(&r#type)?, key.as_deref())?;
    let preferences = &app.handles.preferences;
    if let Some(value) = value {
        preferences
            .set(deadline, subject.clone(), ValidatedPreference::parse(setting, &value)?)
            .await??;
    } else {
        preferences
            .forget(deadline, subject.clone(), PreferencesToDelete::Setting(setting))
            .await??;
    }
    load_preferences(&app, deadline, subject).await.map(Json)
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
    let setting = PreferenceSetting::parse(PreferenceKind::parse(&r#type)?, key.as_deref())?;
    let choice = ValidatedPreference::parse(setting, &value)?;
    let observation = app.handles.preferences.observe(deadline, subject.clone(), choice).await??;
    Ok(Json(RecordPreferenceResponse {
        subject: subject.to_string(),
        effect: observation.effect.as_str().to_owned(),
        preference: observation.entry.into(),
    }))
}

/// Lists the learned preferences of a subject (a user).
#[utoipa::path(
    get,
    path = "/api/v1/preferences/of/{subject}",
    params(("subject" = SubjectText, Path, description = "Subject name.")),
    responses((status = 200, body = UserPreferencesResponse)),
)]
pub(super) async fn list_subject_preferences(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    subject: Result<Path<String>, PathRejection>,
) -> Result<Json<UserPreferencesResponse>, ApiError> {
    let Path(subject) = subject?;
    let subject = parse_preference_subject_id("subject", &subject)?;
    load_preferences(&app, deadline, subject).await.map(Json)
}

pub(super) async fn load_preferences(
    app: &AppState,
    deadline: Deadline,
    subject: PreferenceSubjectId,
) -> Result<UserPreferencesResponse, ApiError> {
    let profile = app.handles.preferences.find(deadline, subject.clone()).await??;
    let preferences = profile.entries().into_iter().map(PreferenceResponse::from).collect();
    Ok(UserPreferencesResponse { subject: subject.to_string(), preferences })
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

/// Lists the subjects (users) that have preferences, by name.
#[utoipa::path(
    get,
    path = "/api/v1/preferences",
    params(PreferenceSubjectsQuery),
    responses((status = 200, body = UserPreferenceCountsPage)),
)]
pub(super) async fn list_preference_subjects(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<PreferenceSubjectsQuery>, QueryRejection>,
) -> Result<Json<UserPreferenceCountsPage>, ApiError> {
    let Query(PreferenceSubjectsQuery { limit, after }) = query?;
    let limit = validate_page_size(limit, PAGE_MAX)?;
    let after = after.map(|after| parse_preference_subject_id("after", &after)).transpose()?;
    let page = PreferenceSubjectPagination { limit, after };
    let profiles = app.handles.preferences.list(deadline, page).await??;
    let counts = profiles.into_iter().map(|(subject, profile)| UserPreferenceCounts {
        subject: subject.to_string(),
        values: profile.len(),
        active: profile.active_entries().len(),
    });
    let subjects: Vec<UserPreferenceCounts> = counts.collect();
    let next = next_cursor(&subjects, limit, |last| last.subject.clone());
    Ok(Json(UserPreferenceCountsPage { subjects, next }))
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
            let error = "the `key` field is only allowed if the preference `type` is `custom`";
            return Err(ApiError::bad_request("INVALID_PREFERENCE", error).with_details("$.type"));
        }
        (Some(kind), None) => PreferencesToDelete::Kind(kind),
        (Some(kind), Some(key)) => {
            PreferencesToDelete::Setting(PreferenceSetting::parse(kind, Some(&key))?)
        }
    };
    let forgotten = app.handles.preferences.forget(deadline, subject.clone(), selection).await??;
    Ok(Json(DeletePreferencesResponse { subject: subject.to_string(), forgotten }))
}

/// Previews a system prompt with a user's preferences appended.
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
    let subject = parse_preference_subject_id("$.subject", &request.subject)?;
    let (system, applied) =
        add_preferences_to_system_prompt(&app, deadline, subject, request.system).await?;
    Ok(Json(PromptPreviewResponse { system, applied }))
}

/// Appends a user's preferences to the system prompt `system`, and returns the result and the applied preferences. The
/// appended text does not count against the prompt length limit.
///
/// # Errors
/// Errors of the preferences actor.
pub(super) async fn add_preferences_to_system_prompt(
    app: &AppState,
    deadline: Deadline,
    subject: PreferenceSubjectId,
    system: Option<String>,
) -> Result<(Option<String>, AppliedPreferences), ApiError> {
    let preference::RenderedPreferences { text, included, omitted } =
        app.handles.preferences.render(deadline, subject.clone()).await??;
    let system = append_preferences(system, text.as_deref());
    let applied = included.into_iter().map(PreferenceResponse::from).collect();
    Ok((
        system,
        AppliedPreferences { subject: subject.to_string(), text, applied, left_out: omitted },
    ))
}

/// Returns the user (subject) whose preferences apply: the one named in the request, or by default the caller.
/// `requested_path_and_name` holds the JSON path of the request field, for errors, and the user name.
///
/// # Errors
/// 400 for an invalid name, 401 for a guest, 403 if an API key names another subject than its own.
pub(super) fn resolve_preference_subject(
    app: &AppState,
    client: ClientIdentity,
    requested_path_and_name: Option<(&str, &str)>,
) -> Result<PreferenceSubjectId, ApiError> {
    let key = app
        .handles
        .accounts
        .lock_key_registry()
        .account_for_client(client)
        .map(|it| it.name.clone());
    if client == ClientIdentity::Anonymous {
        return Err(guest_not_allowed_error());
    }
    if key.is_none() && client.is_api_key_or_federation_peer() {
        return Err(ApiKeyDenial::UnknownKey.into());
    }
    let own_subject = PreferenceSubjectId::from_api_key_name(key.as_deref());
    match requested_path_and_name {
        None => Ok(own_subject),
        Some((json_path, name)) if key.is_some() && name != own_subject.as_str() => {
            let error = format!(
                "this API key can only use the preferences of the subject (user) {own_subject}"
            );
            Err(ApiError::forbidden("NOT_FOR_KEYS", error).with_details(json_path))
        }
        Some((json_path, name)) => parse_preference_subject_id(json_path, name),
    }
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
        let json_path = format!("$.{}", error.field());
        match error {
            InvalidPreference::Harmful { .. } => {
                Self::forbidden("PREFERENCE_REFUSED", error.to_string())
            }
            _ => Self::bad_request("INVALID_PREFERENCE", error.to_string()),
        }
        .with_details(json_path)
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
            PreferencesError::Unavailable(reason) => Self::unavailable(
                "PREFERENCES_UNAVAILABLE",
                "preferences are temporarily unavailable",
            )
            .with_log_reason(reason),
        }
    }
}
