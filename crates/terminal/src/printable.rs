//! Escapes control characters in untrusted text before it is printed.
//!
//! Model output, labels, file names and errors can contain anything, and piped output may still reach a terminal.

use serde_json::Value;

/// Escapes text for a single line: control characters, including newlines and tabs, and bidirectional and invisible
/// characters.
pub fn escape_line(text: &str) -> String {
    escape_chars_unless(text, |c| !c.is_control() && !is_invisible_or_bidi(c))
}

/// Escapes multi-line text. Keeps newlines, tabs and zero-width joiners and spaces, which some scripts and emoji need.
pub fn escape_multiline_text(text: &str) -> String {
    let is_plain = |c: char| matches!(c, '\n' | '\t') || !c.is_control();
    escape_chars_unless(text, |c| is_plain(c) && !is_bidi_or_separator(c))
}

/// Formats JSON with a trailing newline, pretty-printed if `is_pretty`. Control and bidirectional characters that JSON
/// would leave raw become `\u` escapes, so the value is unchanged.
pub fn format_terminal_safe_json(value: &Value, is_pretty: bool) -> String {
    let json = if is_pretty { format!("{value:#}\n") } else { format!("{value}\n") };
    let is_safe = |c: char| c == '\n' || (!c.is_control() && !is_bidi_or_separator(c));
    if json.chars().all(is_safe) {
        return json;
    }
    let mut text = String::with_capacity(json.len() + 16);
    for c in json.chars() {
        if is_safe(c) {
            text.push(c);
        } else {
            // All of these are in the Basic Multilingual Plane.
            text.push_str(&format!("\\u{:04x}", u32::from(c)));
        }
    }
    text
}

fn escape_chars_unless(text: &str, is_safe_to_print: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_safe_to_print(c) {
            escaped.push(c);
        } else {
            escaped.extend(c.escape_default());
        }
    }
    escaped
}

/// Whether `c` is a bidirectional control, or a line or paragraph separator.
fn is_bidi_or_separator(c: char) -> bool {
    matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether `c` is invisible or reorders the surrounding text.
fn is_invisible_or_bidi(c: char) -> bool {
    is_bidi_or_separator(c)
        || matches!(c, '\u{ad}' | '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Contains a title escape, a bell, an 8-bit clear screen, a carriage return, a delete and bidirectional controls.
    const HOSTILE: &str = "a\u{1b}]0;x\u{7}\u{9b}2J\r\u{7f}\u{202e}\u{2066}\u{85}z";

    fn is_harmless(text: &str) -> bool {
        text.chars()
            .all(|c| c == '\n' || c == '\t' || (!c.is_control() && !is_bidi_or_separator(c)))
    }

    #[test]
    fn no_terminal_control_character_is_left() {
        for escaped in [
            escape_line(HOSTILE),
            escape_multiline_text(HOSTILE),
            format_terminal_safe_json(&HOSTILE.into(), true),
        ] {
            assert!(is_harmless(&escaped), "{escaped:?}");
        }
        assert_eq!(escape_line("a\nb\u{1b}\u{feff}"), "a\\nb\\u{1b}\\u{feff}");
        assert_eq!(escape_multiline_text("a\n\tb\r"), "a\n\tb\\r");
    }

    #[test]
    fn escaped_json_parses_to_the_same_value() {
        for (value, is_pretty) in [(HOSTILE, true), (HOSTILE, false), ("plain", true)] {
            let value = serde_json::json!({ "key": value });
            let escaped = format_terminal_safe_json(&value, is_pretty);
            assert_eq!(serde_json::from_str::<Value>(&escaped).unwrap(), value);
            assert_eq!(escaped.lines().count(), if is_pretty { 3 } else { 1 });
        }
    }

    #[test]
    fn scripts_that_need_joiners_keep_them() {
        let joined = "\u{645}\u{6cc}\u{200c}\u{62e} \u{1f469}\u{200d}\u{1f4bb}";
        assert_eq!(escape_multiline_text(joined), joined);
        assert_ne!(escape_line(joined), joined);
    }
}
