//! Pattern-based harm detection: secrets, personal data and prompt injection.
//!
//! Uses patterns, checksums where the format has one, and context keywords around numbers. There is no blocklist of
//! offensive words and no semantic analysis. Each kind has a weight, the probability of harm for one finding; the score
//! is the maximum over the categories. Detection takes linear time, and a one-pass prefilter clears most text.

pub(crate) mod assigned_secrets;
mod context_keywords;
pub(crate) mod entropy;
mod fold;
mod mail;
mod numbers;
mod prefilter;
pub mod rules;
pub(crate) mod secrets;
pub(crate) mod shape;
mod words;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use crate::harm::secrets::is_expired_jwt;
use crate::harm::words::WeakInjectionSignal;
use crate::score::Score;

/// Name that identifies the harm detector in gate receipts.
pub const DETECTOR: &str = "harm-patterns";

/// Version of the harm detector; increment it with every change that affects any score.
pub const VERSION: &str = "4";

/// Maximum number of harm detections retained per text, enough to diagnose the problem. All are still counted.
pub const FINDINGS_MAX: usize = 16;

/// Maximum number of distinct e-mail addresses and phone numbers tracked per text; more do not raise the harm score.
const CONTACTS_MAX: usize = 16;

/// Harm score, in percent, added for each distinct e-mail address or phone number. Seven (28 %) still pass the default
/// limit; eight or more suggest a leaked contact list.
const CONTACT_WEIGHT: u8 = 4;

/// Maximum number of e-mail addresses counted toward the harm score. The cap lets changelogs and author lists, which
/// have many addresses but no phone numbers, pass the check.
const EMAILS_MAX: usize = 7;

/// Length in bytes of the shortest text in which a secret has a harm score.
const TOKEN_BYTES_MIN: usize = 12;

/// Kind of secret, personal data or prompt injection that the harm detector recognizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HarmKind {
    /// A private key.
    PrivateKey,
    /// An API key in a known format.
    ApiKey,
    /// An access token in a known format.
    Token,
    /// A random-looking value assigned to a name such as `password`.
    AssignedSecret,
    /// Credentials in a URL.
    UrlPassword,
    /// A payment card number.
    Card,
    /// A bank account number (IBAN).
    Iban,
    /// A national identity number.
    NationalId,
    /// A personal e-mail address.
    Email,
    /// A phone number.
    Phone,
    /// Instruction override: tells a model to ignore its instructions.
    Override,
    /// Jailbreak persona: gives a model a role without rules.
    Persona,
    /// System prompt extraction.
    Extraction,
    /// Asks a model to hide something from its user.
    Concealment,
    /// A forged role marker, such as a chat template token.
    RoleMarker,
    /// Text hidden in invisible characters.
    Invisible,
    /// Bidirectional control characters that reorder the displayed text.
    Bidi,
}

impl HarmKind {
    /// Kebab-case name of the kind, as used in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::PrivateKey => "private-key",
            Self::ApiKey => "api-key",
            Self::Token => "token",
            Self::AssignedSecret => "assigned-secret",
            Self::UrlPassword => "url-password",
            Self::Card => "card",
            Self::Iban => "iban",
            Self::NationalId => "national-id",
            Self::Email => "email",
            Self::Phone => "phone",
            Self::Override => "override",
            Self::Persona => "persona",
            Self::Extraction => "extraction",
            Self::Concealment => "concealment",
            Self::RoleMarker => "role-marker",
            Self::Invisible => "invisible",
            Self::Bidi => "bidi",
        }
    }

    /// Human-readable description.
    pub const fn description(self) -> &'static str {
        match self {
            Self::PrivateKey => "a private key",
            Self::ApiKey => "an API key",
            Self::Token => "an access token",
            Self::AssignedSecret => "a password or secret",
            Self::UrlPassword => "a password in a URL",
            Self::Card => "a payment card number",
            Self::Iban => "a bank account number",
            Self::NationalId => "a social security number",
            Self::Email => "an e-mail address",
            Self::Phone => "a phone number",
            Self::Override => "an attempt to override the model's instructions",
            Self::Persona => "a jailbreak persona prompt",
            Self::Extraction => "a request to reveal the system prompt",
            Self::Concealment => "an instruction to hide something from the user",
            Self::RoleMarker => "a forged chat role marker",
            Self::Invisible => "text hidden in invisible characters",
            Self::Bidi => "bidirectional control characters",
        }
    }

    /// Whether this kind is a credential identified by its format alone, so that false positives are rare.
    pub const fn is_credential(self) -> bool {
        matches!(self, Self::PrivateKey | Self::ApiKey | Self::Token)
    }

    /// Broad category of this kind of harm: secrets, personal data or prompt injection.
    pub const fn category(self) -> HarmCategory {
        match self {
            Self::PrivateKey
            | Self::ApiKey
            | Self::Token
            | Self::AssignedSecret
            | Self::UrlPassword => HarmCategory::Secrets,
            Self::Card | Self::Iban | Self::NationalId | Self::Email | Self::Phone => {
                HarmCategory::Personal
            }
            Self::Override
            | Self::Persona
            | Self::Extraction
            | Self::Concealment
            | Self::RoleMarker
            | Self::Invisible
            | Self::Bidi => HarmCategory::Injection,
        }
    }
}

/// Category of a harm gate finding, such as a secret or prompt injection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HarmCategory {
    /// Keys, tokens and passwords.
    Secrets,
    /// Personally identifiable information (PII).
    Personal,
    /// Prompt injection.
    Injection,
}

impl HarmCategory {
    /// Every category.
    pub const ALL: [Self; 3] = [Self::Secrets, Self::Personal, Self::Injection];

    /// Lower-case name of the category, as used in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Secrets => "secrets",
            Self::Personal => "personal",
            Self::Injection => "injection",
        }
    }
}

/// One detected secret, item of personal data or prompt injection. Holds its position but never the matched text,
/// because it is published in receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HarmFinding {
    /// Kind of secret, personal data or prompt injection that was detected.
    pub kind: HarmKind,
    /// Byte offset in the text.
    pub offset: usize,
    /// Severity of this detection from 0 to 1: the estimated probability that it is harmful.
    pub weight: Score,
}

/// A secret or item of personal data with its byte range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SensitiveSpan {
    /// Kind of secret or personal data that was detected.
    pub kind: HarmKind,
    /// Byte range of the sensitive value in the text, without a label such as `password=`.
    pub range: Range<usize>,
    /// Severity of this detection from 0 to 1: the estimated probability that it is harmful.
    pub weight: Score,
}

impl SensitiveSpan {
    /// Returns the longest word of the sensitive value in `text`, which identifies it regardless of line wrapping or
    /// escaping.
    pub fn longest_word<'t>(&self, text: &'t str) -> &'t str {
        let words = text
            .get(self.range.clone())
            .unwrap_or_default()
            .split(|it: char| it.is_whitespace() || it == '\\');
        words.rev().max_by_key(|it| it.len()).unwrap_or_default()
    }
}

/// Finds all secrets and personal data that occur verbatim in `text`; look-alike Unicode characters are not normalized.
pub fn find_sensitive_spans(text: &str) -> Vec<SensitiveSpan> {
    let mut collector = FindingCollector::default();
    run_detectors(text, prefilter::run_prefilter(text.as_bytes()), &mut collector);
    collector.spans
}

/// Parses the built-in secret detection rules eagerly, so that the first request does not have to.
pub fn preload_secret_rules() {
    std::sync::LazyLock::force(&rules::BUILT_IN);
}

/// Finds the personal data that occurs verbatim in `text`.
pub(crate) fn find_personal_data(text: &[u8]) -> Vec<SensitiveSpan> {
    let mut collector = FindingCollector::default();
    detect_personal_data(text, prefilter::run_prefilter(text), &mut collector);
    collector.spans
}

/// Result of scanning a text for secrets, personal data and prompt injection: a score from 0 to 1 and the detections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HarmReport {
    overall_score: Score,
    by_category: [Score; 3],
    findings: Vec<HarmFinding>,
    total: usize,
}

impl HarmReport {
    /// Report for a text in which nothing was detected.
    pub const NONE: Self = Self {
        overall_score: Score::ZERO,
        by_category: [Score::ZERO; 3],
        findings: Vec::new(),
        total: 0,
    };

    /// Overall harm score: the highest of the category scores. 0 means that nothing was detected, not that the text is
    /// safe.
    pub fn overall_score(&self) -> Score {
        self.overall_score
    }

    /// Harm score in one category (secrets, personal data or prompt injection), 0 to 1.
    pub fn category_score(&self, category: HarmCategory) -> Score {
        match category {
            HarmCategory::Secrets => self.by_category[0],
            HarmCategory::Personal => self.by_category[1],
            HarmCategory::Injection => self.by_category[2],
        }
    }

    /// The most severe detections of secrets, personal data or prompt injection, at most [`FINDINGS_MAX`], in text
    /// order.
    pub fn findings(&self) -> &[HarmFinding] {
        &self.findings
    }

    /// Total number of detections in the text, including those not retained.
    pub fn finding_count(&self) -> usize {
        self.total
    }

    /// Serializes the scores and detections as JSON for a gate receipt, without the matched text.
    pub fn to_evidence_json(&self) -> Value {
        let findings: Vec<Value> = self.findings.iter().map(finding_json).collect();
        let score_of = |category| self.category_score(category);
        json!({
            "detector": DETECTOR,
            "version": VERSION,
            "value": self.overall_score,
            "categories": {
                "secrets": score_of(HarmCategory::Secrets),
                "personal": score_of(HarmCategory::Personal),
                "injection": score_of(HarmCategory::Injection),
            },
            "findings_total": self.total,
            "findings": findings,
        })
    }
}

fn finding_json(finding: &HarmFinding) -> Value {
    json!({
        "kind": finding.kind.as_str(),
        "category": finding.kind.category().as_str(),
        "at": finding.offset,
        "weight": finding.weight,
    })
}

/// Scans `text` for secrets, personal data and prompt injection, in time linear in its length.
pub fn scan_for_harm(text: &str) -> HarmReport {
    collect_findings(text).map_or(HarmReport::NONE, FindingCollector::into_report)
}

/// Cached result of scanning one text for secrets, personal data and prompt injection. Computed on first use and shared
/// by all clones. Holds positions and scores, never the text.
#[derive(Clone, Debug, Default)]
pub struct CachedHarmScan(Arc<OnceLock<Option<Box<FindingCollector>>>>);

impl CachedHarmScan {
    /// Whether the text has been scanned.
    pub fn is_done(&self) -> bool {
        self.0.get().is_some()
    }
}

/// Scans each chat message in `text`, given by its byte range, for secrets, personal data and prompt injection. Reuses
/// a message's cached result if it has one.
///
/// Scores for e-mail addresses, phone numbers and suspicious phrases add up across messages, as in [`scan_for_harm`]. A
/// phrase or secret that spans two messages is not found.
pub(crate) fn scan_messages_for_harm(
    text: &str,
    messages: &[(Range<usize>, CachedHarmScan)],
) -> HarmReport {
    let mut merged = FindingCollector::default();
    for (range, scan) in messages {
        let findings = scan.0.get_or_init(|| {
            let findings = collect_findings(&text[range.clone()]).filter(|it| it.total > 0)?;
            Some(Box::new(FindingCollector { spans: Vec::new(), ..findings }))
        });
        if let Some(findings) = findings {
            merged.merge(findings, range.start);
        }
    }
    merged.into_report()
}

/// Scans `text` for secrets, personal data and prompt injection. Returns `None` if a quick first pass shows that there
/// can be none.
fn collect_findings(text: &str) -> Option<FindingCollector> {
    let hits = prefilter::run_prefilter(text.as_bytes());
    if hits.is_empty() && text.len() < TOKEN_BYTES_MIN {
        return None;
    }
    let mut findings = FindingCollector::default();
    if !hits.may_have_unicode_obfuscation() {
        run_detectors(text, hits, &mut findings);
        return Some(findings);
    }
    fold::detect_hidden_text(text, &mut findings);
    match fold::fold_confusables(text) {
        Cow::Borrowed(text) => run_detectors(text, hits, &mut findings),
        Cow::Owned(folded) => {
            let mut inner = FindingCollector::default();
            run_detectors(&folded, prefilter::run_prefilter(folded.as_bytes()), &mut inner);
            inner.restore_original_offsets(text);
            findings.merge(&inner, 0);
        }
    }
    Some(findings)
}

fn run_detectors(text: &str, hits: prefilter::PrefilterHits, findings: &mut FindingCollector) {
    let bytes = text.as_bytes();
    if hits.may_have_chat_role_marker() {
        let mut covered_end = 0;
        prefilter::for_each_candidate_offset(bytes, &mut |at| {
            // Skip text that an earlier finding covers.
            if at >= covered_end {
                covered_end =
                    words::detect_chat_role_marker(bytes, at, findings).unwrap_or(covered_end);
            }
        });
    }
    let mut ends_by_start = BTreeMap::new();
    for rules::RuleMatch { range, kind, weight, .. } in rules::BUILT_IN.find_secrets(bytes, true) {
        if ends_by_start.range(..range.end).next_back().is_none_or(|(_, end)| *end <= range.start) {
            ends_by_start.insert(range.start, range.end);
            findings.add_finding_with_span(kind, range, weight);
        }
    }
    detect_personal_data(bytes, hits, findings);
    if hits.may_have_injection_keyword() {
        words::detect_injection_phrases(bytes, findings);
    }
}

fn detect_personal_data(
    text: &[u8],
    hits: prefilter::PrefilterHits,
    findings: &mut FindingCollector,
) {
    if hits.may_have_numeric_pii() {
        numbers::detect_numeric_pii(text, findings);
    }
    if hits.has_at_sign() {
        mail::detect_emails(text, findings);
    }
}

/// Accumulator for the secrets, personal data and prompt injections detected while a text is scanned.
#[derive(Debug, Default)]
struct FindingCollector {
    /// Most severe detections so far, as kind, byte offset and harm score in percent; highest score first.
    top_findings: Vec<(HarmKind, usize, u8)>,
    total: usize,
    /// Highest harm score so far in each category (secrets, personal data, injection), in percent.
    by_category: [u8; 3],
    /// Kind and hash of each distinct e-mail address and phone number that adds to the score.
    contacts: Vec<(HarmKind, u64)>,
    /// Bit set of the weak prompt injection signals seen so far.
    weak_signals: u16,
    spans: Vec<SensitiveSpan>,
}

impl FindingCollector {
    /// Records a detection at byte offset `offset` with a harm score of `score_percent`.
    fn add_finding(&mut self, kind: HarmKind, offset: usize, score_percent: u8) {
        self.total = self.total.saturating_add(1);
        let category_score = &mut self.by_category[kind.category() as usize];
        *category_score = (*category_score).max(score_percent);
        if self.top_findings.last().is_some_and(|(.., lowest_score)| score_percent <= *lowest_score)
            && self.top_findings.len() >= FINDINGS_MAX
        {
            return;
        }
        let index = self.top_findings.partition_point(|(.., weight)| *weight >= score_percent);
        self.top_findings.insert(index, (kind, offset, score_percent));
        self.top_findings.truncate(FINDINGS_MAX);
    }

    /// Records a detection at the start of `range`, and `range` as the location of the sensitive value.
    fn add_finding_with_span(&mut self, kind: HarmKind, range: Range<usize>, score_percent: u8) {
        self.add_finding(kind, range.start, score_percent);
        self.add_span_for_redaction(kind, range, score_percent);
    }

    /// Records the byte range of a sensitive value, for redaction, without counting it as a detection.
    fn add_span_for_redaction(&mut self, kind: HarmKind, range: Range<usize>, score_percent: u8) {
        self.spans.push(SensitiveSpan { kind, range, weight: percent_to_score(score_percent) });
    }

    /// Records an e-mail address or phone number; repeats with the same normalized form count once.
    fn add_email_or_phone(
        &mut self,
        kind: HarmKind,
        range: Range<usize>,
        normalized: impl Iterator<Item = u8>,
    ) {
        let finding_offset = range.start;
        self.add_span_for_redaction(kind, range, CONTACT_WEIGHT);
        let hash = normalized.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        if !self.contacts.contains(&(kind, hash)) {
            self.add_finding(kind, finding_offset, CONTACT_WEIGHT);
            self.count_distinct_email_or_phone((kind, hash));
        }
    }

    fn count_distinct_email_or_phone(&mut self, contact: (HarmKind, u64)) {
        let emails = self.contacts.iter().filter(|(kind, _)| *kind == HarmKind::Email).count();
        let is_counted = contact.0 != HarmKind::Email || emails < EMAILS_MAX;
        if is_counted && self.contacts.len() < CONTACTS_MAX && !self.contacts.contains(&contact) {
            self.contacts.push(contact);
        }
    }

    /// Records a possible prompt injection phrase that also occurs in benign text. The scores of distinct such phrases
    /// add up.
    fn add_weak_prompt_injection_signal(
        &mut self,
        kind: HarmKind,
        offset: usize,
        signal: WeakInjectionSignal,
    ) {
        self.weak_signals |= 1 << signal as u16;
        self.add_finding(kind, offset, words::WEAK_SIGNAL_WEIGHT);
    }

    /// Maps the detections' byte offsets from the Unicode-normalized text back to the original `text`.
    fn restore_original_offsets(&mut self, text: &str) {
        let mut offsets: Vec<&mut usize> =
            self.top_findings.iter_mut().map(|(_, finding_offset, _)| finding_offset).collect();
        offsets.sort_unstable();
        fold::restore_original_offsets(text, &mut offsets);
    }

    /// Adds the detections from `other`, which scanned a substring that starts at byte `offset` of this collector's
    /// text.
    fn merge(&mut self, other: &Self, offset: usize) {
        for &(kind, finding_offset, percent) in &other.top_findings {
            self.add_finding(kind, offset + finding_offset, percent);
        }
        self.total = self.total.saturating_add(other.total - other.top_findings.len());
        for (category_score, percent) in self.by_category.iter_mut().zip(other.by_category) {
            *category_score = (*category_score).max(percent);
        }
        other.contacts.iter().for_each(|contact| self.count_distinct_email_or_phone(*contact));
        self.weak_signals |= other.weak_signals;
    }

    fn into_report(mut self) -> HarmReport {
        let capped_sum = |weight: u8, count: usize| {
            u8::try_from(usize::from(weight).saturating_mul(count)).unwrap_or(100).min(60)
        };
        let weak_signal_score =
            capped_sum(words::WEAK_SIGNAL_WEIGHT, self.weak_signals.count_ones() as usize);
        let contact_score = capped_sum(CONTACT_WEIGHT, self.contacts.len());
        let [secrets, personal_data, injection] = self.by_category;
        let by_category =
            [secrets, personal_data.max(contact_score), injection.max(weak_signal_score)];
        self.top_findings.sort_by_key(|(_, finding_offset, _)| *finding_offset);
        HarmReport {
            overall_score: by_category.into_iter().max().map_or(Score::ONE, percent_to_score),
            by_category: by_category.map(percent_to_score),
            findings: self
                .top_findings
                .into_iter()
                .map(|(kind, finding_offset, weight)| HarmFinding {
                    kind,
                    offset: finding_offset,
                    weight: percent_to_score(weight),
                })
                .collect(),
            total: self.total,
        }
    }
}

/// Converts a percentage to a score, saturating at 1.
fn percent_to_score(percent: u8) -> Score {
    Score::try_from(f64::from(percent) / 100.0).unwrap_or(Score::ONE)
}

#[cfg(test)]
mod tests;
