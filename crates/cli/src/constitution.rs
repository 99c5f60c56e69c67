//! `bizra constitution check`: validates a constitution without a running node.

use std::io::{self, Read, Write};

use bizra_gates::constitution::{Constitution, DOCUMENT_BYTES_MAX};
use bizra_terminal::printable;
use serde_json::json;

/// Validates the constitution in `input` and prints its version and digest, or the error.
///
/// `input_name` names the input in messages. Returns exit code 0 if it is valid, otherwise 1.
///
/// # Errors
/// Fails if `out` cannot be written.
pub(crate) fn validate_and_print(
    input: &mut dyn Read,
    input_name: &str,
    out: &mut dyn Write,
    is_json: bool,
) -> io::Result<u8> {
    let mut text = String::new();
    // Read one extra byte so that the parser detects an oversized document.
    let read_result = input.take(DOCUMENT_BYTES_MAX as u64 + 1).read_to_string(&mut text);
    let parsed = read_result
        .map_err(|error| format!("{input_name}: {error}"))
        .and_then(|_| Constitution::parse(input_name, &text).map_err(|error| error.to_string()));
    match parsed {
        Ok(constitution) => {
            let (version, digest) = (constitution.version(), constitution.digest());
            if is_json {
                let digest = digest.to_hex();
                let valid = json!({"valid": true, "version": version, "digest": digest});
                write!(out, "{}", printable::format_terminal_safe_json(&valid, true))?;
            } else {
                writeln!(out, "valid: version {version}, digest {digest}")?;
            }
            Ok(0)
        }
        Err(error) => {
            if is_json {
                let invalid = json!({ "valid": false, "error": error });
                write!(out, "{}", printable::format_terminal_safe_json(&invalid, true))?;
            } else {
                writeln!(out, "invalid: {}", printable::escape_multiline_text(&error))?;
            }
            Ok(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use bizra_gates::constitution::DEFAULT_TOML;

    use super::*;

    fn run_check(text: &[u8], is_json: bool) -> (u8, String) {
        let mut out = Vec::new();
        let code = validate_and_print(&mut &text[..], "site.toml", &mut out, is_json).unwrap();
        (code, String::from_utf8(out).unwrap())
    }

    #[test]
    fn valid_constitution_prints_version_and_digest() {
        let digest = Constitution::default().digest().to_hex();
        let (code, text) = run_check(DEFAULT_TOML.as_bytes(), false);
        assert_eq!((code, text), (0, format!("valid: version 1.0.0, digest {digest}\n")));
        let (code, text) = run_check(DEFAULT_TOML.as_bytes(), true);
        assert_eq!(code, 0);
        assert!(text.contains("\"valid\": true") && text.contains(&digest), "{text}");
    }

    #[test]
    fn invalid_constitution_prints_error_with_file_name() {
        for text in [&b""[..], b"\xff", &[b'#'; DOCUMENT_BYTES_MAX + 10]] {
            for is_json in [false, true] {
                let (code, stdout) = run_check(text, is_json);
                assert_eq!(code, 1);
                assert!(stdout.contains("site.toml"), "{stdout}");
            }
        }
    }
}
