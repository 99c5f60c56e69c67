//! Checks of the rules that find a key or a token by its format.

use std::ops::Range;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::Value;

use crate::harm::entropy::CharEntropyStats;
use crate::harm::rules::SECRET_BYTES_MAX;
use crate::harm::shape::Shape;

/// Harm score (0 to 100) for a passphrase-protected private key.
const ENCRYPTED_KEY_WEIGHT: u8 = 50;

/// Harm score (0 to 100) for a credential that grants account access.
pub(super) const CREDENTIAL_WEIGHT: u8 = 90;

/// Harm score, in percent, of an unusable access token: a bad checksum, a sandbox key or a published example. Too low
/// to fail the gate.
pub(super) const INERT_TOKEN_WEIGHT: u8 = 20;

/// Minimum base64 length of a PEM key body. The smallest real one, Ed25519, has 64.
const PEM_BODY_MIN: usize = 40;

/// Maximum bytes after the PEM header to search for the body.
const PEM_LOOKAHEAD_BYTES: usize = 512;

/// Minimum length in bytes for a base64 run in a PEM block to count as key material.
const PEM_LINE_BYTES_MIN: usize = 8;

/// Whether the token at `range` is a word of its own. A preceding dash joins words, and occurs in many tokens.
pub(super) fn stands_alone(text: &[u8], range: &Range<usize>) -> bool {
    begins_word(text, range.start)
        && !text[..range.start].ends_with(b"-")
        && !text.get(range.end).is_some_and(|it| is_word_byte(*it))
}

/// Whether a 36-character GitHub or npm token body has a valid checksum: its last six characters are the base-62 CRC-32
/// of the rest (GitHub's 2021 format).
pub(super) fn has_valid_github_checksum(token: &[u8]) -> bool {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let Some((body, checksum)) = token.split_at_checked(30) else { return false };
    let mut rest = crc32(body);
    let mut expected = [b'0'; 6];
    for digit in expected.iter_mut().rev() {
        *digit = DIGITS[(rest % 62) as usize];
        rest /= 62;
    }
    checksum == expected
}

/// Computes the CRC-32 (IEEE 802.3) of `bytes` bit by bit. The inputs are too short to need a lookup table.
fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0xedb8_8320 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}

/// Decodes the segment with this index of a JWT (RFC 7519): 0 is the header, and 1 has the claims.
fn jwt_segment(token: &[u8], index: usize) -> Option<Value> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(token.split(|it| *it == b'.').nth(index)?).ok()?;
    serde_json::from_slice::<Value>(&bytes).ok().filter(Value::is_object)
}

/// Returns the harm score of a JWT in percent, or `None` if its header names no algorithm.
pub(super) fn jwt_weight(token: &[u8], weight: u8) -> Option<u8> {
    jwt_segment(token, 0)?.get("alg")?.as_str()?;
    // Example tokens from RFC 7519 and the online JWT decoder. Claims may also be encrypted.
    let is_published = jwt_segment(token, 1).is_some_and(|it| {
        it["iss"] == "joe" || it["sub"] == "1234567890" || it["name"] == "John Doe"
    });
    Some(if is_published { INERT_TOKEN_WEIGHT } else { weight })
}

/// Whether `word` is a JWT that expired before `now_ms`, in Unix milliseconds, and so grants nothing.
pub fn is_expired_jwt(word: &str, now_ms: i64) -> bool {
    let expiry_seconds = jwt_segment(word.as_bytes(), 1).and_then(|it| it["exp"].as_f64());
    word.starts_with("eyJ") && expiry_seconds.is_some_and(|it| it * 1000.0 < now_ms as f64)
}

/// Checks the PEM private key whose `header` is at that range. Returns the range of the block and its harm score, or
/// `None` for a header without key data.
pub(super) fn check_pem_key(
    text: &[u8],
    header: Range<usize>,
    weight: u8,
) -> Option<(Range<usize>, u8)> {
    let (start, body) = (header.start, &text[header.end..]);
    let body = &body[..body.len().min(PEM_LOOKAHEAD_BYTES)];
    let mut encoded = Vec::with_capacity(PEM_BODY_MIN);
    let mut is_encrypted = text[start..].starts_with(b"-----BEGIN ENCRYPTED");
    for line in body.split(|byte| matches!(byte, b'\n' | b'\r' | b'\\' | b'"' | b'\'')) {
        let line = without_line_number(line.trim_ascii());
        // In source code, line breaks appear as backslash escapes.
        let line = line.strip_prefix(b"n").filter(|_| line.len() % 4 == 1).unwrap_or(line);
        is_encrypted |= line.starts_with(b"Proc-Type: 4,ENCRYPTED");
        // An unquoted `echo` joins the lines with spaces.
        let line =
            line.split(|it| b" |".contains(it)).find(|it| it.len() >= PEM_BODY_MIN).unwrap_or(line);
        if line.starts_with(b"-----END") {
            break;
        }
        if line.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'/' | b'=')) {
            encoded.extend_from_slice(line);
        }
        if encoded.len() >= PEM_BODY_MIN {
            break;
        }
    }
    let is_key =
        encoded.len() >= PEM_BODY_MIN && CharEntropyStats::from_bytes(&encoded).distinct >= 10;
    is_key.then(|| {
        is_encrypted |= is_openssh_encrypted(&encoded);
        (
            start..start + pem_len(&text[start..]),
            if is_encrypted { ENCRYPTED_KEY_WEIGHT } else { weight },
        )
    })
}

/// Whether the base64 line at `range` may be from a private key: the nearest PEM header or footer is not that of a
/// certificate or another public object.
pub(super) fn may_be_pem_key_line(text: &[u8], range: &Range<usize>) -> bool {
    let before = &text[range.start.saturating_sub(SECRET_BYTES_MAX)..range.start];
    let after = &text[range.end..text.len().min(range.end + SECRET_BYTES_MAX)];
    let is_public = |marker: &[u8]| {
        let name = marker.iter().take_while(|it| **it != b'\n').take(48).count();
        memchr::memmem::find(&marker[..name], b"PRIVATE").is_none()
    };
    let header = memchr::memmem::rfind(before, b"-----").and_then(|end| {
        let line = &before[end.saturating_sub(48)..end];
        Some(&line[memchr::memmem::rfind(line, b"-----BEGIN")?..])
    });
    let footer = memchr::memmem::find(after, b"-----")
        .map(|it| &after[it..])
        .filter(|it| it.starts_with(b"-----END"));
    let line = &text[range.clone()];
    let stats = CharEntropyStats::from_bytes(line);
    !header.or(footer).is_some_and(is_public)
        && stats.lower > 0
        && stats.upper > 0
        && Shape::of(line) != Shape::Word
        && stats.distinct >= 8
}

/// Returns the range of each base64 line in `range`, a PEM block or a part of one. Tools put line numbers or escapes
/// between the lines, so each is redacted on its own.
pub(crate) fn split_pem_lines(text: &[u8], range: Range<usize>) -> Vec<Range<usize>> {
    let mut end = range.start;
    let runs = text[range].split(|it| !it.is_ascii_alphanumeric() && !b"+/=".contains(it));
    let lines = runs.filter_map(|run| {
        let start = end + usize::from(text[..end].ends_with(b"\\"));
        end += run.len() + 1;
        (run.len() >= PEM_LINE_BYTES_MIN && run.iter().any(u8::is_ascii_lowercase))
            .then_some(start..end - 1)
    });
    lines.collect()
}

/// Length of a PEM block up to its footer, or else to the end of its last line of base64.
fn pem_len(text: &[u8]) -> usize {
    let text = &text[..text.len().min(SECRET_BYTES_MAX)];
    let end_of_next_dashes =
        |from: usize| Some(from + text.get(from..)?.windows(5).position(|it| it == b"-----")? + 5);
    let body_start = end_of_next_dashes(5).unwrap_or(0);
    let footer_end = end_of_next_dashes(body_start)
        .filter(|at| text[*at..].starts_with(b"END"))
        .and_then(end_of_next_dashes);
    let is_body =
        |line: &&[u8]| without_line_number(line.trim_ascii()).iter().all(is_pem_body_byte);
    footer_end.unwrap_or_else(|| {
        let lines = text[body_start..].split_inclusive(|it| *it == b'\n').take_while(is_body);
        let end = body_start + lines.map(<[u8]>::len).sum::<usize>();
        end + text[end..].iter().take_while(|it| is_pem_body_byte(it)).count()
    })
}

fn is_pem_body_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/=\\".contains(byte)
}

/// Strips the line number that `cat -n`, `grep -n` or a coding agent's file viewer prepends.
fn without_line_number(line: &[u8]) -> &[u8] {
    let digits = line.iter().take_while(|it| it.is_ascii_digit()).count();
    let rest = ["\t", "\u{2192}", ":", "|", " "]
        .iter()
        .find_map(|it| line[digits..].strip_prefix(it.as_bytes()));
    rest.filter(|_| digits > 0).map_or(line, <[u8]>::trim_ascii)
}

/// Whether a string matched by a gitleaks rule looks like a real token.
pub(super) fn is_plausible_gitleaks_match(token: &[u8]) -> bool {
    let stats = CharEntropyStats::from_bytes(token);
    // Exclude identifiers, which consist of words with digits only at the end.
    is_high_entropy_secret(token)
        && (stats.transitions >= 2 || stats.lower > 4 && stats.upper * 4 > stats.len)
}

/// Whether an OpenSSH key is encrypted: the cipher name after the 15-byte magic and a length is not "none".
fn is_openssh_encrypted(encoded: &[u8]) -> bool {
    let bytes = BASE64_STANDARD.decode(&encoded[..encoded.len() / 4 * 4]).unwrap_or_default();
    bytes.starts_with(b"openssh-key-v1\0")
        && bytes.get(19..23).is_some_and(|cipher| cipher != b"none")
}

/// Whether the suspected credential `token` is random enough not to be a placeholder.
pub(super) fn is_high_entropy_secret(token: &[u8]) -> bool {
    let stats = CharEntropyStats::from_bytes(token);
    stats.char_class_count() >= 2 && stats.centibits >= 280 && !is_example_credential(token)
}

/// Whether the suspected credential `token` is a documentation example: it has a placeholder word or a run of
/// equal characters.
pub(crate) fn is_example_credential(token: &[u8]) -> bool {
    const PLACEHOLDER_WORDS: [&[u8]; 18] = [
        b"example",
        b"sample",
        b"placeholder",
        b"changeme",
        b"change_me",
        b"change-me",
        b"dummy",
        b"redacted",
        b"your",
        b"insert",
        b"replace",
        b"foobar",
        b"123456789",
        b"abcdefgh",
        b"lorem",
        b"fake",
        // Example tokens from RFC 6749.
        b"2YotnFZFEjr1zCsicMWpAA",
        b"tGzv3JOkF0XG5Qx2TlKWIA",
    ];
    let token = &token[..token.len().min(1024)];
    let contains =
        |word: &[u8]| token.windows(word.len()).any(|window| window.eq_ignore_ascii_case(word));
    // A long hex string has five in a row now and then.
    let run = if token.len() >= 24 { 8 } else { 5 };
    let has_repeated_run =
        token.windows(run).any(|window| window.iter().all(|byte| *byte == window[0]));
    has_repeated_run || PLACEHOLDER_WORDS.into_iter().any(contains)
}

/// Whether `offset` is not preceded by a word character.
pub(super) fn begins_word(text: &[u8], offset: usize) -> bool {
    offset.checked_sub(1).is_none_or(|before| !is_word_byte(text[before]))
}

/// Whether the byte is an ASCII letter, digit or underscore. Non-ASCII letters never occur in access tokens, and may
/// adjoin one without a space.
pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}
