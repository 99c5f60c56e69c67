//! Representation of raw bytes in vocabularies: GPT-2's byte-level alphabet and SentencePiece's byte tokens.

/// One past the highest code point in [`ByteLevelAlphabet`].
const CODE_POINT_END: usize = 0x144;

/// GPT-2's byte-to-character mapping (`bytes_to_unicode`): printable Latin-1 bytes map to themselves, and the other 68
/// to code points from U+0100.
#[derive(Debug)]
pub struct ByteLevelAlphabet {
    chars: [char; 256],
    bytes: [Option<u8>; CODE_POINT_END],
}

impl Default for ByteLevelAlphabet {
    fn default() -> Self {
        Self::new()
    }
}

impl ByteLevelAlphabet {
    /// Builds the fixed mapping.
    #[must_use]
    pub fn new() -> Self {
        let mut substitutes = '\u{100}'..;
        let chars = std::array::from_fn(|byte| match byte as u8 {
            printable @ (b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff) => char::from(printable),
            // The range holds far more than the 68 that are needed.
            _ => substitutes.next().unwrap_or(char::REPLACEMENT_CHARACTER),
        });
        let mut bytes = [None; CODE_POINT_END];
        for (byte, ch) in (0..=u8::MAX).zip(chars) {
            bytes[ch as usize] = Some(byte);
        }
        Self { chars, bytes }
    }

    /// Returns the character for each byte value.
    #[must_use]
    pub fn chars(&self) -> &[char; 256] {
        &self.chars
    }

    /// Decodes a token's `text` to bytes. Characters outside the alphabet are kept as UTF-8.
    #[must_use]
    pub fn decode(&self, text: &str) -> Box<[u8]> {
        let mut bytes = Vec::with_capacity(text.len());
        for ch in text.chars() {
            match self.bytes.get(ch as usize) {
                Some(Some(byte)) => bytes.push(*byte),
                _ => bytes.extend_from_slice(ch.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        bytes.into()
    }
}

/// Parses a SentencePiece byte token such as `<0x0A>`.
#[must_use]
pub fn parse_byte_token(text: &str) -> Option<u8> {
    let digits = text.strip_prefix("<0x")?.strip_suffix('>')?;
    // `from_str_radix` would take a sign.
    let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if is_hex { u8::from_str_radix(digits, 16).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_and_newline_map_as_in_gpt2() {
        let alphabet = ByteLevelAlphabet::new();
        assert_eq!(alphabet.chars()[usize::from(b' ')], '\u{120}');
        assert_eq!(alphabet.chars()[usize::from(b'\n')], '\u{10a}');
        assert_eq!(alphabet.chars()[0xad], '\u{143}');
        assert_eq!(&*alphabet.decode("\u{120}a\u{c3}\u{a9}"), " a\u{e9}".as_bytes());
    }

    #[test]
    fn every_byte_round_trips() {
        let alphabet = ByteLevelAlphabet::new();
        for byte in 0..=u8::MAX {
            let ch = alphabet.chars()[usize::from(byte)];
            assert_eq!(&*alphabet.decode(&ch.to_string()), [byte]);
        }
    }

    #[test]
    fn characters_outside_the_alphabet_stay_utf8() {
        assert_eq!(&*ByteLevelAlphabet::new().decode("\u{20ac}"), "\u{20ac}".as_bytes());
    }

    #[test]
    fn byte_token_syntax_is_validated() {
        assert_eq!(parse_byte_token("<0x0A>"), Some(10));
        for other in ["<0xG0>", "<0x+A>", "<0x100>", "0x0A", "<0x>", "<0x0A"] {
            assert_eq!(parse_byte_token(other), None, "{other}");
        }
    }
}
