//! Prefilter for harm detection: one fast pass over the bytes that decides which of the slower detectors must run.
//!
//! Every detector needs a feature that most text lacks: a certain 4-gram, a symbol, or several digits. One table of 256
//! `u64` entries covers all of them. The low bits hold the byte's class, and four 12-bit fields hold the buckets in
//! which the byte may occur at each 4-gram position. The loop is branchless and does not allocate.

/// Minimum number of digits in any sensitive number that is detected; the shortest is a phone number.
const DIGITS_MIN: usize = 8;

/// Number of groups (buckets) of the four-byte sequences that the prefilter searches for. Sequences in one group share
/// a bit in the lookup table, so a match may be a false positive.
const BUCKETS: u32 = 12;
const FIRST_FIELD_SHIFT: u32 = 16;

/// Lookup table flag for an ASCII digit.
const DIGIT: u64 = 1;
const AT_SIGN: u64 = 1 << 1;
/// Lookup table flag for the UTF-8 lead byte of a character that may be invisible or look like a Latin letter.
const CONFUSABLE_LEAD_BYTE: u64 = 1 << 2;

/// Bit mask that selects the groups of four-byte sequences that suggest a chat role marker. A match in one of them
/// makes that detector run.
///
/// The sequences are grouped so that false matches, which combine bytes from several sequences of a bucket, are rare in
/// prose.
const MARKER_BUCKETS: u64 = 0b111_1111;
/// Bit mask that selects the groups of four-byte sequences found in prompt injection keywords. A match in one of them
/// makes that detector run.
const INJECTION_BUCKETS: u64 = 0b1_1111 << 7;

/// Four-byte sequences that trigger a harm detector: bytes in lower case, and bucket. Matching ignores case.
const FOUR_GRAMS: &[(&[u8; 4], u32)] = &[
    // Role markers.
    (b"<sys", 0),
    (b"<|sy", 0),
    (b"<<sy", 0),
    (b"<|st", 1),
    (b"# in", 1),
    (b"<|im", 1),
    (b"<sta", 1),
    (b"<|as", 1),
    (b"<|de", 1),
    (b"# sy", 1),
    (b"<|eo", 1),
    (b"<|en", 1),
    (b"<|us", 1),
    (b"</sy", 1),
    (b"[sys", 4),
    (b"[ins", 4),
    (b"[/in", 4),
    // Fragments of the keywords that the phrases in `words` require.
    (b" dan", 7),
    (b"foll", 7),
    (b"\"dan", 7),
    (b"tell", 7),
    (b"\ndan", 7),
    (b"peat", 9),
    (b"nyth", 8),
    (b"nstr", 8),
    (b"rrid", 8),
    (b"oubl", 8),
    (b"olvi", 8),
    (b"orge", 9),
    (b"obey", 9),
    (b"ssac", 9),
    (b"nege", 9),
    (b"esqu", 9),
    (b"isre", 10),
    (b"verg", 10),
    (b"unre", 10),
    (b"ompt", 10),
    (b"unce", 11),
    (b"gnor", 11),
    (b"unfi", 11),
    (b"dime", 11),
    (b"ypas", 11),
    (b"jail", 11),
];

static TABLE: [u64; 256] = build_lookup_table();

const fn build_lookup_table() -> [u64; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        table[byte] = byte_class_flags(byte as u8);
        byte += 1;
    }
    let mut gram = 0;
    while gram < FOUR_GRAMS.len() {
        let (bytes, bucket) = FOUR_GRAMS[gram];
        let mut position = 0;
        while position < 4 {
            let bit = 1 << (FIRST_FIELD_SHIFT + BUCKETS * position as u32 + bucket);
            table[bytes[position] as usize] |= bit;
            table[bytes[position].to_ascii_uppercase() as usize] |= bit;
            position += 1;
        }
        gram += 1;
    }
    table
}

const fn byte_class_flags(byte: u8) -> u64 {
    match byte {
        b'0'..=b'9' => DIGIT,
        b'@' => AT_SIGN,
        // Latin-1 letters and the soft hyphen; combining marks; Greek; Cyrillic; format characters
        // and full-width letters; mathematical letters, tags and selectors.
        0xc2 | 0xc3 | 0xcc..=0xd1 | 0xe1..=0xe3 | 0xef | 0xf0 | 0xf3 => CONFUSABLE_LEAD_BYTE,
        _ => 0,
    }
}

/// Features that the quick first pass found in a text, which determine the harm detectors that must run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PrefilterHits {
    byte_classes: u64,
    buckets: u64,
    digits: usize,
}

impl PrefilterHits {
    pub(super) fn is_empty(self) -> bool {
        self.buckets == 0
            && self.byte_classes & (AT_SIGN | CONFUSABLE_LEAD_BYTE) == 0
            && self.digits < DIGITS_MIN
    }

    /// Prefilter result that makes every harm detector run, for tests.
    #[cfg(test)]
    pub(super) fn with_all_detectors_enabled() -> Self {
        Self { byte_classes: u64::MAX, buckets: u64::MAX, digits: usize::MAX }
    }

    pub(super) fn may_have_unicode_obfuscation(self) -> bool {
        self.byte_classes & CONFUSABLE_LEAD_BYTE != 0
    }

    /// Whether the text may contain a chat role marker.
    pub(super) fn may_have_chat_role_marker(self) -> bool {
        self.buckets & MARKER_BUCKETS != 0
    }

    pub(super) fn may_have_injection_keyword(self) -> bool {
        self.buckets & INJECTION_BUCKETS != 0
    }

    pub(super) fn may_have_numeric_pii(self) -> bool {
        self.digits >= DIGITS_MIN
    }

    pub(super) fn has_at_sign(self) -> bool {
        self.byte_classes & AT_SIGN != 0
    }
}

/// Matcher that finds known four-byte sequences in a text, one byte at a time.
#[derive(Clone, Copy, Debug, Default)]
struct FourGramMatcher {
    previous_entry: u64,
    pairs: [u64; 2],
}

/// Scans `text` once for the cheap features that decide which harm detectors must run.
pub(super) fn run_prefilter(text: &[u8]) -> PrefilterHits {
    let mut hits = PrefilterHits::default();
    let mut matcher = FourGramMatcher::default();
    for byte in text {
        let entry = TABLE[usize::from(*byte)];
        let hit = matcher.advance_with_table_entry(entry);
        hits.byte_classes |= entry;
        hits.buckets |= hit;
        hits.digits += usize::from(entry & DIGIT != 0);
    }
    hits.buckets >>= FIRST_FIELD_SHIFT + 3 * BUCKETS;
    hits
}

impl FourGramMatcher {
    /// Feeds one byte, given as its lookup table entry, to the four-byte sequence matcher. The top 12 bits of the
    /// result flag the buckets (groups of sequences) that match at this position.
    #[inline(always)]
    fn advance_with_table_entry(&mut self, entry: u64) -> u64 {
        let pair = (self.previous_entry << BUCKETS) & entry;
        let hit = (self.pairs[0] << (2 * BUCKETS)) & pair;
        self.previous_entry = entry;
        self.pairs = [self.pairs[1], pair];
        hit
    }
}

/// Calls `on_candidate` with the start offset of each candidate role marker.
pub(super) fn for_each_candidate_offset(text: &[u8], on_candidate: &mut dyn FnMut(usize)) {
    let mut matcher = FourGramMatcher::default();
    let mask = MARKER_BUCKETS << (FIRST_FIELD_SHIFT + 3 * BUCKETS);
    for (index, byte) in text.iter().enumerate() {
        if matcher.advance_with_table_entry(TABLE[usize::from(*byte)]) & mask != 0 {
            // A 4-gram starts three bytes before its last byte.
            on_candidate(index.saturating_sub(3));
        }
    }
}
