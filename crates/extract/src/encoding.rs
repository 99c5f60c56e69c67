//! Decoding of text files whose encoding is not declared.

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

/// Number of bytes from which an encoding is guessed.
const SAMPLE_BYTES_MAX: usize = 32 << 10;

/// Number of different bytes beyond ASCII from which an encoding is guessed. With fewer, such as only a pound sign, the
/// detector's guess is worse than the commonest encoding.
const DISTINCT_BYTES_MIN: usize = 5;

/// Decodes UTF-8, UTF-16, or a legacy encoding of the web, which is guessed. Returns the text, and the name of the encoding
/// if it is a legacy one; `None` if `bytes` are not text.
pub(crate) fn decode_text(bytes: &[u8]) -> Option<(String, Option<&'static str>)> {
    let (encoding, start) = Encoding::for_bom(bytes).unwrap_or_else(|| (guess_encoding(bytes), 0));
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[start..])?;
    // Any bytes are valid in most legacy encodings, but few binary files lack these. Logs in UTF-8 may have some.
    let is_binary = |it: char| {
        it == '\0'
            || (encoding != UTF_8 && it.is_control() && !"\t\n\x0b\x0c\r\x1a\x1b".contains(it))
    };
    let guess = (![UTF_8, UTF_16LE, UTF_16BE].contains(&encoding)).then(|| encoding.name());
    (!text.contains(is_binary)).then(|| (text.into_owned(), guess))
}

fn guess_encoding(bytes: &[u8]) -> &'static Encoding {
    // In UTF-16, spaces, digits and line ends have a zero as their high byte.
    let zeros = |start| {
        bytes.iter().take(SAMPLE_BYTES_MAX).skip(start).step_by(2).filter(|it| **it == 0).count()
    };
    let (even, odd) = (zeros(0), zeros(1));
    if even.max(odd) > 8 * even.min(odd) && even.max(odd) * 32 > bytes.len().min(SAMPLE_BYTES_MAX) {
        return if odd > even { UTF_16LE } else { UTF_16BE };
    }
    let Err(error) = str::from_utf8(bytes) else { return UTF_8 };
    let rest = &bytes[error.valid_up_to().saturating_sub(1024)..];
    let sample = &rest[..rest.len().min(SAMPLE_BYTES_MAX)];
    // Damaged UTF-8 must not pass as another encoding.
    let valid = |bytes: &[u8]| {
        bytes.utf8_chunks().flat_map(|it| it.valid().chars()).filter(|it| !it.is_ascii()).count()
    };
    if valid(bytes) >= bytes.utf8_chunks().filter(|it| !it.invalid().is_empty()).count() {
        return UTF_8;
    }
    if (0x80..=0xff).filter(|it| sample.contains(it)).count() < DISTINCT_BYTES_MIN {
        return WINDOWS_1252;
    }
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    // From the start of a line, so that no character is cut.
    let line =
        sample[..error.valid_up_to().min(1024)].iter().rposition(|it| *it == b'\n').unwrap_or(0);
    detector.feed(&sample[line..], sample.len() == rest.len());
    detector.guess(None, Utf8Detection::Deny)
}

#[cfg(test)]
mod tests {
    use encoding_rs::{SHIFT_JIS, WINDOWS_1251};

    use super::*;

    #[test]
    fn text_comes_back_from_each_encoding() {
        for (legacy, text) in [
            (
                WINDOWS_1252,
                "Name;Preis\r\nM\u{fc}ller;12 \u{20ac}\r\nCaf\u{e9} Sch\u{f6}n;3 \u{20ac}\r\n",
            ),
            (
                WINDOWS_1251,
                "\u{41a}\u{43e}\u{442}\u{451}\u{43b} \u{43f}\u{440}\u{43e}\u{432}\u{435}\u{440}\u{44f}\u{44e}\u{442} \u{432} \u{43c}\u{430}\u{435}.\n",
            ),
            (
                SHIFT_JIS,
                "2024 5 1: \u{30dc}\u{30a4}\u{30e9}\u{30fc}\u{306f}\u{6bce}\u{5e74}\u{4e94}\u{6708}\u{306b}\u{70b9}\u{691c}\u{3057}\u{307e}\u{3059}\u{3002}\u{3053}\u{308c}\u{306f}\u{65e5}\u{672c}\u{8a9e}\u{306e}\u{6587}\u{3067}\u{3059}\u{3002}\n",
            ),
            (WINDOWS_1252, "item,price\nTea,\u{a3}5\nna\u{ef}ve,\u{a3}12"),
        ] {
            let mut files = vec![legacy.encode(text).0.into_owned()];
            for text in [text.to_owned(), format!("\u{feff}{text}")] {
                files.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
                files.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
                files.push(text.into_bytes());
            }
            for file in files {
                assert_eq!(decode_text(&file).map(|it| it.0).as_deref(), Some(text), "{file:?}");
            }
        }
    }

    #[test]
    fn binary_files_and_damaged_utf8_are_refused() {
        let damaged = ["Caf\u{e9} ".as_bytes(), b"\xff"].concat();
        for file in [
            &b"\xff\xd8\xff\xe0\0\x10JFIF\0\x01"[..],
            b"PK\x03\x04\x14\0\0\0\x08\0",
            b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR",
            &damaged,
        ] {
            assert_eq!(decode_text(file), None, "{file:?}");
        }
    }
}
