//! OpenAPI limits that depend on the node's configuration, and list length limits.
//!
//! All other limits are declared on their fields. A constant is declared there as an extension, because utoipa's other
//! attributes accept only literals: `extensions(("maxLength" = json!(CONTENT_BYTES_MAX)))`. That does not work for
//! lists, which would pass the extension on to their items.

use bizra_domain::inference::TEMPERATURE_DEFAULT;
use bizra_domain::{federation, pattern, preference};
use bizra_gates::gate;
use bizra_proof::envelope;
use serde_json::{Value, json};

use crate::http::limits::HttpLimits;
use crate::http::pagination::PAGE_DEFAULT;

/// Adds the node's request limits to the schemas of the OpenAPI `document`, as constraints such as `maxLength`.
pub(super) fn add_schema_limits(document: &mut Value, limits: &HttpLimits) {
    for (pointer, keyword, value) in schema_constraints(limits) {
        if let Some(Value::Object(field)) = document.pointer_mut(&pointer) {
            field.insert(keyword.to_owned(), value);
        }
    }
}

/// Returns each constraint as (JSON pointer to the schema, keyword, value).
fn schema_constraints(limits: &HttpLimits) -> Vec<(String, &'static str, Value)> {
    let prompts = &limits.prompts;
    let max_tokens_default = prompts.max_tokens_default.min(prompts.max_tokens_max);
    let settings = [
        ("InferencePrompt", "prompt", "maxLength", json!(prompts.prompt_chars_max)),
        ("InferencePrompt", "system", "maxLength", json!(prompts.prompt_chars_max)),
        ("GenerationParameters", "max_tokens", "default", json!(max_tokens_default)),
        ("GenerationParameters", "temperature", "default", json!(TEMPERATURE_DEFAULT)),
        ("OpenAiText", "prompt", "maxLength", json!(prompts.prompt_chars_max)),
        ("TierRequest", "prompt", "maxLength", json!(prompts.prompt_chars_max)),
    ];
    let lengths = [
        ("EnvelopeCreateRequest", "provenance", envelope::PARENTS_MAX),
        ("Envelope", "provenance", envelope::PARENTS_MAX),
        ("ProposeRequest", "pattern_embedding", federation::DIMENSIONS_MAX),
        ("StorePatternRequest", "tags", pattern::TAGS_MAX),
        ("StorePatternRequest", "embedding", pattern::DIMENSIONS_MAX),
        ("PatternBatch", "patterns", pattern::BATCH_MAX),
        ("PatternRecallRequest", "embedding", pattern::DIMENSIONS_MAX),
        ("PatternRecallRequest", "tags", pattern::TAGS_MAX),
        ("GatesCheckRequest", "sources", gate::SOURCES_MAX),
    ];
    let lengths = lengths.map(|(schema, field, max)| (schema, field, "maxItems", json!(max)));
    let fields = settings.into_iter().chain(lengths).map(|(schema, field, keyword, value)| {
        (format!("/components/schemas/{schema}/properties/{field}"), keyword, value)
    });
    let pages = [
        ("patterns", pattern::PAGE_MAX),
        ("federation/proposals", federation::PAGE_MAX),
        ("preferences", preference::PAGE_MAX),
        ("pci/envelopes", envelope::log::PAGE_MAX),
        ("pci/envelopes/search", envelope::log::PAGE_MAX),
        ("key/envelopes", envelope::log::PAGE_MAX),
    ];
    let pages = pages.into_iter().flat_map(|(path, max)| {
        let path = path.replace('/', "~1");
        let pointer = format!("/paths/~1api~1v1~1{path}/get/parameters/0/schema");
        [(pointer.clone(), "maximum", json!(max)), (pointer, "default", json!(PAGE_DEFAULT))]
    });
    fields.chain(pages).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::openapi::build_document;

    #[test]
    fn every_bound_resolves_and_follows_the_settings() {
        let mut limits = HttpLimits::default();
        limits.prompts.prompt_chars_max = 77;
        limits.prompts.max_tokens_default = 11;
        let document = build_document(&limits);
        for (pointer, keyword, value) in schema_constraints(&limits) {
            let found = document.pointer(&pointer).and_then(|field| field.get(keyword));
            assert_eq!(found, Some(&value), "{pointer} {keyword}");
        }
        let prompt = "/components/schemas/InferencePrompt/properties/prompt/maxLength";
        assert_eq!(document.pointer(prompt), Some(&json!(77)));
        assert!(!document.to_string().contains("\"x-max"));
    }
}
