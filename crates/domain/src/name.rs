//! Validates the length and characters of user-supplied ASCII identifiers.

/// Whether `name` has 1 to `chars_max` characters, each an ASCII letter, a digit or one of `allowed_punctuation`.
pub fn is_ascii_identifier(name: &str, allowed_punctuation: &[u8], chars_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || allowed_punctuation.contains(&byte);
    (1..=chars_max).contains(&name.len()) && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::is_ascii_identifier;

    #[test]
    fn identifier_length_and_characters_are_validated() {
        for (name, expected) in [
            ("", false),
            ("aZ9", true),
            ("a-b", true),
            ("a.b", false),
            ("\u{e9}", false),
            ("abcd", false),
        ] {
            assert_eq!(is_ascii_identifier(name, b"-", 3), expected, "{name}");
        }
    }
}
