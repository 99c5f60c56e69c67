//! Hex encoding and decoding: lower case only, constant time, no panics.

/// Hex decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HexError {
    /// The hex string has the wrong number of digits.
    #[error("wrong length: expected {expected} hex digits, found {found}")]
    Length {
        /// Expected number of digits.
        expected: usize,
        /// Actual length in bytes.
        found: usize,
    },
    /// A character is not in `0-9a-f`. Its position is not reported, as that would need a data-dependent comparison per
    /// digit.
    #[error("not lower-case hex: only the characters 0-9 and a-f are allowed")]
    Digit,
}

/// Decodes exactly `N` bytes from `2 * N` lower-case digits.
///
/// The encoding is canonical: upper case, signs, spaces and prefixes are rejected.
///
/// # Errors
/// [`HexError`] for any other input.
pub fn from_hex<const N: usize>(text: &str) -> Result<[u8; N], HexError> {
    if text.len() != 2 * N {
        return Err(HexError::Length { expected: 2 * N, found: text.len() });
    }
    let mut bytes = [0; N];
    match base16ct::lower::decode(text, &mut bytes) {
        Ok(_) => Ok(bytes),
        Err(_) => Err(HexError::Digit),
    }
}

/// Encodes bytes as lower-case hex.
pub fn to_hex(bytes: &[u8]) -> String {
    base16ct::lower::encode_string(bytes)
}

/// Implements serde for a type as a hex string: `Serialize` calls its `to_hex`, and `Deserialize` calls the parser
/// `$read`.
macro_rules! serde_as_hex {
    ($type:ty, $read:path) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(&self.to_hex())
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                $read(&String::deserialize(from)?).map_err(serde::de::Error::custom)
            }
        }
    };
}

pub(crate) use serde_as_hex;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_canonical_hex_is_accepted() {
        assert_eq!(from_hex::<2>("0aff"), Ok([0x0a, 0xff]));
        for other in ["0AFF", "+aff", "0a f", "0xff", "0af\n", "0afg", "\u{e9}af", "\u{20ac}a"] {
            assert_eq!(from_hex::<2>(other), Err(HexError::Digit), "{other:?}");
        }
    }

    #[test]
    fn wrong_length_is_rejected() {
        for other in ["", "0", "0af", "0aff0", "0x0aff", "0aff\n"] {
            let found = other.len();
            assert_eq!(from_hex::<2>(other), Err(HexError::Length { expected: 4, found }));
        }
    }

    proptest! {
        #[test]
        fn decoding_never_panics_and_round_trips(text in "\\PC{0,8}") {
            if let Ok(bytes) = from_hex::<4>(&text) {
                prop_assert_eq!(to_hex(&bytes), text);
            }
        }

        #[test]
        fn hex_round_trips(bytes: [u8; 16]) {
            prop_assert_eq!(from_hex::<16>(&to_hex(&bytes)), Ok(bytes));
        }
    }
}
