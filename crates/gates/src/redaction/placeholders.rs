//! The placeholders of one request, and their restoration in its answer.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use super::views::split_lines;
use super::{Match, Redactor, SecretKind};

/// Prefix of the placeholders that replace redacted secrets. They are plain words, which need no quoting in code, JSON
/// or a shell.
const PREFIX: &str = "BZR_";

/// Number of hex digits (64 bits) of the hash in the placeholder that replaces a redacted secret.
const HASH_DIGITS: usize = 16;

/// Maximum number of distinct secrets and personal data items that can be redacted in one request.
const VALUES_MAX: usize = 20_000;

/// Error for a request that cannot be redacted and therefore must not be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many secrets to redact; the limit is {VALUES_MAX}")]
pub struct RedactionError;

/// The placeholders of one request, with the text that each replaced. Dropped with the request.
pub struct RedactionPlaceholderMap {
    key: [u8; 32],
    scope: String,
    values: BTreeMap<String, (String, SecretKind)>,
    /// The placeholders that a letter or a digit follows, because they hide only the start of a word.
    word_starts: BTreeSet<String>,
}

impl std::fmt::Debug for RedactionPlaceholderMap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RedactionPlaceholderMap({:?})", self.counts_by_kind())
    }
}

impl RedactionPlaceholderMap {
    /// Creates an empty map. The same value gets a different placeholder in each `scope`, such as an account.
    pub fn new(redactor: &Redactor, scope: &str) -> Self {
        Self {
            key: redactor.key,
            scope: scope.to_owned(),
            values: BTreeMap::new(),
            word_starts: BTreeSet::new(),
        }
    }

    /// Whether nothing was redacted.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Number of distinct redacted values of each kind, such as `api-key`.
    pub fn counts_by_kind(&self) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        self.values.values().for_each(|(_, kind)| *counts.entry(kind.as_str()).or_default() += 1);
        counts
    }

    /// Replaces the `matches` in `text` with placeholders. Matches that overlap or touch get one.
    ///
    /// # Errors
    /// If the map would have more than 20,000 values.
    pub fn redact<'m>(
        &mut self,
        text: &str,
        matches: impl IntoIterator<Item = &'m Match>,
    ) -> Result<String, RedactionError> {
        let (mut redacted, mut offset) = (String::with_capacity(text.len()), 0);
        for (range, kind) in merge(text, matches) {
            let value = &text[range.clone()];
            let input = format!("{}:{}{value}", self.scope.len(), self.scope);
            let hash = blake3::keyed_hash(&self.key, input.as_bytes()).to_hex();
            let placeholder =
                format!("{PREFIX}{}_{}", kind.placeholder_label(), &hash[..HASH_DIGITS]);
            redacted.extend([&text[offset..range.start], &placeholder]);
            if text[range.end..].starts_with(|it: char| it.is_ascii_alphanumeric()) {
                self.word_starts.insert(placeholder.clone());
            }
            self.values.entry(placeholder).or_insert_with(|| (value.to_owned(), kind));
            offset = range.end;
            if self.values.len() > VALUES_MAX {
                return Err(RedactionError);
            }
        }
        Ok(redacted + &text[offset..])
    }

    /// Returns the words in `text` that look like a placeholder and cannot be restored: those of other conversations,
    /// and those that a model has cut short or misspelt.
    pub fn unknown_in<'t>(&self, text: &'t str) -> impl Iterator<Item = &'t str> {
        #[expect(clippy::expect_used, reason = "the regex is constant, and tested")]
        static LOOKALIKE: LazyLock<Regex> = LazyLock::new(|| {
            let pattern = r"(?i-u)bzr[\\_ -]*(?:(?:[a-z]{4,10}[\\_ -]*)?[0-9a-f]{8,17}|secret[\\_-]+(?:[0-9a-z]{1,17}|\.\.|[<*]))";
            Regex::new(pattern).expect("the regex is valid")
        });
        LOOKALIKE.find_iter(text).map(|it| it.as_str()).filter(|word| {
            let shorter = &word[..word.len() - 1];
            !self.values.contains_key(*word) && !self.word_starts.contains(shorter)
        })
    }

    /// Replaces each placeholder in `text` with the original secret, JSON-escaped if `is_json` is set.
    pub fn restore(&self, text: &str, is_json: bool) -> String {
        self.restore_with_ranges(text, is_json).0
    }

    /// Like [`Self::restore`], and also returns the byte range of each secret in the result.
    pub fn restore_with_ranges(&self, text: &str, is_json: bool) -> (String, Vec<Range<usize>>) {
        let (mut restored, mut ranges, mut offset) =
            (String::with_capacity(text.len()), Vec::new(), 0);
        for (start, word) in placeholders_in(text) {
            let Some((value, _)) = self.values.get(word).filter(|_| start >= offset) else {
                continue;
            };
            let quoted = is_json.then(|| Value::from(value.as_str()).to_string());
            let value = quoted.as_ref().map_or(value.as_str(), |it| &it[1..it.len() - 1]);
            restored.extend([&text[offset..start], value]);
            ranges.push(restored.len() - value.len()..restored.len());
            offset = start + word.len();
        }
        (restored + &text[offset..], ranges)
    }

    /// Drains a stream's `buffer` and returns its text with placeholders replaced by the original secrets. A suffix
    /// that may be the start of a placeholder stays in the buffer.
    pub fn restore_secrets_in_stream(&self, buffer: &mut String, is_json: bool) -> String {
        let is_placeholder_prefix = |rest: &str| {
            let later = (std::ops::Bound::Excluded(rest), std::ops::Bound::Unbounded);
            self.values.range::<str, _>(later).next().is_some_and(|(it, _)| it.starts_with(rest))
        };
        let partial_start = buffer
            .match_indices(&PREFIX[..1])
            .map(|(at, _)| at)
            .find(|at| is_placeholder_prefix(&buffer[*at..]));
        let rest = buffer.split_off(partial_start.unwrap_or(buffer.len()));
        self.restore(&std::mem::replace(buffer, rest), is_json)
    }
}

/// Returns the offset and text of each placeholder in `text`.
fn placeholders_in(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.match_indices(PREFIX).filter_map(|(start, _)| {
        let rest = &text[start + PREFIX.len()..];
        let label = SecretKind::PLACEHOLDER_LABELS.into_iter().find(|it| rest.starts_with(it))?;
        let hash = rest[label.len()..].strip_prefix('_')?;
        let digits = hash.bytes().take(HASH_DIGITS).take_while(u8::is_ascii_alphanumeric).count();
        Some((start, &text[start..text.len() - hash.len() + digits]))
    })
}

/// Returns the ranges that `matches` cover in `text`, in order, each with the kind of its first match. Placeholders
/// are left out, or one that is copied from an earlier answer would be redacted again.
fn merge<'m>(
    text: &str,
    matches: impl IntoIterator<Item = &'m Match>,
) -> Vec<(Range<usize>, SecretKind)> {
    let to_range = |it: &Match| {
        (text.floor_char_boundary(it.range.start)..text.ceil_char_boundary(it.range.end), it.kind)
    };
    let mut ranges: Vec<_> = matches
        .into_iter()
        .flat_map(|it| split_lines(text.as_bytes(), it.clone()))
        .map(|it| to_range(&it))
        .filter(|(it, _)| !it.is_empty())
        .collect();
    ranges.sort_by_key(|(range, _)| range.start);
    ranges.dedup_by(|(next, _), (previous, _)| {
        let touches = next.start <= previous.end;
        previous.end = if touches { previous.end.max(next.end) } else { previous.end };
        touches
    });
    ranges.retain(|(it, _)| {
        placeholders_in(&text[it.clone()]).next().is_none_or(|(_, word)| word.len() < it.len())
    });
    ranges
}
