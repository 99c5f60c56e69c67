//! OpenAPI constraints on the values of each preference type, derived from the domain's validation rules.

use bizra_domain::preference::choice::{
    AllowedPreferenceValue, LEGACY_PLACEHOLDER_KEY, NAME_CHARS_MAX, NOTE_CHARS_MAX, WORDS_MAX,
};
use bizra_domain::preference::{PreferenceKind, choice};
use serde_json::{Value, json};

/// Adds the allowed `key` and `value` for each preference `type` to the OpenAPI schemas of the requests that record and
/// delete user preferences.
pub(super) fn add_preference_constraints(document: &mut Value) {
    let schemas = &mut document["components"]["schemas"];
    schemas["PreferenceObservation"]["oneOf"] =
        PreferenceKind::ALL.map(record_preference_request_schema).into();
    let no_key = json!({ "properties": { "key": { "type": "null" } } });
    let kinds = PreferenceKind::ALL.map(|kind| {
        json!({ "required": ["type"], "properties": { "type": string_enum_schema([kind.as_str()]), "key": preference_key_schema(kind) } })
    });
    let forget_schemas = kinds.into_iter().chain([no_key]).collect::<Vec<_>>();
    schemas["PreferenceForgetRequest"]["anyOf"] = forget_schemas.into();
}

fn record_preference_request_schema(kind: PreferenceKind) -> Value {
    let value = match kind {
        PreferenceKind::Custom => {
            json!({ "type": "string", "maxLength": NOTE_CHARS_MAX, "pattern": custom_preference_value_regex() })
        }
        kind => string_enum_schema(
            kind.allowed_values().iter().map(|allowed: &AllowedPreferenceValue| allowed.value),
        ),
    };
    let mut schema = json!({
        "required": ["type", "value"],
        "properties": { "type": string_enum_schema([kind.as_str()]), "key": preference_key_schema(kind), "value": value },
    });
    if kind == PreferenceKind::Custom {
        schema["required"] = json!(["type", "key", "value"]);
    }
    schema
}

fn string_enum_schema(values: impl IntoIterator<Item = &'static str>) -> Value {
    json!({ "type": "string", "enum": values.into_iter().collect::<Vec<_>>() })
}

fn preference_key_schema(kind: PreferenceKind) -> Value {
    match kind {
        PreferenceKind::Custom => {
            let extra_words_max = WORDS_MAX - 1;
            let pattern = format!("^[a-z][a-z0-9]*(_[a-z0-9]*){{0,{extra_words_max}}}$");
            json!({ "type": "string", "maxLength": NAME_CHARS_MAX, "pattern": pattern })
        }
        _ => json!({ "type": ["string", "null"], "enum": [LEGACY_PLACEHOLDER_KEY, null] }),
    }
}

/// Returns the regex for the value of a custom preference.
fn custom_preference_value_regex() -> String {
    let (word, extra_words_max) = ("[A-Za-z0-9.+#_-]+", choice::WORDS_MAX - 1);
    format!("^[A-Za-z0-9][A-Za-z0-9.+#_-]*( {word}){{0,{extra_words_max}}}$")
}
