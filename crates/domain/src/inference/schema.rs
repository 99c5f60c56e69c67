//! Size limit for callers' JSON schemas, and their simplification for llama.cpp.

use std::collections::HashMap;
use std::fmt::Write;

use serde_json::{Map, Value, json};

/// Maximum number of nodes in a JSON schema tree. This is far more than real tool schemas have, and at most a minute of
/// work for llama.cpp, whose processing time is quadratic in the schema's size.
pub const SCHEMA_PARTS_MAX: usize = 5_000;

/// Maximum length of a chain of `$ref` references.
const REFERENCE_DEPTH_MAX: usize = 100;

/// JSON Schema keywords that do not constrain a value.
const ANNOTATION_KEYWORDS: [&str; 7] =
    ["$defs", "definitions", "description", "title", "examples", "default", "$comment"];

/// Whether a schema exceeds the size limit with its references expanded. A few nested references can expand
/// exponentially.
pub fn exceeds_schema_size_limit(schema: &Value) -> bool {
    let mut parts = SchemaSizeCounter { root: schema, known: HashMap::new(), depth: 0 };
    parts.count_schema_nodes(schema) > SCHEMA_PARTS_MAX
}

/// Counter of the nodes in a JSON schema, including those reached through `$ref`.
struct SchemaSizeCounter<'s> {
    root: &'s Value,
    /// Memoized sizes of reference targets; a recursive reference counts as one node.
    known: HashMap<&'s str, usize>,
    depth: usize,
}

impl<'s> SchemaSizeCounter<'s> {
    fn count_schema_nodes(&mut self, schema: &'s Value) -> usize {
        match schema {
            Value::Object(keys) => keys.iter().fold(1, |sum: usize, (key, value)| {
                let parts = match (key.as_str(), value) {
                    (key, _) if ANNOTATION_KEYWORDS.contains(&key) => 0,
                    ("$ref", Value::String(reference)) => self.size_of_referenced_schema(reference),
                    // Each character of a pattern may be an alternative.
                    ("pattern", Value::String(pattern)) => pattern.len(),
                    _ => self.count_schema_nodes(value),
                };
                sum.saturating_add(parts)
            }),
            Value::Array(values) => values
                .iter()
                .fold(0, |sum: usize, value| sum.saturating_add(self.count_schema_nodes(value))),
            _ => 1,
        }
    }

    fn size_of_referenced_schema(&mut self, reference: &'s str) -> usize {
        if let Some(parts) = self.known.get(reference) {
            return *parts;
        }
        let target = reference.strip_prefix('#').and_then(|path| self.root.pointer(path));
        let Some(target) = target else { return 1 };
        if self.depth == REFERENCE_DEPTH_MAX {
            return usize::MAX;
        }
        self.known.insert(reference, 1);
        self.depth += 1;
        let parts = self.count_schema_nodes(target);
        self.depth -= 1;
        self.known.insert(reference, parts);
        parts
    }
}

/// Rewrites a schema into the subset that llama.cpp accepts.
///
/// Boolean schemas, and references to the root or to other documents, become `{}`. Regular expressions (`pattern`) are
/// rewritten without `\d`, `\w`, `\s` and unnecessary backslashes.
///
/// Malformed patterns and unsatisfiable bounds are dropped, since an engine that all users share must not fail on them.
/// The answer is still checked against the caller's schema.
pub fn rewrite_schema_for_llama_cpp(schema: &mut Value) {
    let is_followed = |reference: &Value| reference.as_str().is_some_and(|it| it.starts_with("#/"));
    match schema {
        Value::Bool(_) => *schema = json!({}),
        Value::Object(keys) if keys.get("$ref").is_some_and(|it| !is_followed(it)) => {
            *schema = json!({});
        }
        Value::Object(keys) => {
            if keys.get("pattern").and_then(Value::as_str).is_some_and(|it| !is_valid_regex(it)) {
                keys.remove("pattern");
            }
            if has_empty_integer_range(keys) {
                keys.retain(|key, _| !BOUNDS.contains(&key.as_str()));
            }
            for (key, value) in keys.iter_mut() {
                match (key.as_str(), value) {
                    ("pattern", Value::String(pattern)) => {
                        *pattern = rewrite_regex_for_llama_cpp(pattern)
                    }
                    (
                        "properties" | "patternProperties" | "$defs" | "definitions",
                        Value::Object(inner),
                    ) => {
                        inner.values_mut().for_each(rewrite_schema_for_llama_cpp);
                    }
                    (
                        "items" | "anyOf" | "oneOf" | "allOf" | "prefixItems",
                        Value::Array(inner),
                    ) => {
                        inner.iter_mut().for_each(rewrite_schema_for_llama_cpp);
                    }
                    ("items" | "not", inner)
                    | ("additionalProperties", inner @ Value::Object(_)) => {
                        rewrite_schema_for_llama_cpp(inner);
                    }
                    _ => {}
                }
            }
        }
        _ => {}
    }
}

/// JSON Schema keywords that set a number's minimum or maximum.
const BOUNDS: [&str; 4] = ["minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum"];

/// Whether no integer satisfies a JSON schema's minimum and maximum. Only integers matter, because llama.cpp ignores
/// the bounds of other numbers.
fn has_empty_integer_range(schema: &Map<String, Value>) -> bool {
    let [min, above, max, below] = BOUNDS.map(|key| schema.get(key).and_then(Value::as_f64));
    let least = [min.map(f64::ceil), above.map(|it| it.floor() + 1.0)].into_iter().flatten();
    let most = [max.map(f64::floor), below.map(|it| it.ceil() - 1.0)].into_iter().flatten();
    least.fold(f64::MIN, f64::max) > most.fold(f64::MAX, f64::min)
}

/// Whether a JSON schema's `pattern` is a valid regular expression once it is rewritten for llama.cpp.
fn is_valid_regex(pattern: &str) -> bool {
    let pattern = rewrite_regex_for_llama_cpp(pattern);
    regex_syntax::ast::parse::Parser::new()
        .parse(pattern.strip_prefix('^').unwrap_or(&pattern))
        .is_ok()
}

/// Rewrites a regular expression into the syntax that llama.cpp can convert to a grammar.
fn rewrite_regex_for_llama_cpp(pattern: &str) -> String {
    let (mut plain, mut is_in_class) = (String::with_capacity(pattern.len()), false);
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        if letter != '\\' {
            is_in_class = if is_in_class { letter != ']' } else { letter == '[' };
            plain.push(letter);
            continue;
        }
        let Some(escaped) = letters.next() else { break };
        let class = match escaped {
            'd' => "0-9",
            'w' => "A-Za-z0-9_",
            's' => " \\t\\n\\r",
            _ => "",
        };
        match (class, is_in_class) {
            ("", true) if escaped.is_ascii_punctuation() && !"\\[]\"".contains(escaped) => {
                let _ = write!(plain, "\\x{:02X}", u32::from(escaped));
            }
            ("", false)
                if escaped.is_ascii_punctuation() && !"\\\"^$.[]()|{}*+?".contains(escaped) =>
            {
                plain.push(escaped);
            }
            ("", _) => plain.extend(['\\', escaped]),
            (class, true) => plain.push_str(class),
            (class, false) => _ = write!(plain, "[{class}]"),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_that_expand_beyond_the_limit_are_detected() {
        let doubled = |levels: usize| {
            let mut defs = json!({ "l0": {} });
            for level in 1..levels {
                let below = json!({ "$ref": format!("#/$defs/l{}", level - 1) });
                defs[format!("l{level}")] = json!({ "anyOf": [below, below] });
            }
            json!({ "$defs": defs, "$ref": format!("#/$defs/l{}", levels - 1) })
        };
        assert!(exceeds_schema_size_limit(&doubled(40)) && !exceeds_schema_size_limit(&doubled(5)));
        // A long chain is refused before it has used up the stack.
        let mut defs = json!({});
        for link in 0..50_000 {
            defs[link.to_string()] = json!({ "$ref": format!("#/$defs/{}", link + 1) });
        }
        assert!(exceeds_schema_size_limit(&json!({ "$defs": defs, "$ref": "#/$defs/0" })));
        assert!(exceeds_schema_size_limit(
            &json!({ "type": "string", "pattern": "a?".repeat(6000) })
        ));
        assert!(exceeds_schema_size_limit(&json!({ "enum": (0..10_001).collect::<Vec<_>>() })));
    }

    #[test]
    fn malformed_patterns_and_empty_ranges_are_left_out() {
        let simplified = |mut schema: Value| {
            rewrite_schema_for_llama_cpp(&mut schema);
            schema
        };
        assert_eq!(
            simplified(json!({ "items": { "pattern": "(unclosed" } })),
            json!({ "items": {} })
        );
        assert_eq!(
            simplified(json!({ "type": "number", "minimum": 0.6, "maximum": 0.4 })),
            json!({ "type": "number" })
        );
        let sound = json!({ "pattern": "^[a-z]+(x|y){2}$", "minimum": 1, "exclusiveMaximum": 2 });
        assert_eq!(simplified(sound.clone()), sound);
    }

    #[test]
    fn a_recursive_schema_is_not_too_large() {
        let tree = json!({
            "type": "object",
            "properties": { "name": { "type": "string" }, "children": { "items": { "$ref": "#" } } },
        });
        assert!(!exceeds_schema_size_limit(&tree));
    }

    #[test]
    fn patterns_are_spelled_plainly() {
        for (pattern, plain) in [
            (r"^\d{4}-\d{2}$", "^[0-9]{4}-[0-9]{2}$"),
            (r"[\w.\-]+\@\w", r"[A-Za-z0-9_.\x2D]+@[A-Za-z0-9_]"),
            (r"\.\\\/\s", r"\.\\/[ \t\n\r]"),
        ] {
            assert_eq!(rewrite_regex_for_llama_cpp(pattern), plain, "{pattern}");
        }
    }

    #[test]
    fn what_llama_cpp_cannot_read_allows_anything() {
        let mut schema = json!({
            "properties": { "a": true, "b": { "items": { "$ref": "#" } }, "c": { "$ref": "#/$defs/c" } },
            "additionalProperties": false,
            "$defs": { "c": { "anyOf": [false, { "const": true }] } },
        });
        rewrite_schema_for_llama_cpp(&mut schema);
        let expected = json!({
            "properties": { "a": {}, "b": { "items": {} }, "c": { "$ref": "#/$defs/c" } },
            "additionalProperties": false,
            "$defs": { "c": { "anyOf": [{}, { "const": true }] } },
        });
        assert_eq!(schema, expected);
    }
}
