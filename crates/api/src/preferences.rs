//! Learned user preferences: `/api/v1/preferences`.

use std::collections::BTreeMap;

use bizra_domain::preference::PreferenceEntry;
use bizra_gates::score::Score;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::{PreferenceEffectName, PreferenceTypeName, SubjectText, TimeText};

/// Request to record one observed choice of a user (the subject), such as a formal answer style.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceObservation,
    examples(json!({ "subject": "ann", "type": "style", "value": "formal" })))]
pub struct RecordPreferenceRequest {
    /// Name of the user whose preference was observed.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Category of the preference, such as `style` or `custom`.
    pub r#type: String,
    /// Name of a custom preference: at most three words of `a-z` and `0-9`, joined by `_`. For other preference types,
    /// omit it; the value `response` is accepted and ignored.
    pub key: Option<String>,
    /// Chosen value: one of the predefined values of the preference type, or at most three plain words for a custom
    /// preference. Values that resemble a model instruction, a secret or personal data are rejected.
    pub value: String,
}

/// Request to set or clear one preference directly.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "type": "language", "value": "German" })))]
pub struct SetPreferenceRequest {
    /// Name of the user whose preference to set. Default: the name of the caller's API key, or `owner`.
    #[schema(value_type = Option<SubjectText>)]
    pub subject: Option<String>,
    /// Category of the preference, such as `style` or `custom`.
    pub r#type: String,
    /// Name of a custom preference: at most three words of `a-z` and `0-9`, joined by `_`.
    pub key: Option<String>,
    /// New value: one of the preference type's predefined values, or at most three plain words for a custom preference.
    /// Null clears the preference.
    // With `deserialize_with`, a missing field is an error rather than a deletion.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required)]
    pub value: Option<String>,
}

/// The caller's preferences, and the values that it may choose.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = OwnPreferences)]
pub struct CallerPreferencesResponse {
    /// The caller's user name and stored preference values.
    #[serde(flatten)]
    pub stored: UserPreferencesResponse,
    /// Whether the caller's API key is set to add these preferences to every chat request. If false, they are added
    /// only to requests that enable `memory`.
    pub automatic: bool,
    /// Allowed values of each preference type, except `custom`.
    pub choices: BTreeMap<String, Vec<String>>,
}

/// A learned user preference: one observed value with its confidence.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Preference, examples(json!({
    "type": "style",
    "key": null,
    "value": "formal",
    "confidence": 0.704755,
    "observations": 6,
    "active": true,
    "observed_at": "2026-01-31T12:00:00.000Z",
})))]
pub struct PreferenceResponse {
    /// Preference type.
    #[schema(value_type = PreferenceTypeName)]
    pub r#type: String,
    /// Name of a custom preference; null for other types.
    #[schema(required)]
    pub key: Option<String>,
    /// Preferred value.
    pub value: String,
    /// Confidence that the user prefers this value. Starts at 0.5, rises with each observation of this value, and falls with
    /// each observation of another.
    #[schema(value_type = Score)]
    pub confidence: f64,
    /// Number of times the user was observed to choose this value.
    pub observations: u64,
    /// True if this value is added to the user's system prompts. A value becomes active at a confidence of 0.7; to
    /// replace an active value, it must also exceed that value's confidence by 0.1.
    pub active: bool,
    /// Time at which the user last chose this value.
    #[schema(value_type = TimeText)]
    pub observed_at: String,
}

impl From<PreferenceEntry> for PreferenceResponse {
    fn from(entry: PreferenceEntry) -> Self {
        let setting = entry.choice.setting();
        Self {
            r#type: setting.kind().as_str().to_owned(),
            key: setting.custom_name().map(str::to_owned),
            value: entry.choice.value().to_owned(),
            confidence: entry.confidence,
            observations: entry.observations,
            active: entry.is_active,
            observed_at: entry.observed_at(),
        }
    }
}

/// Result of recording a user's choice: its effect and the updated preference.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceObserved)]
pub struct RecordPreferenceResponse {
    /// Name of the user whose preference was observed.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Effect of the recorded choice on the preference, such as adding or activating a value.
    #[schema(value_type = PreferenceEffectName)]
    pub effect: String,
    /// Updated preference.
    #[serde(flatten)]
    pub preference: PreferenceResponse,
}

/// All learned preferences of one subject (a user).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferencesOfSubject)]
pub struct UserPreferencesResponse {
    /// Name of the subject (user) that the preferences belong to.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Observed values, grouped by type, with the active one first and the rest by descending confidence. Empty for an
    /// unknown subject.
    pub preferences: Vec<PreferenceResponse>,
}

/// Name and preference counts of one subject (a user), as returned in lists.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceSubject)]
pub struct UserPreferenceCounts {
    /// Name of the subject (user) that the preferences belong to.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Number of distinct preference values observed for this user.
    pub values: usize,
    /// Number of this user's preference values that are added to system prompts.
    pub active: usize,
}

/// One page of the subjects (users) that have stored preferences.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceSubjects,
    examples(json!({ "subjects": [{ "subject": "ann", "values": 3, "active": 1 }], "next": null })))]
pub struct UserPreferenceCountsPage {
    /// Up to `limit` subjects (users), with their preference counts.
    pub subjects: Vec<UserPreferenceCounts>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<SubjectText>, required)]
    pub next: Option<String>,
}

/// Request to delete some or all learned preferences of a user.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceForgetRequest, examples(json!({ "subject": "ann", "type": "style" })))]
pub struct DeletePreferencesRequest {
    /// Name of the subject (user) whose preferences to delete.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Preference type to delete. Default: all types.
    #[schema(value_type = Option<PreferenceTypeName>)]
    pub r#type: Option<String>,
    /// Name of the custom preference to delete. Requires type `custom`.
    pub key: Option<String>,
}

/// Result of deleting preferences.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceForgotten, examples(json!({ "subject": "ann", "forgotten": 3 })))]
pub struct DeletePreferencesResponse {
    /// Name of the subject (user) whose preferences were deleted.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Number of preference values deleted.
    pub forgotten: usize,
}

/// Request to preview a system prompt with a user's stored preferences appended.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferenceApplyRequest,
    examples(json!({ "subject": "ann", "system": "You are a careful assistant." })))]
pub struct PromptPreviewRequest {
    /// Name of the subject (user) whose preferences to append.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// System prompt, which precedes the preferences.
    pub system: Option<String>,
}

/// Preferences that were, or would be, added to a system prompt.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferencesApplied)]
pub struct AppliedPreferences {
    /// Name of the subject (user) that the preferences belong to.
    #[schema(value_type = SubjectText)]
    pub subject: String,
    /// Text appended to the system prompt; null if no preference is active.
    #[schema(required)]
    pub text: Option<String>,
    /// Preferences included in the text, in order.
    pub applied: Vec<PreferenceResponse>,
    /// Number of active preferences omitted because of the length limit.
    pub left_out: usize,
}

/// System prompt with preferences appended.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PreferencesRendered)]
pub struct PromptPreviewResponse {
    /// Resulting system prompt; null if empty.
    #[schema(required)]
    pub system: Option<String>,
    /// User preferences that were appended to the system prompt.
    #[serde(flatten)]
    pub applied: AppliedPreferences,
}
