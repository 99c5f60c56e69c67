//! Reversible redaction: replaces secrets in an outgoing request with placeholders and restores them in the response.
//!
//! A placeholder is a keyed hash of its value, so it is the same in every turn and nothing needs to be stored: each
//! request contains all values that its response can refer to. See ADR 0023.
//!
//! ```
//! use bizra_gates::redaction::{Redactor, SensitiveValues};
//!
//! let (redactor, mut found) = (Redactor::new([7; 32]), SensitiveValues::default());
//! let text = "DB_PASSWORD=correct9horse";
//! redactor.collect_sensitive_values(text, &mut found);
//! let placeholders = redactor.derive_placeholders(found, "ann")?;
//! let sent = placeholders.redact(text);
//! assert!(sent.starts_with("DB_PASSWORD=BZR_SECRET_"));
//! assert_eq!(placeholders.restore(&sent, false), text);
//! # Ok::<(), bizra_gates::redaction::RedactionError>(())
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use aho_corasick::{AhoCorasick, Match};
use serde_json::Value;

use crate::harm::rules::SecretRuleSet;
use crate::harm::{self, HarmCategory, HarmKind};

/// Prefix of the placeholders that replace redacted secrets. They are plain words, which need no quoting in code, JSON
/// or a shell.
const PREFIX: &str = "BZR_";

/// Number of hex digits (64 bits) of the hash in the placeholder that replaces a redacted secret.
const HASH_DIGITS: usize = 16;

/// Maximum number of distinct secrets and personal data items that can be redacted in one request.
const VALUES_MAX: usize = 20_000;

/// Minimum length in bytes for a base64 run in a PEM block to count as key material.
const PEM_LINE_BYTES_MIN: usize = 8;

/// Generic category for a redacted secret that has no more specific one ([`HarmKind`]), such as `api-key`.
const SECRET: &str = "secret";
/// Category reported for a redacted value that matches a custom rule in the node's configuration.
const CUSTOM: &str = "custom";

/// Error for a request that cannot be redacted and therefore must not be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many secrets to redact; the limit is {VALUES_MAX}")]
pub struct RedactionError;

/// Finds secrets and personal data in requests to external providers and derives the placeholders that replace them.
pub struct Redactor {
    key: [u8; 32],
    /// Kinds of personal data to redact in addition to secrets.
    pub personal: Vec<HarmKind>,
    /// Owner-configured rules that detect further secrets to redact.
    pub rules: Vec<SecretRuleSet>,
    /// Custom literal values to redact.
    pub literals: Vec<String>,
}

impl std::fmt::Debug for Redactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redactor").field("personal", &self.personal).finish_non_exhaustive()
    }
}

/// Secrets and personal data found in one request, each with its kind, such as `api-key`.
#[derive(Default)]
#[expect(missing_debug_implementations, reason = "it holds secrets")]
pub struct SensitiveValues(BTreeMap<String, &'static str>);

impl Redactor {
    /// Creates a redactor that replaces secrets but not personal data. Placeholders are derived from the secrets by a
    /// hash keyed with `key`.
    pub fn new(key: [u8; 32]) -> Self {
        Self { key, personal: Vec::new(), rules: Vec::new(), literals: Vec::new() }
    }

    /// Adds the secrets and personal data in `text` to `found`, and returns whether there were any.
    pub fn collect_sensitive_values(&self, text: &str, found: &mut SensitiveValues) -> bool {
        let mut has_any = self.scan_raw_text(text, found);
        // A tool may return JSON, in which an escape hides the start of a word or a quoted value.
        if text.contains("\\n") || text.contains("\\\"") || text.contains("\\t") {
            has_any |= self.scan_raw_text(
                &text.replace("\\n", "\n").replace("\\t", "\t").replace("\\\"", "\""),
                found,
            );
        }
        has_any
    }

    fn scan_raw_text(&self, text: &str, found: &mut SensitiveValues) -> bool {
        let is_wanted = |kind: HarmKind| {
            kind.category() == HarmCategory::Secrets || self.personal.contains(&kind)
        };
        let spans = harm::find_sensitive_spans(text)
            .into_iter()
            .filter(|it| is_wanted(it.kind))
            .map(|it| (it.range, it.kind.as_str()));
        let custom = self
            .rules
            .iter()
            .flat_map(|it| it.find_secrets(text.as_bytes(), true))
            .map(|it| (it.range, CUSTOM));
        let mut matches: Vec<(Range<usize>, &str)> = spans
            .chain(harm::find_likely_secrets(text).map(|it| (it, SECRET)))
            .flat_map(|(range, kind)| {
                split_pem_lines(text.as_bytes(), range).into_iter().map(move |it| (it, kind))
            })
            .chain(custom)
            .collect();
        matches.sort_by_key(|(range, _)| range.start);
        // Merge overlapping matches into one value.
        matches.dedup_by(|(next, _), (previous, _)| {
            let overlaps = next.start < previous.end;
            previous.end = if overlaps { previous.end.max(next.end) } else { previous.end };
            overlaps
        });
        let values = matches.into_iter().map(|(it, kind)| {
            (&text[text.floor_char_boundary(it.start)..text.ceil_char_boundary(it.end)], kind)
        });
        let literals =
            self.literals.iter().filter(|it| text.contains(*it)).map(|it| (it.as_str(), CUSTOM));
        let mut has_any = false;
        for (value, kind) in values.chain(literals).filter(|(value, _)| !is_placeholder(value)) {
            has_any = true;
            if found.0.len() <= VALUES_MAX && !value.is_empty() {
                found.0.entry(value.to_owned()).or_insert(kind);
            }
        }
        has_any
    }

    /// Derives the placeholder text that replaces each secret or personal data item in `found`. The same value gets a
    /// different placeholder in each `scope`, such as an account.
    ///
    /// # Errors
    /// If there are more than 20,000 values.
    pub fn derive_placeholders(
        &self,
        found: SensitiveValues,
        scope: &str,
    ) -> Result<RedactionPlaceholderMap, RedactionError> {
        if found.0.len() > VALUES_MAX {
            return Err(RedactionError);
        }
        let entry = |(value, kind): (String, &'static str)| {
            let hash =
                blake3::keyed_hash(&self.key, format!("{}:{scope}{value}", scope.len()).as_bytes())
                    .to_hex();
            // Only personal data reveals its kind. A secret's kind depends on its context and may change between turns.
            let is_personal = self.personal.iter().any(|it| it.as_str() == kind);
            let label = if is_personal { kind } else { SECRET }.to_uppercase().replace('-', "");
            RedactedValue {
                placeholder: format!("{PREFIX}{label}_{}", &hash[..HASH_DIGITS]),
                value,
                kind,
            }
        };
        let mut entries: Vec<RedactedValue> = found.0.into_iter().map(entry).collect();
        entries.sort_by(|a, b| a.placeholder.cmp(&b.placeholder));
        let searcher = |key: fn(&RedactedValue) -> &String| {
            AhoCorasick::new(entries.iter().map(key)).map_err(|_| RedactionError)
        };
        Ok(RedactionPlaceholderMap {
            values: searcher(|it| &it.value)?,
            placeholders: searcher(|it| &it.placeholder)?,
            entries,
        })
    }
}

/// Returns the range of each base64 line of the PEM block at `range` in `text`, or `range` itself if it is not PEM.
///
/// Lines are redacted separately, because tools may insert line numbers or escapes between them.
fn split_pem_lines(text: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
    let value = &text[range.clone()];
    if !value.starts_with(b"-----BEGIN") {
        return vec![range];
    }
    let mut end = range.start;
    let lines =
        value.split(|it| !it.is_ascii_alphanumeric() && !b"+/=".contains(it)).filter_map(|run| {
            let start = end + usize::from(text[..end].ends_with(b"\\"));
            end += run.len() + 1;
            (run.len() >= PEM_LINE_BYTES_MIN && run.iter().any(u8::is_ascii_lowercase))
                .then_some(start..end - 1)
        });
    lines.collect()
}

/// Whether `value` is a placeholder that stands for a redacted secret, such as one copied from an earlier response.
fn is_placeholder(value: &str) -> bool {
    let hash = value.strip_prefix(PREFIX).and_then(|it| it.split_once('_'));
    hash.is_some_and(|(_, hash)| {
        hash.trim_end_matches(|it: char| it.is_ascii_punctuation()).len() == HASH_DIGITS
    })
}

struct RedactedValue {
    placeholder: String,
    value: String,
    kind: &'static str,
}

/// Two-way mapping between the secrets in one request and the placeholders that replace them. Dropped with the request.
pub struct RedactionPlaceholderMap {
    /// Sensitive values with their placeholders, sorted by placeholder.
    entries: Vec<RedactedValue>,
    values: AhoCorasick,
    placeholders: AhoCorasick,
}

impl std::fmt::Debug for RedactionPlaceholderMap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RedactionPlaceholderMap({:?})", self.counts_by_kind())
    }
}

impl RedactionPlaceholderMap {
    /// Whether there is nothing to redact.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Number of distinct redacted values of each kind, such as `api-key`.
    pub fn counts_by_kind(&self) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        self.entries.iter().for_each(|it| *counts.entry(it.kind).or_default() += 1);
        counts
    }

    /// Replaces every occurrence of each detected secret in `text` with its placeholder, regardless of context.
    pub fn redact(&self, text: &str) -> String {
        // Overlapping values are all replaced. Otherwise a backend could write one that hides the start of another.
        let mut outermost: Vec<Match> = Vec::new();
        for found in self.values.find_overlapping_iter(text) {
            while outermost.pop_if(|it| it.start() >= found.start()).is_some() {}
            if outermost.last().is_none_or(|it| it.end() < found.end()) {
                outermost.push(found);
            }
        }
        let (mut redacted, mut offset) = (String::with_capacity(text.len()), 0);
        for found in outermost {
            redacted.extend([
                &text[offset..found.start().max(offset)],
                &self.entries[found.pattern()].placeholder,
            ]);
            offset = found.end();
        }
        redacted + &text[offset..]
    }

    /// Replaces each placeholder in `text` with the original secret, JSON-escaped if `is_json` is set.
    pub fn restore(&self, text: &str, is_json: bool) -> String {
        let mut restored = String::with_capacity(text.len());
        self.placeholders.replace_all_with(text, &mut restored, |found, _, restored| {
            let value = self.entries[found.pattern()].value.as_str();
            let quoted = is_json.then(|| Value::from(value).to_string());
            restored.push_str(quoted.as_ref().map_or(value, |it| &it[1..it.len() - 1]));
            true
        });
        restored
    }

    /// Drains a stream's `buffer` and returns its text with placeholders replaced by the original secrets. A suffix
    /// that may be the start of a placeholder stays in the buffer.
    pub fn restore_secrets_in_stream(&self, buffer: &mut String, is_json: bool) -> String {
        let is_placeholder_prefix = |rest: &str| {
            let next = self
                .entries
                .get(self.entries.partition_point(|it| it.placeholder.as_str() <= rest));
            next.is_some_and(|it| it.placeholder.starts_with(rest))
        };
        let partial_start = buffer
            .match_indices(&PREFIX[..1])
            .map(|(at, _)| at)
            .find(|at| is_placeholder_prefix(&buffer[*at..]));
        let rest = buffer.split_off(partial_start.unwrap_or(buffer.len()));
        self.restore(&std::mem::replace(buffer, rest), is_json)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RANDOM: &str = "q7Zk2LmX9vB4tR8wq1Nd5Hs3Jc6Fp0Ye";

    fn placeholders_for(redactor: &Redactor, text: &str, scope: &str) -> RedactionPlaceholderMap {
        let mut found = SensitiveValues::default();
        redactor.collect_sensitive_values(text, &mut found);
        redactor.derive_placeholders(found, scope).unwrap()
    }

    #[test]
    fn secrets_are_redacted_in_any_context_and_restored() {
        let mut redactor = Redactor::new([1; 32]);
        redactor.personal = vec![HarmKind::Email];
        redactor.rules = vec![SecretRuleSet::from_patterns(&[r"ACME-\d{4}".into()]).unwrap()];
        redactor.literals = vec!["Project Heron".into()];
        for (template, value) in [
            ("postgres://app:{}@db:5432/app", "devpass123"),
            ("login(user='test', password='{}')", "Str0ngPass!"),
            ("DB_PASSWORD={}\n", "Xk9#mP2$vL5nQ8wz"),
            ("POSTGRES_PASSWORD: {}\n", "hunterhunter"),
            ("- name: DB_PASSWORD\n  value: \"{}\"\n", "n8Jd2mQx7Lr4"),
            ("password: |\n  {}\n", "b8Jd2mQx7Lr5"),
            ("SMTP_PASSWORD=\"{}\"", "correct horse battery staple"),
            (r#"{"password": "{}"}"#, r#"q9\"Lk2\\mZx81Tt"#),
            ("<password>{}</password>", "m8Jd2mQx7Lr6"),
            ("define('DB_PASSWORD', '{}');", "w8Jd2mQx7Lr7"),
            ("machine a.io login bob password {}\n", "t8Jd2mQx7Lr8"),
            ("redis-server --requirepass {}\n", "r8Jd2mQx7Lq"),
            ("mysql -uroot -p{}\n", "M8Jd2mQx7Ls2"),
            (r#"{"output":"a\n{}\n"}"#, &format!("sk_live_{RANDOM}")),
            ("Use ({}).", &format!("hvs.{RANDOM}{RANDOM}{RANDOM}")),
            (
                "Post to {}.",
                &format!(
                    "https://hooks.slack.com/services/T04A7K2QZ9X/B05C8M3RW1Y/{}",
                    &RANDOM[..24]
                ),
            ),
            ("Mine is {}.", &format!("bizra-key-{}", "9f86d081884c7d65".repeat(3))),
            ("Write to {}.", "ann.lee@heron.dev"),
            ("Ticket {}", "ACME-1234"),
            ("About {}:", "Project Heron"),
        ] {
            let text = format!("{} Again: {value} ", template.replace("{}", value));
            let placeholders = placeholders_for(&redactor, &text, "");
            let redacted = placeholders.redact(&text);
            assert!(!redacted.contains(&value[value.len() - 6..]), "{redacted}");
            assert_eq!(placeholders.restore(&redacted, false), text);
            assert_eq!(
                placeholders_for(&redactor, &redacted, "").redact(&redacted),
                redacted,
                "placeholders must not be redacted again"
            );
            assert_ne!(placeholders_for(&redactor, &text, "ann").redact(&text), redacted);
        }
    }

    #[test]
    fn embedded_and_overlapping_secrets_are_redacted() {
        let text = format!(
            "PASSWORD=hunterxkcd\nxhunterxkcdx sk_live_{RANDOM} password='Zq8wLm3vs' Zq8wLm3vsk_live_{RANDOM}"
        );
        let redacted = placeholders_for(&Redactor::new([1; 32]), &text, "").redact(&text);
        assert!(!redacted.contains("xkcd") && !redacted.contains(RANDOM), "{redacted}");
    }

    #[test]
    fn pem_key_is_redacted_per_line_when_numbered_or_escaped() {
        let (header, lines) = (
            format!("-----BEGIN {}-----", "PRIVATE KEY"),
            [RANDOM.repeat(2), RANDOM.to_lowercase().repeat(2)],
        );
        let file = format!("{header}\n{}\n", lines.join("\n"));
        let redacted = placeholders_for(&Redactor::new([1; 32]), &file, "").redact(&file);
        assert_eq!(redacted.matches(PREFIX).count(), 2, "{redacted}");
        let numbered = |text: &str| {
            text.lines()
                .zip(1..)
                .flat_map(|(it, n)| [format!("  {n}\t"), format!("{it}\n")])
                .collect()
        };
        let escaped = |text: &str| Value::from(text).to_string();
        for render in [numbered as fn(&str) -> String, escaped] {
            assert_eq!(
                placeholders_for(&Redactor::new([1; 32]), &render(&file), "")
                    .redact(&render(&file)),
                render(&redacted)
            );
        }
    }

    #[test]
    fn code_that_only_names_secrets_is_not_redacted() {
        let code = "password = os.environ['DB_PASSWORD']\nAPI_KEY=${API_KEY}\nlabel = { password: 'Enter password' }\n\
                    SECRET_KEY=settings.secret\npassword: String,\npostgres://postgres:postgres@db/app\n";
        assert_eq!(placeholders_for(&Redactor::new([1; 32]), code, "").redact(code), code);
    }

    proptest! {
        #[test]
        fn a_stream_is_restored_however_it_is_split(sizes in proptest::collection::vec(1..30_usize, 200)) {
            let text = r#"B BZR_ password='a"b9cdef'a"b9cdef BZR_SECRET_"#;
            let placeholders = placeholders_for(&Redactor::new([1; 32]), text, "");
            let (redacted, mut buffer, mut restored) = (placeholders.redact(text), String::new(), String::new());
            let mut chars = redacted.chars();
            for size in sizes {
                buffer.extend(chars.by_ref().take(size));
                restored += &placeholders.restore_secrets_in_stream(&mut buffer, true);
            }
            prop_assert_eq!(restored + &buffer, text.replace('"', "\\\""));
        }
    }
}
