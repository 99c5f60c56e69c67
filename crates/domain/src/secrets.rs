//! One account's known secrets, and the record of what it has sent to external backends. See ADR 0038.
//!
//! Every addition of fingerprints starts a new *generation*. A message is always redacted with the fingerprints of the
//! generation in which it was first sent, so a conversation's prefix never changes.

mod outbound;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::num::NonZeroUsize;
use std::sync::Arc;

use bizra_gates::redaction::{
    Fingerprint, FingerprintIndex, FingerprintKey, KnownFingerprint, Redactor, SecretKind,
};
use lru::LruCache;
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;

pub use self::outbound::Redaction;
use self::outbound::TextScan;

/// Maximum size of a private file, in bytes.
pub const FILE_BYTES_MAX: usize = 256 << 10;

/// Maximum number of private files and variables per account.
const SOURCES_MAX: usize = 1024;

/// Maximum number of their fingerprints per account, about 10 MB of memory. An RSA key of 4,096 bits has 2,800.
const PRIVATE_FINGERPRINTS_MAX: usize = 100_000;

/// Maximum number of fingerprints of a file's earlier contents, which conversations and diffs still show.
const EARLIER_FINGERPRINTS_MAX: usize = 4_000;

/// Maximum number of fingerprints of secrets that rules have found. When it is reached, the oldest quarter is forgotten.
const REMEMBERED_MAX: usize = 10_000;

/// Maximum number of messages that are known to have been sent. An older one is redacted like a new one.
const SENT_MAX: usize = 20_000;

/// Maximum number of texts whose scan is cached.
const SCANS_MAX: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();

/// Maximum number of destinations listed for a secret that has left.
const EXPOSURES_MAX: usize = 8;

/// Identifies a private file or variable. The default stands for the secrets that rules have found in requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceName {
    /// Host name of the client that has the file.
    pub machine: String,
    /// Absolute path of a file, or `$` and the name of an environment variable.
    pub name: String,
}

impl SourceName {
    fn row_key(&self) -> String {
        format!("source/{}\n{}", self.machine, self.name)
    }
}

/// A private file or variable, as the node stores it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SecretSource {
    /// Machine and name of the source.
    pub id: SourceName,
    /// Number of lines that have something to protect.
    pub lines: usize,
    /// Number of those whose secret could be a word, so that it is recognized only beside its name.
    pub weak_lines: usize,
    /// Time of the last change, in Unix milliseconds.
    pub updated_ms: i64,
    /// Size and modification time (Unix nanoseconds) of the file, if the node itself can read it.
    pub stamp: Option<(u64, u64)>,
    /// Hosts that got one of its values before the value was known.
    pub exposed_to: BTreeSet<String>,
    /// Oldest first.
    fingerprints: Vec<KnownFingerprint>,
}

impl SecretSource {
    /// Number of stored fingerprints.
    pub fn fingerprint_count(&self) -> usize {
        self.fingerprints.len()
    }
}

/// A row of the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretRow {
    /// A private file or variable, or the remembered secrets.
    Source(SecretSource),
    /// The sequence number of a request, its generation, and the keys of the messages that it was the first to send.
    Sent(u64, u64, Vec<u64>),
}

/// Reason why a private file is not registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationError {
    /// The name or the machine is empty, too long, or has control characters.
    #[error("a name needs 1 to 1024 bytes and a machine at most 255, without control characters")]
    InvalidName,
    /// The file has more than [`FILE_BYTES_MAX`] bytes.
    #[error("{0} is larger than {kib} KiB", kib = FILE_BYTES_MAX >> 10)]
    TooLarge(String),
    /// A limit of the account is reached.
    #[error(
        "no room for {0}: an account has at most {SOURCES_MAX} private files and variables, with \
         {PRIVATE_FINGERPRINTS_MAX} fingerprints; remove some with: bizra secrets rm"
    )]
    Full(String),
}

/// The fingerprints of one account's secrets. Never holds a secret.
#[derive(Debug)]
pub struct AccountSecrets {
    redactor: Arc<Redactor>,
    /// The account's cache salt, on which its keys and placeholders depend.
    scope: String,
    key: FingerprintKey,
    text_hasher: SipHasher13,
    sources: BTreeMap<SourceName, SecretSource>,
    /// The sources that differ from their rows.
    unsaved: BTreeSet<SourceName>,
    /// Sequence numbers of the requests that differ from their rows.
    unsaved_requests: BTreeSet<u64>,
    index: FingerprintIndex,
    generation: u64,
    /// Generation of each sent message, and the sequence number of the request that sent it.
    sent: HashMap<u64, (u64, u64)>,
    /// The generation and the new messages of each request, by sequence number.
    requests: BTreeMap<u64, (u64, Vec<u64>)>,
    next_sequence: u64,
    /// Sum of the lengths in `requests`.
    sent_count: usize,
    scans: LruCache<u128, Arc<TextScan>>,
}

/// Returns the prefix of the rows of the account `owner` in a node's store. It also identifies the key of `redactor`.
pub fn row_prefix(owner: &str, redactor: &Redactor) -> String {
    format!("{owner}/{}/", bizra_proof::bytes::to_hex(&redactor.derive_key("rows", "")[..4]))
}

fn text_hasher(redactor: &Redactor, scope: &str) -> SipHasher13 {
    let key = redactor.derive_key("texts", scope);
    SipHasher13::new_with_key(&std::array::from_fn(|it| key[it]))
}

impl AccountSecrets {
    /// Restores the account with the cache salt `scope` from its `rows`, in key order.
    pub fn new(redactor: Arc<Redactor>, scope: &str, rows: Vec<SecretRow>) -> Self {
        let key = redactor.fingerprint_key(scope);
        let mut account = Self {
            text_hasher: text_hasher(&redactor, scope),
            redactor,
            scope: scope.to_owned(),
            key,
            sources: BTreeMap::new(),
            unsaved: BTreeSet::new(),
            unsaved_requests: BTreeSet::new(),
            index: FingerprintIndex::new(key),
            generation: 0,
            sent: HashMap::new(),
            requests: BTreeMap::new(),
            next_sequence: 0,
            sent_count: 0,
            scans: LruCache::sparse(SCANS_MAX),
        };
        rows.into_iter().for_each(|it| account.insert_row(it));
        account.rebuild_index();
        account
    }

    /// Applies rows that another replica has changed, as returned by its [`take_changed_rows`](Self::take_changed_rows) and in
    /// key order.
    pub fn apply_rows(&mut self, rows: Vec<(String, Option<SecretRow>)>) {
        let mut has_changed_sources = false;
        for (key, row) in rows {
            match key.strip_prefix("sent/").and_then(|it| u64::from_str_radix(it, 16).ok()) {
                Some(sequence) => self.remove_sent(sequence),
                None => {
                    self.sources.retain(|id, _| id.row_key() != key);
                    has_changed_sources = true;
                }
            }
            row.into_iter().for_each(|it| self.insert_row(it));
        }
        if has_changed_sources {
            self.rebuild_index();
        }
    }

    fn insert_row(&mut self, row: SecretRow) {
        match row {
            SecretRow::Source(source) => _ = self.sources.insert(source.id.clone(), source),
            SecretRow::Sent(sequence, generation, keys) => {
                self.insert_sent(sequence, generation, keys)
            }
        }
    }

    /// Also remembers the secrets that rules have found in `other`, a copy of this account with the same key.
    pub fn remember_from(&mut self, other: &Self, now_ms: i64) {
        let remembered = other.sources.get(&SourceName::default()).into_iter();
        self.remember(
            remembered.flat_map(|it| &it.fingerprints).map(|it| (it.0, it.1)).collect(),
            now_ms,
        );
    }

    /// Whether the fingerprints were made with the key of `redactor`, which is new if its file was lost.
    pub fn has_key_of(&self, redactor: &Arc<Redactor>) -> bool {
        Arc::ptr_eq(&self.redactor, redactor)
            || self.text_hasher.key() == text_hasher(redactor, &self.scope).key()
    }

    /// Applies the rules of a reloaded configuration. `redactor` must have the same key.
    pub fn set_redactor(&mut self, redactor: &Arc<Redactor>) {
        if !Arc::ptr_eq(&self.redactor, redactor) {
            self.redactor = Arc::clone(redactor);
            self.scans.clear();
        }
    }

    /// The private files and variables, after the remembered secrets if there are any.
    pub fn sources(&self) -> impl Iterator<Item = &SecretSource> {
        self.sources.values()
    }

    /// Registers the `content` of a private file, or its new content. Values that it no longer has stay protected.
    ///
    /// # Errors
    /// If a limit is exceeded. The earlier content then stays registered.
    pub fn register(
        &mut self,
        id: &SourceName,
        content: &str,
        now_ms: i64,
    ) -> Result<(), RegistrationError> {
        let has_control = id.name.chars().chain(id.machine.chars()).any(char::is_control);
        if !(1..=1024).contains(&id.name.len()) || id.machine.len() > 255 || has_control {
            return Err(RegistrationError::InvalidName);
        }
        if content.len() > FILE_BYTES_MAX {
            return Err(RegistrationError::TooLarge(id.name.clone()));
        }
        let mut file = self.redactor.fingerprint_private_text(&self.key, &id.name, content);
        let mut source = self.sources.get(id).cloned().unwrap_or_default();
        let (current, mut earlier): (Vec<_>, Vec<_>) =
            source.fingerprints.iter().partition(|it| file.fingerprints.remove(&it.0));
        let is_same = file.fingerprints.is_empty()
            && (source.lines, source.weak_lines) == (file.lines, file.weak_lines);
        if is_same && self.sources.contains_key(id) {
            return Ok(());
        }
        let dropped: Vec<_> =
            earlier.drain(..earlier.len().saturating_sub(EARLIER_FINGERPRINTS_MAX)).collect();
        let added =
            file.fingerprints.iter().map(|it| (*it, SecretKind::Private, self.generation + 1));
        source.fingerprints = earlier.into_iter().chain(current).chain(added).collect();
        let others = self.sources().filter(|it| it.id != *id && !it.id.name.is_empty());
        let (count, fingerprints) = others.fold((1, source.fingerprints.len()), |sum, it| {
            (sum.0 + 1, sum.1 + it.fingerprints.len())
        });
        if count > SOURCES_MAX || fingerprints > PRIVATE_FINGERPRINTS_MAX {
            return Err(RegistrationError::Full(id.name.clone()));
        }
        let source = SecretSource {
            id: id.clone(),
            lines: file.lines,
            weak_lines: file.weak_lines,
            updated_ms: now_ms,
            ..source
        };
        self.sources.insert(id.clone(), source);
        self.forget_sent_with(&dropped);
        self.unsaved.insert(id.clone());
        self.rebuild_index();
        Ok(())
    }

    /// Sets the [`stamp`](SecretSource::stamp) of a registered file.
    pub fn set_stamp(&mut self, id: &SourceName, stamp: (u64, u64)) {
        if self.sources.get_mut(id).is_some_and(|it| it.stamp.replace(stamp) != Some(stamp)) {
            self.unsaved.insert(id.clone());
        }
    }

    /// Removes the sources for which `is_selected` is true.
    pub fn remove(&mut self, is_selected: impl Fn(&SourceName) -> bool) {
        for (id, source) in self.sources.extract_if(.., |id, _| is_selected(id)).collect::<Vec<_>>()
        {
            self.forget_sent_with(&source.fingerprints);
            self.unsaved.insert(id);
        }
        self.rebuild_index();
    }

    /// Returns the rows that have changed since the last call, by key. `None` removes a row.
    pub fn take_changed_rows(&mut self) -> Vec<(String, Option<SecretRow>)> {
        let sources = take(&mut self.unsaved)
            .into_iter()
            .map(|id| (id.row_key(), self.sources.get(&id).cloned().map(SecretRow::Source)));
        let requests = take(&mut self.unsaved_requests).into_iter().map(|sequence| {
            let row = self
                .requests
                .get(&sequence)
                .map(|(generation, keys)| SecretRow::Sent(sequence, *generation, keys.clone()));
            (format!("sent/{sequence:016x}"), row)
        });
        sources.chain(requests).collect()
    }

    /// Records the messages that a request is the first to send, if any, and returns its sequence number.
    fn record_sent(&mut self, keys: Vec<u64>) -> Option<u64> {
        keys.first()?;
        let sequence = self.next_sequence;
        self.insert_sent(sequence, self.generation, keys);
        self.unsaved_requests.insert(sequence);
        while self.sent_count > SENT_MAX
            && let Some((&oldest, _)) =
                self.requests.first_key_value().filter(|it| *it.0 != sequence)
        {
            self.forget_sent(oldest);
        }
        Some(sequence)
    }

    /// Forgets the request with this [`sequence`](Redaction::sequence) number, which has not reached its destination.
    pub fn forget_sent(&mut self, sequence: u64) {
        self.remove_sent(sequence);
        self.unsaved_requests.insert(sequence);
    }

    fn remove_sent(&mut self, sequence: u64) {
        for key in self.requests.remove(&sequence).unwrap_or_default().1 {
            self.sent_count -= 1;
            if self.sent.get(&key).is_some_and(|it| it.1 == sequence) {
                self.sent.remove(&key);
            }
        }
    }

    /// Forgets the requests that were redacted with any of the `dropped` fingerprints. If such a secret became known
    /// again, it would seem to have left in their messages, and would be left there in clear.
    fn forget_sent_with(&mut self, dropped: &[KnownFingerprint]) {
        let oldest = dropped.iter().map(|it| it.2).min().unwrap_or(u64::MAX);
        let affected: Vec<_> =
            self.requests.iter().filter(|(_, it)| it.0 >= oldest).map(|it| *it.0).collect();
        affected.into_iter().for_each(|it| self.forget_sent(it));
    }

    fn insert_sent(&mut self, sequence: u64, generation: u64, keys: Vec<u64>) {
        self.sent.extend(keys.iter().map(|it| (*it, (generation, sequence))));
        self.sent_count += keys.len();
        self.requests.insert(sequence, (generation, keys));
        self.next_sequence = self.next_sequence.max(sequence + 1);
        self.generation = self.generation.max(generation);
    }

    /// Remembers the secrets that were restored at `ranges` of an answer's `text`. The client sends that text back, and
    /// there a secret may have lost the label by which it was found.
    pub fn remember_restored(
        &mut self,
        text: &str,
        ranges: &[std::ops::Range<usize>],
        now_ms: i64,
    ) {
        let mut known = self.index.find(text);
        known.extend(self.redactor.find(None, text));
        let known = outbound::Coverage::of(&known);
        let unknown = ranges.iter().filter(|it| !known.contains(it));
        let fingerprints = unknown.flat_map(|it| self.key.in_context(text.as_bytes(), it.clone()));
        let kind = SecretKind::Detected(bizra_gates::harm::HarmKind::AssignedSecret);
        self.remember(fingerprints.map(|it| (it, kind)).collect(), now_ms);
    }

    fn remember(&mut self, fingerprints: Vec<(Fingerprint, SecretKind)>, now_ms: i64) {
        let generation = self.generation + 1;
        for (fingerprint, kind) in fingerprints {
            if !self.index.contains(&fingerprint) {
                self.index.insert(fingerprint, kind, generation);
                let remembered = self.sources.entry(SourceName::default()).or_default();
                remembered.fingerprints.push((fingerprint, kind, generation));
                remembered.updated_ms = now_ms;
                self.unsaved.insert(SourceName::default());
                self.generation = generation;
            }
        }
        if let Some(SecretSource { fingerprints, .. }) =
            self.sources.get_mut(&SourceName::default())
            && fingerprints.len() > REMEMBERED_MAX
        {
            let dropped: Vec<_> =
                fingerprints.drain(..fingerprints.len() - REMEMBERED_MAX * 3 / 4).collect();
            self.forget_sent_with(&dropped);
            self.rebuild_index();
        }
    }

    /// Marks the source that got fingerprints in `generation` as exposed. Returns its name if that is news.
    fn record_exposure(&mut self, generation: u64, destination: &str) -> Option<SourceName> {
        let source = self
            .sources
            .values_mut()
            .find(|it| it.fingerprints.iter().any(|it| it.2 == generation))?;
        let is_new = source.exposed_to.len() < EXPOSURES_MAX
            && source.exposed_to.insert(destination.to_owned());
        self.unsaved.extend(is_new.then(|| source.id.clone()));
        is_new.then(|| source.id.clone())
    }

    fn rebuild_index(&mut self) {
        self.index = FingerprintIndex::new(self.key);
        for &(fingerprint, kind, generation) in
            self.sources.values().flat_map(|it| &it.fingerprints)
        {
            self.index.insert(fingerprint, kind, generation);
            self.generation = self.generation.max(generation);
        }
        self.scans.clear();
    }
}
