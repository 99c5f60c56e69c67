//! Reversible redaction: replaces secrets in an outgoing request with placeholders and restores them in the response.
//!
//! Rules find a secret by its format or its label, and [fingerprints](FingerprintIndex) find one that is known. A
//! placeholder is a keyed hash of its value, so it is the same in every turn. See ADRs 0023 and 0038.
//!
//! ```
//! use bizra_gates::redaction::{RedactionPlaceholderMap, Redactor};
//!
//! let (redactor, text) = (Redactor::new([7; 32]), "DB_PASSWORD=correct9horse");
//! let mut placeholders = RedactionPlaceholderMap::new(&redactor, "ann");
//! let sent = placeholders.redact(text, &redactor.find(None, text))?;
//! assert!(sent.starts_with("DB_PASSWORD=BZR_SECRET_"));
//! assert_eq!(placeholders.restore(&sent, false), text);
//! # Ok::<(), bizra_gates::redaction::RedactionError>(())
//! ```

mod fingerprint;
mod placeholders;
mod private_file;
#[cfg(test)]
mod tests;
mod views;

use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use self::fingerprint::{
    FINGERPRINT_BYTES_MIN, Fingerprint, FingerprintIndex, FingerprintKey, KnownFingerprint,
};
pub use self::placeholders::{RedactionError, RedactionPlaceholderMap};
pub use self::private_file::{PrivateFingerprints, is_secret_variable};
use self::views::Search;
use crate::harm::assigned_secrets::{Label, is_secret_value};
use crate::harm::rules::{BUILT_IN, SecretRuleSet};
use crate::harm::secrets::split_pem_lines;
use crate::harm::{self, HarmCategory, HarmKind};

/// Kind of a redacted value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SecretKind {
    /// Matches one of the owner's own rules or literals.
    Custom,
    /// Is in a private file or environment variable.
    Private,
    /// Matches a built-in rule.
    #[serde(untagged)]
    Detected(HarmKind),
}

impl SecretKind {
    const PLACEHOLDER_LABELS: [&str; 6] =
        ["SECRET", "CARD", "IBAN", "NATIONALID", "EMAIL", "PHONE"];

    /// Kebab-case name, as used in envelopes.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Custom => "custom",
            Self::Private => "private",
            Self::Detected(kind) => kind.as_str(),
        }
    }

    /// Only personal data reveals its kind. A secret's kind depends on its context.
    fn placeholder_label(self) -> &'static str {
        let personal = [
            HarmKind::Card,
            HarmKind::Iban,
            HarmKind::NationalId,
            HarmKind::Email,
            HarmKind::Phone,
        ];
        let position = personal.into_iter().position(|it| self == Self::Detected(it));
        Self::PLACEHOLDER_LABELS[position.map_or(0, |it| it + 1)]
    }
}

/// A place in a text that holds a secret or a part of one.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it may hold a secret")]
pub struct Match {
    /// Byte range in the text, which may have the secret in an encoded form.
    pub range: Range<usize>,
    /// Kind of the secret.
    pub kind: SecretKind,
    /// Generation of the fingerprint that found it; 0 if a rule did.
    pub generation: u64,
    /// The decoded secret, if a rule found it.
    pub value: Option<std::sync::Arc<[u8]>>,
}

/// The rules that find secrets and personal data in requests to external providers.
#[derive(Clone)]
pub struct Redactor {
    key: [u8; 32],
    /// Kinds of personal data to redact in addition to secrets.
    pub personal: Vec<HarmKind>,
    /// Owner-configured rules that detect further secrets to redact.
    pub rules: Vec<std::sync::Arc<SecretRuleSet>>,
    /// Custom literal values to redact.
    pub literals: Vec<String>,
    /// Values that are never redacted.
    pub allowed: Vec<String>,
}

impl std::fmt::Debug for Redactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redactor").field("personal", &self.personal).finish_non_exhaustive()
    }
}

impl Redactor {
    /// Creates a redactor that finds secrets but not personal data. Placeholders and fingerprints are keyed with `key`.
    pub fn new(key: [u8; 32]) -> Self {
        Self {
            key,
            personal: Vec::new(),
            rules: Vec::new(),
            literals: Vec::new(),
            allowed: Vec::new(),
        }
    }

    /// Returns the key, which replicas share along with the fingerprints.
    pub fn key(&self) -> [u8; 32] {
        self.key
    }

    /// Returns a redactor with the same rules and another key.
    #[must_use]
    pub fn with_key(&self, key: [u8; 32]) -> Self {
        Self { key, ..self.clone() }
    }

    /// Derives a key for one `purpose` in one `scope`, such as an account.
    pub fn derive_key(&self, purpose: &str, scope: &str) -> [u8; 32] {
        // The input of a placeholder's hash starts with a digit.
        blake3::keyed_hash(&self.key, format!("key for {purpose}:{scope}").as_bytes()).into()
    }

    /// Returns the key of the fingerprints in `scope`. Those of another scope find nothing with it.
    pub fn fingerprint_key(&self, scope: &str) -> FingerprintKey {
        FingerprintKey::new(&self.derive_key("fingerprints", scope))
    }

    /// Finds what the rules take for a secret in `text`, which is the value of the JSON field `field`, if any. Also
    /// looks behind line numbers, escapes and base64. The matches may overlap.
    pub fn find(&self, field: Option<&str>, text: &str) -> Vec<Match> {
        let mut matches =
            views::find_in_views(text.as_bytes(), Search::Rules(&|it| self.find_verbatim(it)));
        if let Some(field) = field.filter(|_| text.len() <= 512 && !text.contains('\n')) {
            let as_match = |range: Range<usize>, kind| Match {
                value: Some(text.as_bytes()[range.clone()].into()),
                range,
                kind: SecretKind::Detected(kind),
                generation: 0,
            };
            if Label::of(field.as_bytes()).is_some_and(|it| is_secret_value(it, text.as_bytes())) {
                matches.push(as_match(0..text.len(), HarmKind::AssignedSecret));
            }
            // A number is personal data only after a word such as `card`.
            let label = &field[field.floor_char_boundary(field.len().saturating_sub(48))..];
            for span in harm::find_personal_data(format!("{label}: {text}").as_bytes()) {
                let start = span.range.start.checked_sub(label.len() + 2);
                matches.extend(start.map(|it| as_match(it..it + span.range.len(), span.kind)));
            }
        }
        matches.retain(|it| self.applies_to(text, it));
        matches
    }

    /// Whether the settings have the match `found` in `text` redacted.
    pub fn applies_to(&self, text: &str, found: &Match) -> bool {
        let is_unwanted = matches!(found.kind, SecretKind::Detected(kind)
            if kind.category() == HarmCategory::Personal && !self.personal.contains(&kind));
        // Also a match that is only a part of an allowed value.
        let is_allowed = |allowed: &String| {
            let around = found.range.end.saturating_sub(allowed.len())
                ..text.len().min(found.range.start + allowed.len());
            text.as_bytes()
                .get(around)
                .is_some_and(|it| memchr::memmem::find(it, allowed.as_bytes()).is_some())
        };
        !is_unwanted && !self.allowed.iter().filter(|it| !it.is_empty()).any(is_allowed)
    }

    fn find_verbatim(&self, text: &[u8]) -> Vec<Match> {
        let mut found = Vec::new();
        for it in BUILT_IN.find_secrets(text, false) {
            let ranges = if it.is_pem { split_pem_lines(text, it.range) } else { vec![it.range] };
            found.extend(ranges.into_iter().map(|range| (range, SecretKind::Detected(it.kind))));
        }
        if !self.personal.is_empty() {
            found.extend(
                harm::find_personal_data(text)
                    .into_iter()
                    .map(|it| (it.range, SecretKind::Detected(it.kind))),
            );
        }
        let custom =
            self.rules.iter().flat_map(|it| it.find_secrets(text, false)).map(|it| it.range);
        let literals = self.literals.iter().flat_map(|literal| {
            memchr::memmem::find_iter(text, literal).map(|start| start..start + literal.len())
        });
        found.extend(custom.chain(literals).map(|range| (range, SecretKind::Custom)));
        let to_match = |(range, kind): (Range<usize>, _)| Match {
            value: Some(text[range.clone()].into()),
            range,
            kind,
            generation: 0,
        };
        let is_allowed = |it: &Match| {
            self.allowed.iter().any(|allowed| it.value.as_deref() == Some(allowed.as_bytes()))
        };
        found.into_iter().map(to_match).filter(|it| !is_allowed(it)).collect()
    }
}
