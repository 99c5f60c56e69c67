//! Keeps the configuration's secrets out of errors, logs and `Debug` output.
//!
//! A configured value is shown only through [`redact_value`], and another program's message only through
//! [`redact_message`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{PoisonError, RwLock};

use toml::{Table, Value};

const MASK: &str = "***";

/// Length of the shortest registered secret, in bytes. Shorter texts, such as `true`, also occur by chance.
const SECRET_BYTES_MIN: usize = 6;

/// Secrets that this process sends to servers. Process-wide like the log that it protects, and bounded by the
/// configuration.
static SECRETS: RwLock<BTreeSet<String>> = RwLock::new(BTreeSet::new());

/// Returns `value` without the parts that can hold a secret: of a URL, all but the scheme, host and port, and of other
/// text, what precedes `@` or follows `=`. Does not parse the URL, because the invalid ones are those that errors quote.
///
/// ```
/// use bizra_config::secrets::redact_value;
///
/// assert_eq!(redact_value("http://ann:pass@box:1/hook?key=1"), "http://***@box:1/***");
/// assert_eq!(redact_value("http://box:1"), "http://box:1");
/// ```
pub fn redact_value(value: &str) -> String {
    let is_scheme = |text: &str| text.chars().all(|it| it.is_alphanumeric() || "+-.".contains(it));
    let scheme_end = value.find("://").filter(|end| is_scheme(&value[..*end]));
    let (scheme, rest) = value.split_at(scheme_end.map_or(0, |end| end + "://".len()));
    let is_delimiter = |it: char| "?#=".contains(it) || (it == '/' && !scheme.is_empty());
    let (authority, tail) = rest.split_at(rest.find(is_delimiter).unwrap_or(rest.len()));
    // The delimiter may be part of a password, so the host is unknown.
    if tail.contains('@') {
        return format!("{scheme}{MASK}");
    }
    let (userinfo, host) = match authority.rsplit_once('@') {
        Some((_, host)) => (format!("{MASK}@"), host),
        None => (String::new(), authority),
    };
    // What is not a port may be a password, as in `user:password` and `host:port:user:password`.
    let name_end = host.find(']').filter(|_| host.starts_with('[')).unwrap_or(0);
    let is_address = host.split('/').next().is_some_and(|it| it.parse::<IpAddr>().is_ok());
    let is_port = |text: &str| text.len() <= 5 && text.bytes().all(|it| it.is_ascii_digit());
    let host = match host[name_end..].split_once(':') {
        Some((_, port)) if !is_address && !is_port(port) => {
            format!("{}{MASK}", &host[..host.len() - port.len()])
        }
        _ => host.to_owned(),
    };
    let tail = if tail.len() > 1 { format!("{}{MASK}", &tail[..1]) } else { tail.to_owned() };
    format!("{scheme}{userinfo}{host}{tail}")
}

/// Makes [`redact_message`] mask a configured credential, which a server may echo. Of a header value such as
/// `Bearer KEY`, the last word is masked by itself too. Texts of fewer than 6 bytes are ignored.
pub fn register_secret(secret: &str) {
    let forms = [Some(secret.trim()), secret.split_whitespace().next_back()];
    let forms = forms.into_iter().flatten().filter(|it| it.len() >= SECRET_BYTES_MIN);
    SECRETS.write().unwrap_or_else(PoisonError::into_inner).extend(forms.map(str::to_owned));
}

/// Masks the [registered](register_secret) secrets, and URLs with userinfo or a query, in a message of a server or a
/// library.
pub fn redact_message(message: &str) -> String {
    let redact_word = |word: &str| match word.find("://") {
        Some(start) if word[start..].contains(['@', '?']) => {
            let url = word[start..]
                .trim_end_matches(|it: char| it.is_whitespace() || ")\"',.".contains(it));
            [&word[..start], redact_value(url).as_str(), &word[start + url.len()..]].concat()
        }
        _ => word.to_owned(),
    };
    let message: String = message.split_inclusive(char::is_whitespace).map(redact_word).collect();
    let secrets = SECRETS.read().unwrap_or_else(PoisonError::into_inner);
    // In reverse order, a secret comes before its prefixes.
    secrets.iter().rev().fold(message, |message, secret| message.replace(secret, MASK))
}

/// Applies [`redact_value`] to each key and string of `table` that `message` quotes, plainly or escaped.
pub(super) fn redact_quoted_values(message: &str, table: &Table) -> String {
    let mut texts: Vec<&str> = table.keys().map(String::as_str).collect();
    let mut values: Vec<&Value> = table.values().collect();
    while let Some(value) = values.pop() {
        match value {
            Value::String(text) => texts.push(text),
            Value::Array(items) => values.extend(items),
            Value::Table(table) => {
                texts.extend(table.keys().map(String::as_str));
                values.extend(table.values());
            }
            _ => {}
        }
    }
    // Longest first, because one value may contain another.
    texts.sort_by_key(|text| std::cmp::Reverse(text.len()));
    texts.into_iter().fold(message.to_owned(), |message, text| {
        let redacted = redact_value(text);
        message.replace(&format!("{text:?}"), &format!("{redacted:?}")).replace(text, &redacted)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_without_a_place_for_a_secret_is_unchanged() {
        for value in ["", "box", "a:1", "http://[::1]:80/", "fd00::/8", "10.0.0.0/33", "\u{e9}?"] {
            assert_eq!(redact_value(value), value);
        }
    }

    #[test]
    fn a_message_keeps_all_but_its_secrets() {
        register_secret("Bearer hunter2");
        assert_eq!(
            redact_message("bad key hunter2 for url (http://a/b?key=c), see https://a/help"),
            "bad key *** for url (http://a/***), see https://a/help"
        );
    }
}
