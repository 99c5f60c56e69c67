//! Character classification for the signal-to-noise (SNR) score: letters folded to a-z, digits, symbols and noise.

/// Base letters of U+00C0 to U+017F in order; `*` marks a non-letter.
const LATIN_BASE_LETTERS: &[u8; 192] = b"\
aaaaaaaceeeeiiiidnooooo*ouuuuytsaaaaaaaceeeeiiiidnooooo*ouuuuyty\
aaaaaaccccccccddddeeeeeeeeeegggggggghhhhiiiiiiiiiiiijjkkklllllll\
lllnnnnnnnnnoooooooorrrrrrssssssssttttttuuuuuuuuuuuuwwyyyzzzzzzs";

/// Classification of a Unicode character for the signal-to-noise tokenizer: letter, digit, symbol, invisible and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CharClass {
    /// A Latin letter. Holds its lower-case ASCII form, `a` to `z`, and whether it is upper case.
    Letter(u8, bool),
    /// A Latin letter outside ASCII, such as U+00E9. Holds its ASCII base letter (`e` if it has none) and whether it is
    /// upper case.
    Accented(u8, bool),
    /// A digit, as ASCII.
    Digit(u8),
    /// A printable ASCII character that is not a letter or a digit.
    Ascii(u8),
    /// A letter of a script whose letters look like Latin ones: Greek, Cyrillic and so on.
    Homoglyph,
    /// A stylized Latin letter: full-width, mathematical and similar.
    Stylized(u8, bool),
    /// A letter of a script that is written without spaces: each counts as a word.
    Ideograph,
    /// A letter of any other script that puts spaces between words and does not look like Latin, such as Arabic.
    Other,
    /// A combining mark.
    CombiningMark,
    /// White space.
    Space,
    /// The end of a line.
    Newline,
    /// A non-printing character: zero-width, bidirectional, control or tag.
    Invisible,
    /// A zero-width joiner or variation selector, as used in emoji sequences.
    Joiner,
    /// Any other symbol.
    Symbol,
}

/// Classifies a character.
pub(super) fn char_class(c: char) -> CharClass {
    let code = u32::from(c);
    if code < 0x80 {
        return ascii_char_class(code as u8);
    }
    match code {
        0x85 | 0x2028 | 0x2029 => CharClass::Newline,
        0xAD
        | 0x34F
        | 0x61C
        | 0x115F
        | 0x1160
        | 0x17B4
        | 0x17B5
        | 0x180B..=0x180E
        | 0x3164
        | 0xFFA0
        | 0xFEFF
        | 0x200B
        | 0x200C
        | 0x200E
        | 0x200F
        | 0x202A..=0x202E
        | 0x2060..=0x206F
        | 0xFFF0..=0xFFFB
        | 0xE0000..=0xE0FFF
        | 0x80..=0x9F => CharClass::Invisible,
        0x200D | 0xFE00..=0xFE0F => CharClass::Joiner,
        0xC0..=0x17F => match LATIN_BASE_LETTERS[(code - 0xC0) as usize] {
            b'*' => CharClass::Symbol,
            base => CharClass::Accented(base, c.is_uppercase()),
        },
        0x2018 | 0x2019 => CharClass::Ascii(b'\''),
        0x201C | 0x201D => CharClass::Ascii(b'"'),
        0x2010 | 0x2011 => CharClass::Ascii(b'-'),
        0x2026 => CharClass::Ascii(b'.'),
        0xFF21..=0xFF3A => CharClass::Stylized((code - 0xFF21) as u8 + b'a', true),
        0xFF41..=0xFF5A => CharClass::Stylized((code - 0xFF41) as u8 + b'a', false),
        0x1D400..=0x1D7FF | 0x24B6..=0x24E9 | 0x1F130..=0x1F189 => CharClass::Stylized(b'e', false),
        0x300..=0x36F
        | 0x483..=0x489
        | 0x1AB0..=0x1AFF
        | 0x1DC0..=0x1DFF
        | 0x20D0..=0x20FF
        | 0xFE20..=0xFE2F
        | 0x5B0..=0x5BD
        | 0x64B..=0x65F => CharClass::CombiningMark,
        0x180..=0x24F | 0x1E00..=0x1EFF => CharClass::Accented(b'e', c.is_uppercase()),
        0x370..=0x58F
        | 0x10A0..=0x10FF
        | 0x13A0..=0x13FF
        | 0x1F00..=0x1FFF
        | 0x2C80..=0x2CFF
        | 0xA4D0..=0xA4FF
        | 0xAB70..=0xABBF
            if c.is_alphabetic() =>
        {
            CharClass::Homoglyph
        }
        0xE00..=0xEFF
        | 0x1000..=0x109F
        | 0x1780..=0x17FF
        | 0x3040..=0x30FF
        | 0x3400..=0x9FFF
        | 0xF900..=0xFAFF
        | 0x20000..=0x3FFFF
            if c.is_alphabetic() =>
        {
            CharClass::Ideograph
        }
        _ if c.is_whitespace() => CharClass::Space,
        _ if c.is_alphabetic() => CharClass::Other,
        _ => CharClass::Symbol,
    }
}

const fn ascii_char_class(byte: u8) -> CharClass {
    match byte {
        b'a'..=b'z' => CharClass::Letter(byte, false),
        b'A'..=b'Z' => CharClass::Letter(byte | 0x20, true),
        b'0'..=b'9' => CharClass::Digit(byte),
        b'\n' => CharClass::Newline,
        b' ' | b'\t' | b'\r' | 0x0B | 0x0C => CharClass::Space,
        0..=0x1F | 0x7F => CharClass::Invisible,
        _ => CharClass::Ascii(byte),
    }
}
