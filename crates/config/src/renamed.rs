//! Configuration keys that were renamed. An old key is an error that names the new one.

/// Old and new name of each renamed key.
pub const RENAMED_KEYS: [(&str, &str); 6] = [
    ("hunter.every_ms", "hunter.interval_ms"),
    ("inference.breaker.in_a_row", "inference.breaker.consecutive_failures"),
    ("inference.retry.pause_ms", "inference.retry.backoff_base_ms"),
    ("inference.retry.pause_ms_max", "inference.retry.backoff_max_ms"),
    ("inference.retry.repeats_max", "inference.retry.retries_max"),
    ("ws.silent_seconds", "ws.idle_seconds"),
];

/// Returns the error text for a dotted `key` that was renamed, with the new key and its environment variable.
pub(super) fn renamed_key_reason(key: &str) -> Option<String> {
    let (_, new_key) = RENAMED_KEYS.iter().find(|(old_key, _)| *old_key == key)?;
    let variable = new_key.replace('.', "__").to_ascii_uppercase();
    Some(format!("was renamed to {new_key} (BIZRA_{variable})"))
}
