//! Keyed fingerprints, with which a secret is recognized in a text although it is not stored.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::views::{self, Search};
use super::{Match, SecretKind};
use crate::harm::secrets::is_word_byte;
use crate::harm::shape::Shape;

/// Number of leading bytes by which fingerprints are looked up, and so their minimum length.
pub const FINGERPRINT_BYTES_MIN: usize = 6;

/// Maximum length of the text of one fingerprint, which limits the work per offset. Longer text gets several.
const FINGERPRINT_BYTES_MAX: usize = 64;

/// Bits of the hash of the leading bytes. Few, so that many beginnings have the same.
const TAG_BITS: u32 = 22;

/// Key of one account's fingerprints.
#[derive(Clone, Copy)]
pub struct FingerprintKey {
    hasher: SipHasher13,
    multiplier: u64,
}

impl std::fmt::Debug for FingerprintKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FingerprintKey(..)")
    }
}

/// Keyed hash of a piece of text, of which a part is secret. Equal fingerprints find the same text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "StoredFingerprint", into = "StoredFingerprint")]
pub struct Fingerprint {
    len: u8,
    hash: u64,
    tag: u32,
    /// Start and end of the secret part; the rest is context.
    hidden: (u8, u8),
    /// Whether the text is left alone where it is part of an identifier or a path.
    is_bounded: bool,
}

/// A fingerprint, the kind of its secret, and the generation since which it is known.
pub type KnownFingerprint = (Fingerprint, SecretKind, u64);

/// A fingerprint without field names, since an account has up to 100,000.
type StoredFingerprint = (u8, u64, u32, (u8, u8), bool);

impl From<StoredFingerprint> for Fingerprint {
    fn from((len, hash, tag, hidden, is_bounded): StoredFingerprint) -> Self {
        Self { len, hash, tag, hidden, is_bounded }
    }
}

impl From<Fingerprint> for StoredFingerprint {
    fn from(it: Fingerprint) -> Self {
        (it.len, it.hash, it.tag, it.hidden, it.is_bounded)
    }
}

/// A form writes a space as `+`.
fn canonical(byte: u8) -> u8 {
    if byte == b'+' { b' ' } else { byte }
}

impl FingerprintKey {
    pub(super) fn new(key: &[u8; 32]) -> Self {
        let hasher = SipHasher13::new_with_key(&std::array::from_fn(|it| key[it]));
        Self { hasher, multiplier: u64::from_le_bytes(std::array::from_fn(|it| key[16 + it])) | 1 }
    }

    /// Multiply-shift hash of the last six bytes in `window`.
    fn tag(&self, window: u64) -> u32 {
        ((window << 16).rotate_right(16).wrapping_mul(self.multiplier) >> (64 - TAG_BITS)) as u32
    }

    fn hash(&self, text: &[u8]) -> u64 {
        let mut buffer = [0; FINGERPRINT_BYTES_MAX];
        buffer.iter_mut().zip(text).for_each(|(slot, byte)| *slot = canonical(*byte));
        self.hasher.hash(&buffer[..text.len().min(FINGERPRINT_BYTES_MAX)])
    }

    /// Returns the fingerprints that find `text` and hide its part `hidden`; none if it is shorter than six bytes.
    pub(super) fn cover(
        &self,
        text: &[u8],
        hidden: Range<usize>,
        is_bounded: bool,
    ) -> impl Iterator<Item = Fingerprint> {
        let len = text.len().min(FINGERPRINT_BYTES_MAX);
        let starts = (0..text.len())
            .step_by(FINGERPRINT_BYTES_MAX)
            .filter(move |_| len >= FINGERPRINT_BYTES_MIN);
        starts.map(move |start| {
            let start = start.min(text.len() - len);
            let chunk = &text[start..start + len];
            let in_chunk = |offset: usize| offset.saturating_sub(start).min(len) as u8;
            let window = chunk[..FINGERPRINT_BYTES_MIN]
                .iter()
                .fold(0, |sum, it| sum << 8 | u64::from(canonical(*it)));
            Fingerprint {
                len: len as u8,
                hash: self.hash(chunk),
                tag: self.tag(window),
                hidden: (in_chunk(hidden.start), in_chunk(hidden.end)),
                is_bounded: is_bounded && len == text.len(),
            }
        })
    }

    /// Returns the fingerprints that find a secret `value` in any context; none if it could be a word.
    pub fn of_value(&self, value: &[u8]) -> Vec<Fingerprint> {
        let mut fingerprints = Vec::new();
        for form in views::forms(value).into_iter().filter(|it| Shape::of(it) != Shape::Word) {
            let is_name = form.iter().all(|it| is_word_byte(*it) || b"-./".contains(it));
            fingerprints.extend(self.cover(
                &form,
                0..form.len(),
                is_name && Shape::of(&form) != Shape::Random,
            ));
        }
        fingerprints
    }

    /// Returns the fingerprints that find the secret at `range` of `text` only beside the words that it has there.
    pub fn in_context(&self, text: &[u8], range: Range<usize>) -> Vec<Fingerprint> {
        const CONTEXT_BYTES: Range<usize> = 4..16;
        let start = range.start.saturating_sub(CONTEXT_BYTES.end);
        let end = match range.start - start {
            lead if lead < CONTEXT_BYTES.start => text.len().min(range.end + CONTEXT_BYTES.end),
            _ => range.end,
        };
        if end - start < range.len() + 2 {
            return Vec::new();
        }
        self.cover(&text[start..end], range.start - start..range.end - start, true).collect()
    }
}

/// Hasher for tags, which are keyed hashes already.
#[derive(Default)]
struct TagHasher(u64);

impl Hasher for TagHasher {
    fn write(&mut self, _: &[u8]) {}

    fn write_u32(&mut self, tag: u32) {
        self.0 = u64::from(tag).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// One account's fingerprints, for searching texts.
#[derive(Debug)]
pub struct FingerprintIndex {
    key: FingerprintKey,
    /// Bit set of the lengths (bit 0 is one byte) of the fingerprints with each tag.
    lengths: HashMap<u32, u64, BuildHasherDefault<TagHasher>>,
    /// The fingerprints by hash.
    entries: HashMap<u64, smallvec::SmallVec<[KnownFingerprint; 1]>>,
}

impl FingerprintIndex {
    /// Creates an empty index for fingerprints that were made with `key`.
    pub fn new(key: FingerprintKey) -> Self {
        Self { key, lengths: HashMap::default(), entries: HashMap::new() }
    }

    /// Adds a fingerprint that is known since `generation`.
    pub fn insert(&mut self, fingerprint: Fingerprint, kind: SecretKind, generation: u64) {
        let bit = 1_u64.checked_shl(u32::from(fingerprint.len).wrapping_sub(1)).unwrap_or(0);
        *self.lengths.entry(fingerprint.tag).or_default() |= bit;
        let entries = self.entries.entry(fingerprint.hash).or_default();
        match entries.iter_mut().find(|it| it.0 == fingerprint) {
            Some(entry) if entry.2 > generation => *entry = (fingerprint, kind, generation),
            Some(_) => {}
            None => entries.push((fingerprint, kind, generation)),
        }
    }

    /// Whether `fingerprint` has been added.
    pub fn contains(&self, fingerprint: &Fingerprint) -> bool {
        self.entries
            .get(&fingerprint.hash)
            .is_some_and(|all| all.iter().any(|it| it.0 == *fingerprint))
    }

    /// Finds the secrets in `text`, also escaped or in base64. The matches may overlap.
    pub fn find(&self, text: &str) -> Vec<Match> {
        if self.entries.is_empty() || text.len() < FINGERPRINT_BYTES_MIN {
            return Vec::new();
        }
        views::find_in_views(
            text.as_bytes(),
            Search::Fingerprints(&|view| self.find_verbatim(view)),
        )
    }

    fn find_verbatim(&self, text: &[u8]) -> Vec<Match> {
        let (mut matches, mut window) = (Vec::<Match>::new(), 0);
        for (index, byte) in text.iter().enumerate() {
            window = window << 8 | u64::from(canonical(*byte));
            let Some(mut lengths) = self.lengths.get(&self.key.tag(window)).copied() else {
                continue;
            };
            let Some(start) = (index + 1).checked_sub(FINGERPRINT_BYTES_MIN) else { continue };
            while lengths != 0 {
                let end = start + 1 + lengths.trailing_zeros() as usize;
                lengths &= lengths - 1;
                let Some(candidate) = text.get(start..end) else { break };
                for &(fingerprint, kind, generation) in
                    self.entries.get(&self.key.hash(candidate)).into_iter().flatten()
                {
                    let range = start + usize::from(fingerprint.hidden.0)
                        ..start + usize::from(fingerprint.hidden.1);
                    let is_joined = range.start == start
                        && continues_name(text[..start].iter().rev())
                        || range.end == end && continues_name(text[end..].iter());
                    if range.is_empty() || range.end > end || fingerprint.is_bounded && is_joined {
                        continue;
                    }
                    match matches.last_mut() {
                        Some(last)
                            if last.generation == generation
                                && last.kind == kind
                                && last.range.contains(&range.start) =>
                        {
                            last.range.end = last.range.end.max(range.end);
                        }
                        _ => matches.push(Match { range, kind, generation, value: None }),
                    }
                }
            }
        }
        matches
    }
}

/// Whether the bytes next to a word, nearest first, make it part of an identifier or a path.
fn continues_name<'t>(mut neighbours: impl Iterator<Item = &'t u8>) -> bool {
    match neighbours.next() {
        Some(b'-' | b'.') => neighbours.next().is_some_and(|it| is_word_byte(*it)),
        neighbour => neighbour.is_some_and(|it| is_word_byte(*it) || *it == b'/'),
    }
}
