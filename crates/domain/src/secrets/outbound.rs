//! Redaction of a request with an account's secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::ops::Range;
use std::sync::Arc;

use bizra_gates::harm::HarmKind;
use bizra_gates::redaction::{
    FINGERPRINT_BYTES_MIN, Fingerprint, Match, RedactionError, RedactionPlaceholderMap, SecretKind,
};
use bizra_protocol::strings::TextPlace;
use siphasher::sip128::Hasher128;

use super::{AccountSecrets, SourceName};
use crate::inference::InferenceRequest;
use crate::inference::egress::RequestForm;

/// Maximum number of matches in a text whose scan is cached.
const CACHED_MATCHES_MAX: usize = 256;

/// Outcome of redacting a request.
#[derive(Debug)]
pub struct Redaction {
    /// The placeholders in the request.
    pub placeholders: RedactionPlaceholderMap,
    /// Number of attached files that were left out because they could not be read.
    pub unreadable_files: usize,
    /// Number of distinct secrets in the request that the destination got before they were known.
    pub exposed: usize,
    /// The sources of those secrets, unless an earlier request has reported them for this destination.
    pub newly_exposed: Vec<SourceName>,
    /// Sequence number under which the request's new messages are recorded as sent, if it has any.
    pub sequence: Option<u64>,
}

/// The matches in one text, without their values.
pub(super) struct TextScan {
    /// Those of the rules come first.
    matches: Vec<Match>,
    /// The generation up to which fingerprints were searched.
    generation: u64,
}

impl std::fmt::Debug for TextScan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TextScan").finish_non_exhaustive()
    }
}

/// A message, or a field outside the messages: the unit that is known to have been sent.
type Unit = (RequestForm, TextPlace);

/// The texts of a request, in the order of its visitor.
#[derive(Default)]
struct ScannedRequest {
    texts: Vec<(u128, Arc<TextScan>)>,
    /// Keyed hash of the texts of each unit.
    units: BTreeMap<Unit, u64>,
}

/// Appends a keyed hash to a chain of them.
fn chain(previous: u64, next: u64) -> u64 {
    (previous ^ next).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}

/// The bytes that matches cover, as disjoint ranges in order.
pub(super) struct Coverage(Vec<Range<usize>>);

impl Coverage {
    pub(super) fn of<'m>(matches: impl IntoIterator<Item = &'m Match>) -> Self {
        let mut ranges: Vec<_> = matches.into_iter().map(|it| it.range.clone()).collect();
        ranges.sort_by_key(|it| it.start);
        ranges.dedup_by(|next, previous| {
            let touches = next.start <= previous.end;
            previous.end = if touches { previous.end.max(next.end) } else { previous.end };
            touches
        });
        Self(ranges)
    }

    pub(super) fn contains(&self, range: &Range<usize>) -> bool {
        self.0[..self.0.partition_point(|it| it.start <= range.start)]
            .last()
            .is_some_and(|it| range.end <= it.end)
    }
}

impl AccountSecrets {
    /// Remembers the secrets in a request that stays on this node, since a later turn may leave it.
    pub fn observe(&mut self, request: &mut InferenceRequest, now_ms: i64) {
        self.scan_request(request, now_ms);
    }

    /// Replaces the secrets in a `request` for the host `destination`, remembers those that rules find, and records
    /// its messages as sent.
    ///
    /// # Errors
    /// If the request has too many secrets. It must not be sent then.
    pub fn redact(
        &mut self,
        request: &mut InferenceRequest,
        destination: &str,
        now_ms: i64,
    ) -> Result<Redaction, RedactionError> {
        let mut scanned = self.scan_request(request, now_ms);
        let seed = self.hash_text(Some("\0"), destination) as u64;
        let mut keys = scanned.unit_keys(seed);
        let is_repetition = self.is_outdated_repetition(&keys);
        let mut unreadable_files = 0;
        let mut new_keys = BTreeSet::new();
        if let Some(original) = &mut request.original {
            let first_message = keys
                .range((RequestForm::Forwarded, TextPlace::Message(0))..)
                .next()
                .map_or(0, |it| *it.1);
            let mut inlined = BTreeSet::new();
            for (_, text) in &original.attachments {
                let (hash, scan) = self.scan_text(None, text, &mut Vec::new());
                let key = chain(first_message, hash as u64);
                let generation = self.sent.get(&key).filter(|_| !is_repetition).map(|it| it.0);
                new_keys.extend(generation.is_none().then_some(key));
                if self
                    .refresh(hash, scan, text)
                    .matches
                    .iter()
                    .any(|it| it.generation <= generation.unwrap_or(u64::MAX))
                {
                    inlined.insert(Arc::clone(text));
                }
            }
            unreadable_files =
                Arc::make_mut(original).inline_attachments(&|text| inlined.contains(text));
            if unreadable_files > 0 || !inlined.is_empty() {
                scanned = self.scan_request(request, now_ms);
                keys = scanned.unit_keys(seed);
            }
        }
        let generations: BTreeMap<Unit, u64> =
            keys.iter().filter_map(|(unit, key)| Some((*unit, self.sent.get(key)?.0))).collect();
        new_keys.extend(
            keys.iter()
                .filter(|it| is_repetition || !generations.contains_key(it.0))
                .map(|it| *it.1),
        );
        let mut placeholders = RedactionPlaceholderMap::new(&self.redactor, &self.scope);
        let (mut exposed, mut outcome) = (BTreeMap::new(), Ok(()));
        if scanned
            .texts
            .iter()
            .any(|(_, it)| !it.matches.is_empty() || it.generation < self.generation)
        {
            let mut texts = scanned.texts.into_iter();
            request.for_each_outbound_text_mut(&mut |form, place, _, text| {
                let Some((hash, scan)) = texts.next() else { return outcome = Err(RedactionError) };
                let scan = self.refresh(hash, scan, text);
                let generation = generations.get(&(form, place)).copied().unwrap_or(u64::MAX);
                let (mut applied, late): (Vec<_>, Vec<_>) =
                    scan.matches.iter().partition(|it| it.generation <= generation);
                let hidden = Coverage::of(applied.iter().copied().filter(|_| !late.is_empty()));
                for found in late.iter().filter(|it| !hidden.contains(&it.range)) {
                    // The start is enough to count them, and a match may be a very long line.
                    let value = text
                        .as_bytes()
                        .iter()
                        .skip(found.range.start)
                        .take(found.range.len().min(64));
                    exposed.insert(value.copied().collect::<Vec<_>>(), found.generation);
                }
                applied.extend(late.into_iter().filter(|_| is_repetition));
                if !applied.is_empty() {
                    match placeholders.redact(text, applied) {
                        Ok(redacted) => *text = redacted,
                        Err(error) => outcome = Err(error),
                    }
                }
            });
        }
        let exposed_generations: BTreeSet<u64> = exposed.values().copied().collect();
        let newly_exposed = exposed_generations
            .into_iter()
            .filter_map(|it| self.record_exposure(it, destination))
            .collect();
        outcome?;
        let sequence = self.record_sent(new_keys.into_iter().collect());
        Ok(Redaction {
            placeholders,
            unreadable_files,
            exposed: exposed.len(),
            newly_exposed,
            sequence,
        })
    }

    /// Redacts a single text. Also returns the number of values by kind.
    ///
    /// # Errors
    /// As [`Self::redact`].
    pub fn preview(
        &mut self,
        text: &str,
    ) -> Result<(String, BTreeMap<&'static str, usize>), RedactionError> {
        let mut found = Vec::new();
        let (hash, scan) = self.scan_text(None, text, &mut found);
        self.remember(found, 0);
        let mut placeholders = RedactionPlaceholderMap::new(&self.redactor, &self.scope);
        let redacted = placeholders.redact(text, &self.refresh(hash, scan, text).matches)?;
        Ok((redacted, placeholders.counts_by_kind()))
    }

    /// Whether the request adds nothing to one that was sent when fewer secrets were known. It then starts over, as
    /// when somebody registers a file and tries again, and there is no conversation whose prefix must stay.
    fn is_outdated_repetition(&self, keys: &BTreeMap<Unit, u64>) -> bool {
        let last_message = keys.last_key_value().and_then(|(_, key)| self.sent.get(key));
        last_message.is_some_and(|it| it.0 < self.generation)
    }

    /// Scans the texts that are not cached, and remembers the secrets that rules find in them.
    fn scan_request(&mut self, request: &mut InferenceRequest, now_ms: i64) -> ScannedRequest {
        let (mut scanned, mut found) = (ScannedRequest::default(), Vec::new());
        request.for_each_outbound_text_mut(&mut |form, place, field, text| {
            let (hash, scan) = self.scan_text(field, text, &mut found);
            // Clients move marks such as `"ttl": "1h"` from message to message.
            if text.len() >= FINGERPRINT_BYTES_MIN || field.is_none() && !text.is_empty() {
                let unit = scanned.units.entry((form, place)).or_default();
                *unit = chain(*unit, hash as u64);
            }
            scanned.texts.push((hash, scan));
        });
        for (_, text) in request.original.iter().flat_map(|it| &it.attachments) {
            self.scan_text(None, text, &mut found);
        }
        self.remember(found, now_ms);
        scanned
    }

    /// Keyed SipHash, which is several times faster than BLAKE3 on the thousands of short strings in tool schemas.
    fn hash_text(&self, field: Option<&str>, text: &str) -> u128 {
        let mut hasher = self.text_hasher;
        // No text has the byte 0xff, which is invalid UTF-8.
        for part in [field.unwrap_or_default().as_bytes(), &[0xff], text.as_bytes()] {
            hasher.write(part);
        }
        hasher.finish128().as_u128()
    }

    /// Returns the hash and the scan of a text. If it is new, adds the fingerprints of its secrets to `found`.
    fn scan_text(
        &mut self,
        field: Option<&str>,
        text: &str,
        found: &mut Vec<(Fingerprint, SecretKind)>,
    ) -> (u128, Arc<TextScan>) {
        let hash = self.hash_text(field, text);
        if let Some(scan) = self.scans.get(&hash) {
            return (hash, Arc::clone(scan));
        }
        let mut matches = self.redactor.find(field, text);
        for it in &mut matches {
            // An address is found wherever it is.
            let value =
                it.value.take().filter(|_| it.kind != SecretKind::Detected(HarmKind::Email));
            found.extend(
                value
                    .iter()
                    .flat_map(|value| self.key.of_value(value))
                    .map(|fingerprint| (fingerprint, it.kind)),
            );
        }
        (hash, self.cache_scan(hash, matches, text))
    }

    /// Returns `scan`, or a new one if there are newer fingerprints.
    fn refresh(&mut self, hash: u128, scan: Arc<TextScan>, text: &str) -> Arc<TextScan> {
        if scan.generation == self.generation {
            return scan;
        }
        match self.scans.get(&hash).filter(|it| it.generation == self.generation) {
            Some(newer) => Arc::clone(newer),
            None => self.cache_scan(
                hash,
                scan.matches.iter().filter(|it| it.generation == 0).cloned().collect(),
                text,
            ),
        }
    }

    /// Adds the matches of the fingerprints to those of the rules.
    fn cache_scan(&mut self, hash: u128, mut matches: Vec<Match>, text: &str) -> Arc<TextScan> {
        matches.extend(
            self.index.find(text).into_iter().filter(|it| self.redactor.applies_to(text, it)),
        );
        let scan = Arc::new(TextScan { matches, generation: self.generation });
        // Limits the size of the cache. Such a text is mostly secrets.
        if scan.matches.len() <= CACHED_MATCHES_MAX {
            self.scans.put(hash, Arc::clone(&scan));
        }
        scan
    }
}

impl ScannedRequest {
    /// Returns the key of each unit. That of a message also covers `seed` and the messages before it, and that of a
    /// field covers the first message, so that another conversation has other keys.
    fn unit_keys(&self, seed: u64) -> BTreeMap<Unit, u64> {
        let mut keys = BTreeMap::new();
        for form in [RequestForm::Translated, RequestForm::Forwarded] {
            let units = || self.units.iter().filter(|it| it.0.0 == form);
            let (mut previous, mut first) = (seed, None);
            for (unit, hash) in units().filter(|it| matches!(it.0.1, TextPlace::Message(_))) {
                previous = chain(previous, *hash);
                first.get_or_insert(previous);
                keys.insert(*unit, previous);
            }
            for (unit, hash) in units().filter(|it| matches!(it.0.1, TextPlace::Field(_))) {
                keys.insert(*unit, chain(!first.unwrap_or(seed), *hash));
            }
        }
        keys
    }
}
