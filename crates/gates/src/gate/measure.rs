//! Lazily computed harm, signal-to-noise and quality scores of the content that the gates check.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::ops::Range;
use std::str::Utf8Error;

use bizra_proof::json;
use serde_json::Value;

use crate::gate::{ContentMetadata, ContentType, GateInput};
use crate::harm::{self, CachedHarmScan, HarmReport};
use crate::ihsan::{self, IhsanAssessment};
use crate::snr::{self, SnrError, SnrReport};

/// Size limit in bytes up to which the words in JSON content are counted without parsing it. This quickly identifies
/// content that is too short for a signal-to-noise score.
const SHORT_BYTES_MAX: usize = 128;

/// Content under check, with its UTF-8 view, parsed JSON and scores computed on first use and shared between gates.
pub(super) struct LazyContentScores<'i> {
    content: &'i [u8],
    /// Lazily validated UTF-8 view of the content.
    utf8: OnceCell<Result<&'i str, Utf8Error>>,
    /// Lazily parsed JSON, for extracting its strings.
    json: OnceCell<Option<Value>>,
    content_type: ContentType,
    metadata: &'i ContentMetadata,
    /// Byte range of each chat message, with its cached scan for secrets, personal data and prompt injection. If the
    /// slice is empty, the content is scanned as one text.
    scans: &'i [(Range<usize>, CachedHarmScan)],
    harm: OnceCell<HarmReport>,
    ihsan: Option<IhsanAssessment>,
}

impl<'i> LazyContentScores<'i> {
    pub(super) fn new(
        input: &'i GateInput,
        metadata: &'i ContentMetadata,
        scans: &'i [(Range<usize>, CachedHarmScan)],
    ) -> Self {
        let GateInput { content, content_type, .. } = input;
        let (utf8, json) = (OnceCell::new(), OnceCell::new());
        let content_type = *content_type;
        Self {
            content,
            utf8,
            json,
            content_type,
            metadata,
            scans,
            harm: OnceCell::new(),
            ihsan: None,
        }
    }

    /// Secrets, personal data and prompt injection detected in the content; computed once.
    pub(super) fn harm_report(&self) -> &HarmReport {
        self.harm.get_or_init(|| {
            if !self.scans.is_empty() {
                let text = self.content_as_utf8_or_empty();
                return harm::scan_messages_for_harm(text, self.scans);
            }
            harm::scan_for_harm(&match self.content_type {
                // Without escapes, the strings appear verbatim in the content.
                ContentType::Json if !self.has_backslash() => {
                    Cow::Borrowed(self.content_as_utf8_or_empty())
                }
                _ => self.extract_text(JsonObjectKeyFilter::Include),
            })
        })
    }

    /// The signal-to-noise score of the content's text.
    pub(super) fn snr(&self) -> Result<SnrReport, SnrError> {
        if let Some(words) = self.word_count_if_too_short_to_score() {
            return Err(SnrError::TooShort { words });
        }
        let sources: Vec<&str> = self.metadata.sources.iter().map(String::as_str).collect();
        snr::measure_snr(&self.extract_text(JsonObjectKeyFilter::Exclude), &sources)
    }

    /// Assesses the content's quality (Ihsan) in every dimension for which enough facts are known. The result is
    /// cached.
    pub(super) fn ihsan_assessment(&mut self) -> IhsanAssessment {
        if let Some(assessment) = self.ihsan {
            return assessment;
        }
        let ContentMetadata { contract, budgets, .. } = self.metadata;
        // Only contract checks need the text.
        let text = (!contract.is_empty()).then(|| self.content_as_utf8_or_empty());
        let assessment = ihsan::assess_dimensions(&ihsan::IhsanInputs {
            text,
            tokens: self.metadata.tokens,
            harm: Some(self.harm_report()),
            contract,
            budgets,
            signature: self.metadata.sender.map(|_| true),
            provenance: self.metadata.provenance,
            provider_counts: Some(&self.metadata.provider_counts),
        });
        self.ihsan = Some(assessment);
        assessment
    }

    /// The content as text.
    ///
    /// # Errors
    /// If it is not UTF-8.
    pub(super) fn content_as_utf8(&self) -> Result<&'i str, Utf8Error> {
        *self.utf8.get_or_init(|| std::str::from_utf8(self.content))
    }

    /// Returns the content as text, or an empty string if it is not UTF-8. The format check, which always runs first,
    /// rejects such content.
    fn content_as_utf8_or_empty(&self) -> &'i str {
        self.content_as_utf8().unwrap_or_default()
    }

    fn has_backslash(&self) -> bool {
        self.content.contains(&b'\\')
    }

    /// Fast path: returns an upper bound on the word count if the content is JSON with too few words for an SNR score.
    ///
    /// Avoids parsing by counting every alphanumeric run as a word, including JSON literals. For plain text the scorer
    /// has an equally fast check of its own.
    fn word_count_if_too_short_to_score(&self) -> Option<usize> {
        if self.content_type == ContentType::Text || self.content.len() > SHORT_BYTES_MAX {
            return None;
        }
        let (mut words, mut is_in_word, mut run_length) = (0, false, 0);
        for byte in self.content {
            let is_word_byte = byte.is_ascii_alphanumeric();
            words += usize::from(is_word_byte && !is_in_word);
            is_in_word = is_word_byte;
            run_length = if *byte <= b' ' || *byte == b'"' { 0 } else { run_length + 1 };
            // The scorer counts a long run as several words.
            let is_long = run_length >= snr::words::BLOB_MIN;
            if words >= snr::WORDS_MIN || is_long || !byte.is_ascii() || *byte == b'\\' {
                return None;
            }
        }
        Some(words)
    }

    /// Returns the text to check: plain text content unchanged, or the strings of JSON content, one per line.
    fn extract_text(&self, key_filter: JsonObjectKeyFilter) -> Cow<'i, str> {
        match self.content_type {
            ContentType::Text => Cow::Borrowed(self.content_as_utf8_or_empty()),
            ContentType::Json => {
                let mut text = String::new();
                if let Some(value) = self.json.get_or_init(|| json::parse(self.content).ok()) {
                    collect_strings(value, key_filter, &mut text);
                }
                Cow::Owned(text)
            }
        }
    }
}

/// Selection of the strings to extract from JSON: values only, or object keys too. Keys can carry harmful content, but
/// would distort scores meant for prose.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonObjectKeyFilter {
    Include,
    Exclude,
}

/// Appends every string in `value`, one per line. The strict parser bounds the recursion depth.
fn collect_strings(value: &Value, key_filter: JsonObjectKeyFilter, text: &mut String) {
    match value {
        Value::String(string) => {
            text.push_str(string);
            text.push('\n');
        }
        Value::Array(items) => {
            items.iter().for_each(|item| collect_strings(item, key_filter, text))
        }
        Value::Object(members) => {
            for (key, member) in members {
                if key_filter == JsonObjectKeyFilter::Include {
                    text.push_str(key);
                    text.push('\n');
                }
                collect_strings(member, key_filter, text);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
