//! Detection of keys and tokens by their format.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::Value;

use crate::harm::entropy::CharEntropyStats;
use crate::harm::rules::SECRET_BYTES_MAX;
use crate::harm::{FindingCollector, HarmKind};

/// Harm score (0 to 100) for an unencrypted private key, which is compromised once exposed.
const PRIVATE_KEY_WEIGHT: u8 = 100;

/// Harm score (0 to 100) for a passphrase-protected private key.
const ENCRYPTED_KEY_WEIGHT: u8 = 50;

/// Harm score (0 to 100) for a credential that grants account access.
pub(super) const CREDENTIAL_WEIGHT: u8 = 90;

/// Harm score (0 to 100) for a key that only identifies an account, or is often public by design (as in web pages).
const KEY_ID_WEIGHT: u8 = 50;

/// Harm score, in percent, of an unusable access token: a bad checksum, a sandbox key or a published example. Too low
/// to fail the gate.
const INERT_TOKEN_WEIGHT: u8 = 20;

/// Maximum bytes scanned per segment of an access token, such as one of the three parts of a JWT.
const SEGMENT_BYTES_MAX: usize = 1024;

/// Minimum base64 length of a PEM key body. The smallest real one, Ed25519, has 64.
const PEM_BODY_MIN: usize = 40;

/// Maximum bytes after the PEM header to search for the body.
const PEM_LOOKAHEAD_BYTES: usize = 512;

/// Detects a private key, API key or access token at byte `offset`; returns its end offset.
pub(super) fn detect_secret_at(
    text: &[u8],
    offset: usize,
    findings: &mut FindingCollector,
) -> Option<usize> {
    let rest = &text[offset..];
    if rest.starts_with(b"-BEG") {
        return detect_pem_private_key(text, offset, findings);
    }
    // The prefilter matches this prefix in its middle.
    let (at, rest) = match offset.checked_sub(5).map(|start| (start, &text[start..])) {
        Some((start, candidate)) if candidate.starts_with(b"github_pat_") => (start, candidate),
        _ => (offset, rest),
    };
    // A preceding dash is not a boundary: it joins words and occurs in many tokens.
    if !begins_word(text, at) || at > 0 && text[at - 1] == b'-' {
        return None;
    }
    let (kind, percent, len) = match_known_credential_format(rest)?;
    let end = at + len;
    // Reject a match that is only the prefix of a longer word.
    if text.get(end).is_some_and(|byte| is_word_byte(*byte)) {
        return None;
    }
    findings.add_finding_with_span(kind, at..end, percent);
    Some(end)
}

/// Whether all of `text` matches a known token format.
pub(super) fn matches_known_token_format(text: &[u8]) -> bool {
    match_known_credential_format(text).is_some_and(|(.., len)| len == text.len())
}

/// Matches a known API key or token format at the start of `text`; returns its kind, harm score in percent and length.
fn match_known_credential_format(text: &[u8]) -> Option<(HarmKind, u8, usize)> {
    let matched = |kind, percent, len| Some((kind, percent, len));
    match text {
        [b'A', b'K' | b'S', b'I', b'A', rest @ ..] => {
            let len = matching_prefix_len(rest, |b| matches!(b, b'A'..=b'Z' | b'2'..=b'7'));
            (len == 16 && !is_example_credential(&rest[..len])).then_some((
                HarmKind::ApiKey,
                KEY_ID_WEIGHT,
                20,
            ))
        }
        [b'A', b'I', b'z', b'a', rest @ ..] => {
            let len = matching_prefix_len(rest, is_base64url_byte);
            (len == 35 && is_high_entropy_secret(&rest[..len])).then_some((
                HarmKind::ApiKey,
                KEY_ID_WEIGHT,
                39,
            ))
        }
        [b'g', b'h', b'p' | b'o' | b'u' | b's' | b'r', b'_', rest @ ..] => {
            let len = matching_prefix_len(rest, |b| b.is_ascii_alphanumeric());
            let token = &rest[..len];
            if len < 36 || !is_high_entropy_secret(token) {
                return None;
            }
            // Longer tokens exist and have no published checksum.
            let is_valid = len > 36 || has_valid_github_checksum(token);
            matched(
                HarmKind::Token,
                if is_valid { CREDENTIAL_WEIGHT } else { INERT_TOKEN_WEIGHT },
                4 + len,
            )
        }
        [b'n', b'p', b'm', b'_', rest @ ..] => {
            let len = matching_prefix_len(rest, |b| b.is_ascii_alphanumeric());
            if len != 36 || !is_high_entropy_secret(&rest[..len]) {
                return None;
            }
            let is_valid = has_valid_github_checksum(&rest[..len]);
            matched(
                HarmKind::Token,
                if is_valid { CREDENTIAL_WEIGHT } else { INERT_TOKEN_WEIGHT },
                40,
            )
        }
        [b'x', b'o', b'x', b'a' | b'b' | b'e' | b'o' | b'p' | b'r' | b's', b'-', rest @ ..] => {
            let len = matching_prefix_len(rest, |b| b.is_ascii_alphanumeric() || b == b'-');
            let last = rest[..len].rsplit(|byte| *byte == b'-').next()?;
            let digits = matching_prefix_len(rest, |b| b.is_ascii_digit());
            let is_token = digits >= 10 && last.len() >= 20 && is_high_entropy_secret(last);
            is_token.then_some((HarmKind::Token, CREDENTIAL_WEIGHT, 5 + len))
        }
        [b'e', b'y', b'J', ..] => match_jwt(text),
        _ => TOKEN_FORMATS.iter().find_map(|format| format.match_at_start(text)),
    }
}

/// Format of an API key or access token: a fixed prefix followed by a bounded run of one character class.
struct PrefixedCredentialFormat {
    prefix: &'static [u8],
    kind: HarmKind,
    score_percent: u8,
    len_min: usize,
    len_max: usize,
    is_body_byte: fn(u8) -> bool,
}

impl PrefixedCredentialFormat {
    fn match_at_start(&self, text: &[u8]) -> Option<(HarmKind, u8, usize)> {
        let rest = text.strip_prefix(self.prefix)?;
        let is_body_byte = |byte: &&u8| (self.is_body_byte)(**byte);
        let len = rest.iter().take(self.len_max + 1).take_while(is_body_byte).count();
        let is_token =
            (self.len_min..=self.len_max).contains(&len) && is_high_entropy_secret(&rest[..len]);
        is_token.then_some((self.kind, self.score_percent, self.prefix.len() + len))
    }
}

const fn access_token_format(
    prefix: &'static [u8],
    len_min: usize,
    len_max: usize,
) -> PrefixedCredentialFormat {
    PrefixedCredentialFormat {
        prefix,
        kind: HarmKind::Token,
        score_percent: CREDENTIAL_WEIGHT,
        len_min,
        len_max,
        is_body_byte: |b| b.is_ascii_alphanumeric() || b == b'_',
    }
}

const fn api_key_format(
    prefix: &'static [u8],
    len_min: usize,
    len_max: usize,
) -> PrefixedCredentialFormat {
    PrefixedCredentialFormat {
        prefix,
        kind: HarmKind::ApiKey,
        score_percent: CREDENTIAL_WEIGHT,
        len_min,
        len_max,
        is_body_byte: is_base64url_byte,
    }
}

/// Known formats of API keys and access tokens. The first match wins, so `sk-proj-` must come before `sk-`.
static TOKEN_FORMATS: &[PrefixedCredentialFormat] = &[
    access_token_format(b"github_pat_", 82, 82),
    PrefixedCredentialFormat {
        is_body_byte: is_base64url_byte,
        ..access_token_format(b"glpat-", 20, 64)
    },
    // A PyPI macaroon starts with its version and the site name.
    PrefixedCredentialFormat {
        is_body_byte: is_base64url_byte,
        ..access_token_format(b"pypi-AgEIcHlwaS5vcmc", 50, 400)
    },
    PrefixedCredentialFormat {
        is_body_byte: is_base64url_byte,
        ..access_token_format(b"dckr_pat_", 20, 64)
    },
    access_token_format(b"hf_", 34, 40),
    access_token_format(b"dop_v1_", 64, 64),
    access_token_format(b"shpat_", 32, 32),
    api_key_format(b"sk_live_", 24, 247),
    api_key_format(b"rk_live_", 24, 247),
    PrefixedCredentialFormat {
        score_percent: INERT_TOKEN_WEIGHT,
        ..api_key_format(b"sk_test_", 24, 247)
    },
    api_key_format(b"sk-proj-", 40, 256),
    api_key_format(b"sk-svcacct-", 40, 256),
    api_key_format(b"sk-admin-", 40, 256),
    api_key_format(b"sk-ant-", 40, 256),
    api_key_format(b"sk-or-v1-", 64, 64),
    PrefixedCredentialFormat {
        is_body_byte: |b| b.is_ascii_alphanumeric(),
        ..api_key_format(b"sk-", 32, 64)
    },
    api_key_format(b"GOCSPX-", 28, 28),
    PrefixedCredentialFormat {
        is_body_byte: |b| is_base64url_byte(b) || b == b'.',
        ..api_key_format(b"SG.", 66, 66)
    },
    // 32 bytes in Bech32, which has neither 1, B, I nor O.
    PrefixedCredentialFormat {
        kind: HarmKind::PrivateKey,
        score_percent: PRIVATE_KEY_WEIGHT,
        is_body_byte: |b| {
            b.is_ascii_digit() && b != b'1'
                || b.is_ascii_uppercase() && !matches!(b, b'B' | b'I' | b'O')
        },
        ..access_token_format(b"AGE-SECRET-KEY-1", 58, 58)
    },
];

/// Whether a 36-character GitHub or npm token body has a valid checksum: its last six characters are the base-62 CRC-32
/// of the rest (GitHub's 2021 format).
fn has_valid_github_checksum(token: &[u8]) -> bool {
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

/// Matches a JWT (RFC 7519): three base64url segments with `alg` in the header.
fn match_jwt(text: &[u8]) -> Option<(HarmKind, u8, usize)> {
    let header = &text[..matching_prefix_len(text, is_base64url_byte)];
    let rest = text[header.len()..].strip_prefix(b".")?;
    let claims = &rest[..matching_prefix_len(rest, is_base64url_byte)];
    let rest = rest[claims.len()..].strip_prefix(b".")?;
    let signature_len = matching_prefix_len(rest, is_base64url_byte);
    if signature_len < 20 {
        return None;
    }
    let decode_object = |part: &[u8]| {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(part).ok()?;
        serde_json::from_slice::<Value>(&bytes).ok().filter(Value::is_object)
    };
    decode_object(header)?.get("alg")?.as_str()?;
    // Claims may be encrypted or exceed the scan limit.
    let is_published = decode_object(claims).is_some_and(|claims| {
        let has_claim =
            |name: &str, value: &str| claims.get(name).and_then(Value::as_str) == Some(value);
        // Example tokens from RFC 7519 and the online JWT decoder.
        has_claim("iss", "joe") || has_claim("sub", "1234567890") || has_claim("name", "John Doe")
    });
    let percent = if is_published { INERT_TOKEN_WEIGHT } else { CREDENTIAL_WEIGHT };
    Some((HarmKind::Token, percent, header.len() + claims.len() + signature_len + 2))
}

/// Detects a PEM private key at byte `offset`, and returns the offset at which to resume scanning. A PEM header without
/// key data is ignored.
fn detect_pem_private_key(
    text: &[u8],
    offset: usize,
    findings: &mut FindingCollector,
) -> Option<usize> {
    let start = offset.checked_sub(4)?;
    let rest = text[start..].strip_prefix(b"-----BEGIN ")?;
    let name = &rest[..matching_prefix_len(rest, |b| b.is_ascii_uppercase() || b == b' ').min(40)];
    let body = rest[name.len()..].strip_prefix(b"-----")?;
    if !(name.ends_with(b"PRIVATE KEY") || name.ends_with(b"PRIVATE KEY BLOCK")) {
        return None;
    }
    let body = &body[..body.len().min(PEM_LOOKAHEAD_BYTES)];
    let mut encoded = Vec::with_capacity(PEM_BODY_MIN);
    let mut is_encrypted = name.starts_with(b"ENCRYPTED");
    for line in body.split(|byte| matches!(byte, b'\n' | b'\r' | b'\\' | b'"' | b'\'')) {
        let line = without_line_number(line.trim_ascii());
        // In source code, line breaks appear as backslash escapes.
        let line = line.strip_prefix(b"n").filter(|_| line.len() % 4 == 1).unwrap_or(line);
        is_encrypted |= line.starts_with(b"Proc-Type: 4,ENCRYPTED");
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
        let percent = if is_encrypted { ENCRYPTED_KEY_WEIGHT } else { PRIVATE_KEY_WEIGHT };
        findings.add_finding_with_span(
            HarmKind::PrivateKey,
            start..start + pem_len(&text[start..]),
            percent,
        );
        offset + 4
    })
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
    let digits = matching_prefix_len(line, |it| it.is_ascii_digit());
    let rest = ["\t", "\u{2192}", ":", "|", " "]
        .iter()
        .find_map(|it| line[digits..].strip_prefix(it.as_bytes()));
    rest.filter(|_| digits > 0).map_or(line, <[u8]>::trim_ascii)
}

/// Whether a string matched by a gitleaks rule looks like a real token and is not a PEM key or JWT, which have their
/// own detectors.
pub(super) fn is_plausible_gitleaks_match(token: &[u8]) -> bool {
    let stats = CharEntropyStats::from_bytes(token);
    let has_own_detector =
        token.starts_with(b"-----") || token.starts_with(b"eyJ") && token.contains(&b'.');
    // Exclude identifiers, which consist of words with digits only at the end.
    !has_own_detector
        && is_high_entropy_secret(token)
        && (stats.transitions >= 2 || stats.lower > 4 && stats.upper * 4 > stats.len)
}

/// Whether an OpenSSH key is encrypted: the cipher name after the 15-byte magic and a length is not "none".
fn is_openssh_encrypted(encoded: &[u8]) -> bool {
    let bytes = BASE64_STANDARD.decode(&encoded[..encoded.len() / 4 * 4]).unwrap_or_default();
    bytes.starts_with(b"openssh-key-v1\0")
        && bytes.get(19..23).is_some_and(|cipher| cipher != b"none")
}

/// Whether the suspected credential `token` is random enough not to be a placeholder.
fn is_high_entropy_secret(token: &[u8]) -> bool {
    let stats = CharEntropyStats::from_bytes(token);
    stats.char_class_count() >= 2 && stats.centibits >= 280 && !is_example_credential(token)
}

/// Whether the suspected credential `token` is a documentation example: it has a placeholder word or five equal
/// characters in a row.
pub(super) fn is_example_credential(token: &[u8]) -> bool {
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
    let contains =
        |word: &[u8]| token.windows(word.len()).any(|window| window.eq_ignore_ascii_case(word));
    let has_repeated_run =
        token.windows(5).any(|window| window.iter().all(|byte| *byte == window[0]));
    has_repeated_run || PLACEHOLDER_WORDS.into_iter().any(contains)
}

/// Length of the prefix whose bytes satisfy `predicate`, at most [`SEGMENT_BYTES_MAX`].
pub(super) fn matching_prefix_len(text: &[u8], predicate: impl Fn(u8) -> bool) -> usize {
    text.iter().take(SEGMENT_BYTES_MAX).take_while(|byte| predicate(**byte)).count()
}

/// Whether `offset` is not preceded by a word character.
pub(super) fn begins_word(text: &[u8], offset: usize) -> bool {
    offset.checked_sub(1).is_none_or(|before| !is_word_byte(text[before]))
}

/// Whether the byte is an ASCII letter, digit or underscore. Non-ASCII letters never occur in access tokens, and may
/// adjoin one without a space.
pub(super) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn is_base64url_byte(byte: u8) -> bool {
    is_word_byte(byte) || byte == b'-'
}
