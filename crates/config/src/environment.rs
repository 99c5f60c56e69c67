//! Configuration overrides from environment variables.

use toml::{Table, Value};

use super::Config;
use super::load::{ConfigError, ConfigOverride, ValueSource, get_dotted_key, not_utf8_error};

/// Prefix of the node's environment variables.
const PREFIX: &str = "BIZRA_";
/// Separator between section and key in an environment variable such as `BIZRA_HTTP__PORT`. It marks the variable as a
/// configuration override.
const SEPARATOR: &str = "__";
/// Alternative environment variable names and the configuration keys they set, lowest precedence first.
/// `BIZRA_SECTION__KEY` overrides them all.
const ALIASES: [(&str, &str); 10] = [
    ("BIZRA_DATA_DIR", "node.data_dir"),
    ("BIZRA_PASSPHRASE_FILE", "node.passphrase_file"),
    ("OLLAMA_HOST", "inference.ollama.url"),
    ("HF_ENDPOINT", "inference.models.endpoint"),
    ("HF_TOKEN", "inference.models.token"),
    ("HF_HUB_OFFLINE", "inference.models.offline"),
    ("RUST_LOG", "log.filter"),
    ("OTEL_EXPORTER_OTLP_ENDPOINT", "telemetry.endpoint"),
    ("OTEL_TRACES_SAMPLER_ARG", "telemetry.sampling_ratio"),
    ("OTEL_SERVICE_NAME", "telemetry.service_name"),
];

/// Variables used by clients of a node, which are not node configuration.
const CLIENT_VARIABLES: [&str; 3] = ["BIZRA_URL", "BIZRA_CA", "BIZRA_TOKEN"];

/// Collects the overrides set by environment variables, lowest precedence first.
pub(super) fn overrides_from_env(
    env: &[(String, String)],
) -> Result<Vec<ConfigOverride>, ConfigError> {
    let defaults = Table::try_from(Config::default()).unwrap_or_default();
    let mut overrides = Vec::new();
    let mut push = |name: &str, key: String, text: &str| {
        let source = ValueSource::Variable(name.to_owned());
        // The caller's lossy conversion turns invalid UTF-8 into U+FFFD, which no valid value contains.
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err(not_utf8_error(source, key));
        }
        let value = parse_env_value(&defaults, &key, text);
        overrides.push(ConfigOverride { key, value, source });
        Ok(())
    };
    for (name, _) in env {
        let is_known =
            ALIASES.iter().any(|(alias, _)| alias == name) || CLIENT_VARIABLES.contains(&&**name);
        let Some(key) = name.strip_prefix(PREFIX).filter(|_| !is_known) else { continue };
        // Catches likely mistakes such as BIZRA_PORT and BIZRA_HTTP_PORT for http.port.
        let key = key.to_ascii_lowercase();
        let corrected_name = defaults.iter().find_map(|(section, values)| {
            let rest = key.strip_prefix(&format!("{section}_"))?;
            values.as_table()?.contains_key(rest).then(|| format!("{section}{SEPARATOR}{rest}"))
        });
        if let Some(suggestion) = corrected_name {
            let reason = format!(
                "this environment variable is not recognized; use {PREFIX}{}",
                suggestion.to_ascii_uppercase()
            );
            let from = ValueSource::Variable(name.clone());
            return Err(ConfigError::Value { from, key, reason });
        }
        let has_key = |section: &Value| section.as_table().is_some_and(|it| it.contains_key(&key));
        if let Some((section, _)) = defaults.iter().find(|(_, section)| has_key(section)) {
            let suggestion = format!("{section}{SEPARATOR}{key}").to_ascii_uppercase();
            let reason =
                format!("this environment variable is not recognized; use {PREFIX}{suggestion}");
            return Err(ConfigError::Value {
                from: ValueSource::Variable(name.clone()),
                key,
                reason,
            });
        }
    }
    let variables: Vec<(&str, String, &str)> = env
        .iter()
        .filter_map(|(name, text)| {
            let key = name.strip_prefix(PREFIX).filter(|key| key.contains(SEPARATOR))?;
            Some((name.as_str(), key.to_ascii_lowercase().replace(SEPARATOR, "."), text.as_str()))
        })
        .collect();
    for (alias, key) in ALIASES {
        let Some((_, text)) = env.iter().find(|(name, text)| name == alias && !text.is_empty())
        else {
            continue;
        };
        // An alias that our own variable overrides is not parsed, so it cannot cause an error.
        if variables.iter().any(|(_, variable_key, _)| variable_key == key) {
            continue;
        }
        match alias {
            "OLLAMA_HOST" => push(alias, key.to_owned(), &ollama_host_to_url(text))?,
            "HF_HUB_OFFLINE" => push(alias, key.to_owned(), normalize_huggingface_bool(text))?,
            _ => push(alias, key.to_owned(), text)?,
        }
    }
    for (name, key, text) in variables {
        push(name, key, text)?;
    }
    Ok(overrides)
}

/// Parses `text` as the value of `key`: verbatim for string keys, otherwise as TOML.
fn parse_env_value(defaults: &Table, key: &str, text: &str) -> Value {
    let as_text = || Value::String(text.to_owned());
    if matches!(get_dotted_key(defaults, key), Some(Value::String(_))) {
        return as_text();
    }
    text.parse::<Value>().unwrap_or_else(|_| as_text())
}

/// Converts `OLLAMA_HOST` to a URL by Ollama's rules: a host, a port or both, with an optional scheme. A wildcard
/// address becomes loopback.
fn ollama_host_to_url(text: &str) -> String {
    let text = text.trim().trim_matches(['"', '\'']).trim_end_matches('/');
    let (scheme, rest, port) = match text.split_once("://") {
        Some(("http", rest)) => ("http", rest, "80"),
        Some((scheme, rest)) => (scheme, rest, "443"),
        None => ("http", text, "11434"),
    };
    // A colon inside brackets belongs to an IPv6 address.
    let colon = rest.rfind(':').filter(|colon| rest.rfind(']').is_none_or(|end| end < *colon));
    let is_bare_v6 = rest.parse::<std::net::Ipv6Addr>().is_ok();
    let (host, port) = match colon {
        Some(colon) if !is_bare_v6 => (&rest[..colon], &rest[colon + 1..]),
        _ => (rest, port),
    };
    match host {
        "" | "0.0.0.0" => format!("{scheme}://127.0.0.1:{port}"),
        "::" | "[::]" => format!("{scheme}://[::1]:{port}"),
        host if is_bare_v6 => format!("{scheme}://[{host}]:{port}"),
        host => format!("{scheme}://{host}:{port}"),
    }
}

/// Parses a boolean as `huggingface_hub` does: `1`, `true`, `yes` and `on`, in any case, are true.
fn normalize_huggingface_bool(text: &str) -> &'static str {
    let is_set = ["1", "true", "yes", "on"].iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_set { "true" } else { "false" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ollama_host_is_parsed_as_ollama_parses_it() {
        for (text, url) in [
            ("127.0.0.1", "http://127.0.0.1:11434"),
            ("example.org:1234", "http://example.org:1234"),
            (":1234", "http://127.0.0.1:1234"),
            ("0.0.0.0", "http://127.0.0.1:11434"),
            ("0.0.0.0:80", "http://127.0.0.1:80"),
            ("::1", "http://[::1]:11434"),
            ("[::1]:5", "http://[::1]:5"),
            ("[::]", "http://[::1]:11434"),
            ("http://box", "http://box:80"),
            ("http://box:99/", "http://box:99"),
            ("https://box", "https://box:443"),
            (" \"box\" ", "http://box:11434"),
        ] {
            assert_eq!(ollama_host_to_url(text), url, "{text}");
        }
    }
}
