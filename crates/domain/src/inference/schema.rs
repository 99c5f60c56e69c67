//! Size limit for callers' JSON schemas, and their simplification for llama.cpp.

use std::collections::HashMap;
use std::fmt::Write;

use serde_json::{Map, Value, json};

/// Maximum number of nodes in a JSON schema tree. This is far more than real tool schemas have, and at most a minute of
/// work for llama.cpp, whose processing time is quadratic in the schema's size.
pub const SCHEMA_NODES_MAX: usize = 5_000;

/// Maximum length of a chain of `$ref` references.
const REFERENCE_DEPTH_MAX: usize = 100;

/// JSON Schema keywords that do not constrain a value.
const ANNOTATION_KEYWORDS: [&str; 7] =
    ["$defs", "definitions", "description", "title", "examples", "default", "$comment"];

/// Whether a schema exceeds the size limit with its references expanded. A few nested references can expand
/// exponentially.
pub fn exceeds_schema_size_limit(schema: &Value) -> bool {
    let mut counter = SchemaSizeCounter { root: schema, ref_sizes: HashMap::new(), depth: 0 };
    counter.count_schema_nodes(schema) > SCHEMA_NODES_MAX
}

/// Counter of the nodes in a JSON schema, including those reached through `$ref`.
struct SchemaSizeCounter<'s> {
    root: &'s Value,
    /// Memoized sizes of reference targets; a recursive reference counts as one node.
    ref_sizes: HashMap<&'s str, usize>,
    depth: usize,
}

impl<'s> SchemaSizeCounter<'s> {
    fn count_schema_nodes(&mut self, schema: &'s Value) -> usize {
        match schema {
            Value::Object(fields) => fields.iter().fold(1, |sum: usize, (key, value)| {
                let nodes = match (key.as_str(), value) {
                    (key, _) if ANNOTATION_KEYWORDS.contains(&key) => 0,
                    ("$ref", Value::String(reference)) => self.size_of_referenced_schema(reference),
                    // Each character of a pattern may be an alternative.
                    ("pattern", Value::String(pattern)) => pattern.len(),
                    _ => self.count_schema_nodes(value),
                };
                sum.saturating_add(nodes)
            }),
            Value::Array(values) => values
                .iter()
                .fold(0, |sum: usize, value| sum.saturating_add(self.count_schema_nodes(value))),
            _ => 1,
        }
    }

    fn size_of_referenced_schema(&mut self, reference: &'s str) -> usize {
        if let Some(nodes) = self.ref_sizes.get(reference) {
            return *nodes;
        }
        let target = reference.strip_prefix('#').and_then(|path| self.root.pointer(path));
        let Some(target) = target else { return 1 };
        if self.depth == REFERENCE_DEPTH_MAX {
            return usize::MAX;
        }
        self.ref_sizes.insert(reference, 1);
        self.depth += 1;
        let nodes = self.count_schema_nodes(target);
        self.depth -= 1;
        self.ref_sizes.insert(reference, nodes);
        nodes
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
    let is_local_ref =
        |reference: &Value| reference.as_str().is_some_and(|it| it.starts_with("#/"));
    match schema {
        Value::Bool(_) => *schema = json!({}),
        Value::Object(fields) if fields.get("$ref").is_some_and(|it| !is_local_ref(it)) => {
            *schema = json!({});
        }
        Value::Object(fields) => {
            if fields.get("pattern").and_then(Value::as_str).is_some_and(|it| !is_valid_regex(it)) {
                fields.remove("pattern");
            }
            if has_empty_integer_range(fields) {
                fields.retain(|key, _| !BOUND_KEYWORDS.contains(&key.as_str()));
            }
            for (key, value) in fields.iter_mut() {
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
const BOUND_KEYWORDS: [&str; 4] = ["minimum", "exclusiveMinimum", "maximum", "exclusiveMaximum"];

/// Whether no integer satisfies a JSON schema's minimum and maximum. Only integers matter, because llama.cpp ignores
/// the bounds of other numbers.
fn has_empty_integer_range(schema: &Map<String, Value>) -> bool {
    let [min, exclusive_min, max, exclusive_max] =
        BOUND_KEYWORDS.map(|key| schema.get(key).and_then(Value::as_f64));
    let lower_bounds =
        [min.map(f64::ceil), exclusive_min.map(|it| it.floor() + 1.0)].into_iter().flatten();
    let upper_bounds =
        [max.map(f64::floor), exclusive_max.map(|it| it.ceil() - 1.0)].into_iter().flatten();
    lower_bounds.fold(f64::MIN, f64::max) > upper_bounds.fold(f64::MAX, f64::min)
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
    let (mut rewritten, mut is_in_class) = (String::with_capacity(pattern.len()), false);
    let mut chars = pattern.chars();
    while let Some(ch) = chars.next() {
        if ch != '\\' {
            is_in_class = if is_in_class { ch != ']' } else { ch == '[' };
            rewritten.push(ch);
            continue;
        }
        let Some(escaped) = chars.next() else { break };
        let class = match escaped {
            'd' => "0-9",
            'w' => "A-Za-z0-9_",
            's' => " \\t\\n\\r",
            _ => "",
        };
        match (class, is_in_class) {
            ("", true) if escaped.is_ascii_punctuation() && !"\\[]\"".contains(escaped) => {
                let _ = write!(rewritten, "\\x{:02X}", u32::from(escaped));
            }
            ("", false)
                if escaped.is_ascii_punctuation() && !"\\\"^$.[]()|{}*+?".contains(escaped) =>
            {
                rewritten.push(escaped);
            }
            ("", _) => rewritten.extend(['\\', escaped]),
            (class, true) => rewritten.push_str(class),
            (class, false) => _ = write!(rewritten, "[{class}]"),
        }
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_that_expand_beyond_the_limit_are_detected() {
        let exponential_schema = |levels: usize| {
            let mut defs = json!({ "l0": {} });
            for level in 1..levels {
                let child = json!({ "$ref": format!("#/$defs/l{}", level - 1) });
                defs[format!("l{level}")] = json!({ "anyOf": [child, child] });
            }
            json!({ "$defs": defs, "$ref": format!("#/$defs/l{}", levels - 1) })
        };
        assert!(
            exceeds_schema_size_limit(&exponential_schema(40))
                && !exceeds_schema_size_limit(&exponential_schema(5))
        );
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
        let rewrite = |mut schema: Value| {
            rewrite_schema_for_llama_cpp(&mut schema);
            schema
        };
        assert_eq!(rewrite(json!({ "items": { "pattern": "(unclosed" } })), json!({ "items": {} }));
        assert_eq!(
            rewrite(json!({ "type": "number", "minimum": 0.6, "maximum": 0.4 })),
            json!({ "type": "number" })
        );
        let valid = json!({ "pattern": "^[a-z]+(x|y){2}$", "minimum": 1, "exclusiveMaximum": 2 });
        assert_eq!(rewrite(valid.clone()), valid);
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
    fn regex_shorthands_and_escapes_are_rewritten() {
        for (pattern, expected) in [
            (r"^\d{4}-\d{2}$", "^[0-9]{4}-[0-9]{2}$"),
            (r"[\w.\-]+\@\w", r"[A-Za-z0-9_.\x2D]+@[A-Za-z0-9_]"),
            (r"\.\\\/\s", r"\.\\/[ \t\n\r]"),
        ] {
            assert_eq!(rewrite_regex_for_llama_cpp(pattern), expected, "{pattern}");
        }
    }

    #[test]
    fn unsupported_subschemas_become_empty_schemas() {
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
