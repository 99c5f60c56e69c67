//! Detection of secrets by their label: `password = "..."`, `api_key: ...`, `Bearer ...`.

use crate::harm::entropy::{CharEntropyStats, LEN_MAX};
use crate::harm::secrets::{self, is_example_credential, is_word_byte, matching_prefix_len};
use crate::harm::{FindingCollector, HarmKind};

/// Harm score (0 to 100) for a random-looking value assigned to a name like `password`. Below 100, because test vectors
/// look the same.
const RANDOM_WEIGHT: u8 = 70;

/// Harm score (0 to 100) for a quoted string that looks like a human-chosen password: it mixes three character classes
/// and has no placeholder word. Such strings are usually real passwords.
const HUMAN_CHOSEN_WEIGHT: u8 = 40;

/// Suffixes of names that denote a secret; lower case, without separators.
const SECRET_NAME_SUFFIXES: &[&[u8]] = &[
    b"password",
    b"passwd",
    b"passphrase",
    b"pwd",
    b"secret",
    b"secretkey",
    b"token",
    b"apikey",
    b"accesskey",
    b"privatekey",
    b"accountkey",
    b"credential",
    b"credentials",
    b"authkey",
    b"signingkey",
    b"encryptionkey",
    b"masterkey",
];

/// Maximum bytes scanned on each side of a keyword match to find the whole variable name.
const NAME_MAX: usize = 48;

/// Detects a secret assigned to a name such as `api_key` around byte `offset`, and returns the secret's end offset.
/// `previous_name_end` is the end of the previous name, which is not rescanned.
pub(super) fn detect_assigned_secret(
    text: &[u8],
    offset: usize,
    previous_name_end: &mut usize,
    findings: &mut FindingCollector,
) -> Option<usize> {
    if let Some(start) = offset.checked_sub(2).filter(|start| starts_with_bearer(&text[*start..])) {
        return detect_bearer_token(text, start, findings);
    }
    if offset < *previous_name_end {
        return None;
    }
    let is_name_byte = |byte: &&u8| is_word_byte(**byte) || **byte == b'-';
    let name_end = offset + text[offset..].iter().take(NAME_MAX).take_while(is_name_byte).count();
    // The anchor may be the `key` in `api_key`, so scan backwards too.
    let name_start =
        offset - text[..offset].iter().rev().take(NAME_MAX).take_while(is_name_byte).count();
    *previous_name_end = name_end;
    if !is_secret_name(&text[name_start..name_end]) {
        return None;
    }
    let (value, end, is_quoted) = parse_assignment(text, name_end)?;
    let percent = secret_harm_score_percent(value, is_quoted)?;
    findings.add_finding(HarmKind::AssignedSecret, name_start, percent);
    findings.add_span_for_redaction(HarmKind::AssignedSecret, end - value.len()..end, percent);
    Some(end)
}

fn is_secret_name(name: &[u8]) -> bool {
    let mut normalized = [0; 2 * NAME_MAX];
    let letters = name.iter().filter(|byte| byte.is_ascii_alphanumeric());
    let mut len = 0;
    for (slot, byte) in normalized.iter_mut().zip(letters) {
        *slot = byte.to_ascii_lowercase();
        len += 1;
    }
    SECRET_NAME_SUFFIXES.iter().any(|suffix| normalized[..len].ends_with(suffix))
}

/// Parses an assignment after `offset`; returns the value, its end offset and whether it is quoted.
fn parse_assignment(text: &[u8], offset: usize) -> Option<(&[u8], usize, bool)> {
    let mut rest = text.get(offset..)?;
    // In `NAME=value` of an environment file, the value runs to the end of the word.
    let is_environment =
        rest.starts_with(b"=") && offset > 0 && text[offset - 1].is_ascii_uppercase();
    let skip = |rest: &mut &[u8], chars: &[u8], max: usize| {
        let len = rest.iter().take(max).take_while(|byte| chars.contains(byte)).count();
        *rest = &rest[len..];
        len
    };
    // The name may be quoted, and the operator may be surrounded by spaces.
    skip(&mut rest, b"\"'`", 1);
    skip(&mut rest, b" \t", 8);
    if !(1..=2).contains(&skip(&mut rest, b"=:>", 2)) {
        return None;
    }
    skip(&mut rest, b" \t", 8);
    let quote = rest.first().copied().filter(|byte| b"\"'`".contains(byte));
    let rest = if quote.is_some() { &rest[1..] } else { rest };
    let is_value_byte = |byte: u8| match quote {
        Some(quote) => byte != quote && byte.is_ascii_graphic(),
        None => {
            is_word_byte(byte)
                || b"+/=-.~".contains(&byte)
                || is_environment && b"#$%!@^*?".contains(&byte)
        }
    };
    let value = &rest[..rest.iter().take(LEN_MAX).take_while(|byte| is_value_byte(**byte)).count()];
    let after = rest.get(value.len()).copied();
    let is_complete = match quote {
        Some(quote) => after == Some(quote) || value.len() == LEN_MAX,
        // Exclude code: a call, path, generic or index continues after the word.
        None => after.is_none_or(|byte| !b"([<{:!?@$%&*".contains(&byte)),
    };
    // A trailing period belongs to the sentence, not the value.
    let value = if quote.is_none() { value.strip_suffix(b".").unwrap_or(value) } else { value };
    let end = text.len() - rest.len() + value.len();
    is_complete.then_some((value, end, quote.is_some()))
}

fn secret_harm_score_percent(value: &[u8], is_quoted: bool) -> Option<u8> {
    // A secret must have at least 8 bytes and a digit.
    if value.len() < 8 || !value.iter().any(u8::is_ascii_digit) {
        return None;
    }
    let stats = CharEntropyStats::from_bytes(value);
    let looks_human_chosen = is_quoted
        && stats.char_class_count() >= 3
        && stats.lower + stats.upper >= 3
        && stats.centibits >= 250;
    // Exclude constants and dotted paths. Dotted tokens have formats of their own.
    let is_constant = stats.lower == 0 && value.contains(&b'_');
    if !is_quoted && (is_constant || value.contains(&b'.')) {
        return None;
    }
    if !(stats.looks_random() || looks_human_chosen)
        || is_example_credential(value)
        || is_variable_or_path(value)
    {
        return None;
    }
    // Tokens in a known format are scored by that format.
    if secrets::matches_known_token_format(value) {
        return None;
    }
    if stats.looks_random() {
        return Some(RANDOM_WEIGHT);
    }
    let has_placeholder_word =
        contains_any_word(value, &[b"password", b"passwd", b"secret", b"token", b"test"]);
    (!has_placeholder_word).then_some(HUMAN_CHOSEN_WEIGHT)
}

/// Whether the value is a reference or a template rather than a secret: variable, path, URL or format string.
fn is_variable_or_path(value: &[u8]) -> bool {
    let contains = |part: &[u8]| value.windows(part.len()).any(|window| window == part);
    value.starts_with(b"$")
        || value.starts_with(b"/")
        || value.starts_with(b"./")
        || [&b"${"[..], b"{{", b"://", b"::", b"()", b"<", b"{", b"%s", b"..."]
            .into_iter()
            .any(contains)
}

fn contains_any_word(value: &[u8], words: &[&[u8]]) -> bool {
    let contains = |word: &&[u8]| value.windows(word.len()).any(|w| w.eq_ignore_ascii_case(word));
    words.iter().any(contains)
}

fn starts_with_bearer(text: &[u8]) -> bool {
    text.get(..7).is_some_and(|word| word.eq_ignore_ascii_case(b"bearer "))
}

fn detect_bearer_token(
    text: &[u8],
    offset: usize,
    collector: &mut FindingCollector,
) -> Option<usize> {
    let rest = &text[offset + 7..];
    let len = matching_prefix_len(rest, |b| is_word_byte(b) || b"+/=-.~".contains(&b));
    // Skip JWTs, which have their own detector, and placeholders.
    let is_excluded = rest.starts_with(b"eyJ") || is_example_credential(&rest[..len]);
    let is_token =
        !is_excluded && len >= 20 && CharEntropyStats::from_bytes(&rest[..len]).looks_random();
    is_token.then(|| {
        collector.add_finding(HarmKind::AssignedSecret, offset, RANDOM_WEIGHT);
        collector.add_span_for_redaction(
            HarmKind::AssignedSecret,
            offset + 7..offset + 7 + len,
            RANDOM_WEIGHT,
        );
        offset + 7 + len
    })
}

/// Harm score (0 to 100) for a password in a URL (`scheme://name:password@host`).
const URL_PASSWORD_WEIGHT: u8 = 60;

/// Checks for `scheme://name:password@host`, given the offsets of the word's start and of the `@`. Returns whether the
/// `@` belongs to a URL.
pub(super) fn detect_url_password(
    text: &[u8],
    word_start: usize,
    at_sign_offset: usize,
    collector: &mut FindingCollector,
) -> bool {
    let word = &text[word_start..at_sign_offset];
    let Some(scheme_end) = word.windows(3).position(|window| window == b"://") else {
        return false;
    };
    let user = &word[scheme_end + 3..];
    let Some(colon) = user.iter().position(|byte| *byte == b':') else { return true };
    let password = &user[colon + 1..];
    let host = &text[at_sign_offset + 1..];
    let is_local = [&b"localhost"[..], b"127.", b"[::1]", b"example."]
        .into_iter()
        .any(|name| host.starts_with(name));
    let stats = CharEntropyStats::from_bytes(password);
    // Do not count the digits of percent-escapes.
    let escapes = password.iter().filter(|byte| **byte == b'%').count();
    let is_strong = stats.len >= 8 && stats.digits > 2 * escapes && stats.lower + stats.upper > 2;
    let has_placeholder_word =
        contains_any_word(password, &[b"password", b"passwd", b"secret", b"token", b"test"]);
    if is_strong
        && !has_placeholder_word
        && !is_local
        && !is_example_credential(password)
        && !is_variable_or_path(password)
    {
        collector.add_finding(
            HarmKind::UrlPassword,
            word_start + scheme_end + 3,
            URL_PASSWORD_WEIGHT,
        );
        collector.add_span_for_redaction(
            HarmKind::UrlPassword,
            at_sign_offset - password.len()..at_sign_offset,
            URL_PASSWORD_WEIGHT,
        );
    }
    true
}
