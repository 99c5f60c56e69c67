//! Detection of personal e-mail addresses.

use crate::harm::{FindingCollector, HarmKind};

/// Maximum length in bytes of an e-mail address's local part, before the `@` (RFC 5321, 4.5.3.1.1).
const LOCAL_MAX: usize = 64;

/// Maximum length in bytes of an e-mail address's domain (RFC 5321, 4.5.3.1.2).
const DOMAIN_MAX: usize = 255;

/// Maximum bytes before the `@` to search for the start of a URL.
const URL_MAX: usize = 256;

/// E-mail user names (the part before the `@`) of role accounts and bots, which are not personal data.
const ROLE_ACCOUNTS: &[&[u8]] = &[
    b"git",
    b"hg",
    b"svn",
    b"noreply",
    b"no-reply",
    b"donotreply",
    b"do-not-reply",
    b"info",
    b"support",
    b"security",
    b"contact",
    b"admin",
    b"root",
    b"postmaster",
    b"webmaster",
    b"abuse",
    b"help",
    b"hello",
    b"team",
    b"sales",
    b"press",
    b"legal",
    b"conduct",
    b"bot",
    b"user",
];

/// E-mail domains whose addresses are not personal data: reserved (RFC 2606, RFC 6761), placeholder and no-reply
/// domains.
const PLACEHOLDER_DOMAINS: &[&[u8]] = &[
    b"example.com",
    b"example.org",
    b"example.net",
    b"example.edu",
    b"users.noreply.github.com",
    b"email.com",
    b"domain.com",
    b"foo.com",
    b"bar.com",
    b"baz.com",
    b"test.com",
];

/// Domain endings that rule out an e-mail address: reserved TLDs, and file extensions as in `logo@2x.png`.
const EXCLUDED_SUFFIXES: &[&[u8]] = &[
    b"example",
    b"test",
    b"invalid",
    b"localhost",
    b"local",
    b"internal",
    b"png",
    b"jpg",
    b"jpeg",
    b"gif",
    b"svg",
    b"webp",
    b"js",
    b"css",
    b"html",
    b"json",
    b"rs",
    b"py",
    b"ts",
    b"tgz",
    b"gz",
    b"zip",
    b"md",
    b"lock",
    b"service",
    b"so",
    b"dll",
];

/// Checks every `@` outside a URL for an e-mail address.
pub(super) fn detect_emails(text: &[u8], findings: &mut FindingCollector) {
    let mut url_from = 0;
    for (at, _) in text.iter().enumerate().filter(|(_, byte)| **byte == b'@') {
        let limit = at.saturating_sub(URL_MAX).max(url_from);
        let before = text[limit..at].iter().rev();
        let start =
            at - before.take_while(|b| b.is_ascii_graphic() && !is_url_delimiter(**b)).count();
        url_from = at + 1;
        if !text[start..at].windows(3).any(|it| it == b"://") {
            detect_email_address(text, at, findings);
        }
    }
}

/// Whether the byte is treated as a URL delimiter.
fn is_url_delimiter(byte: u8) -> bool {
    matches!(byte, b'"' | b'\'' | b'<' | b'>' | b'(' | b')' | b'`' | b',')
}

fn detect_email_address(text: &[u8], at_sign_offset: usize, findings: &mut FindingCollector) {
    let is_local_part_byte = |b: &&u8| b.is_ascii_alphanumeric() || b"._%+-".contains(b);
    let local_len = text[..at_sign_offset]
        .iter()
        .rev()
        .take(LOCAL_MAX + 1)
        .take_while(is_local_part_byte)
        .count();
    let mut local = &text[at_sign_offset - local_len..at_sign_offset];
    while let [b'.' | b'-' | b'+' | b'%' | b'_', rest @ ..] = local {
        local = rest;
    }
    let start = at_sign_offset - local.len();
    let is_domain_byte = |b: &&u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-');
    let domain = &text[at_sign_offset + 1..];
    let len = domain.iter().take(DOMAIN_MAX + 1).take_while(is_domain_byte).count();
    let mut domain = &domain[..len];
    while let [rest @ .., b'.' | b'-'] = domain {
        domain = rest;
    }
    let (false, Some(tld)) = (
        local.is_empty() || local.len() > LOCAL_MAX || domain.len() > DOMAIN_MAX,
        domain.rsplit(|byte| *byte == b'.').next(),
    ) else {
        return;
    };
    let is_listed =
        |words: &[&[u8]], word: &[u8]| words.iter().any(|w| w.eq_ignore_ascii_case(word));
    let is_valid_tld = (2..=24).contains(&tld.len()) && tld.iter().all(u8::is_ascii_alphabetic);
    let is_domain_name =
        is_valid_tld && tld.len() < domain.len() && !is_listed(EXCLUDED_SUFFIXES, tld);
    if !is_domain_name || domain.split(|byte| *byte == b'.').any(<[u8]>::is_empty) {
        return;
    }
    let is_impersonal = is_listed(ROLE_ACCOUNTS, local)
        || PLACEHOLDER_DOMAINS.iter().any(|name| {
            let tail = domain.len().checked_sub(name.len());
            tail.is_some_and(|at| {
                domain[at..].eq_ignore_ascii_case(name) && (at == 0 || domain[at - 1] == b'.')
            })
        });
    if !is_impersonal {
        let normalized = [local, b"@", domain].into_iter().flatten().map(u8::to_ascii_lowercase);
        findings.add_email_or_phone(
            HarmKind::Email,
            start..at_sign_offset + 1 + domain.len(),
            normalized,
        );
    }
}
