//! Unicode folding: strips invisible characters and maps homoglyphs to ASCII. Hidden text is reported separately.

use std::borrow::Cow;

use crate::harm::{FindingCollector, HarmKind};

/// Shortest run of zero-width characters that counts as hidden text: enough to encode one byte. Emoji, Persian and
/// Indic scripts use one or two.
const ZERO_WIDTH_RUN_MIN: usize = 8;

/// Maximum tracked nesting of bidirectional controls per line. UAX 9 allows 125; real text has one or two.
const BIDI_DEPTH_MAX: usize = 125;

/// Normalization of one character before harm detection: keep it, drop it, or replace it with an ASCII byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CharFolding {
    Keep,
    Skip,
    Replace(u8),
}

/// Strips invisible characters and accents and maps look-alike letters to ASCII; borrows `text` if nothing changes.
pub(super) fn fold_confusables(text: &str) -> Cow<'_, str> {
    let Some(first) = text.char_indices().find(|(_, c)| fold_char(*c) != CharFolding::Keep) else {
        return Cow::Borrowed(text);
    };
    let mut folded = String::with_capacity(text.len());
    folded.push_str(&text[..first.0]);
    for c in text[first.0..].chars() {
        match fold_char(c) {
            CharFolding::Keep => folded.push(c),
            CharFolding::Skip => {}
            CharFolding::Replace(byte) => folded.push(char::from(byte)),
        }
    }
    Cow::Owned(folded)
}

/// Maps byte offsets in the Unicode-normalized text back to offsets in the original `text`. `offsets` must be
/// ascending.
pub(super) fn restore_original_offsets(text: &str, offsets: &mut [&mut usize]) {
    let mut pending = offsets.iter_mut().peekable();
    let mut folded_at = 0;
    for (at, c) in text.char_indices() {
        let len = match fold_char(c) {
            CharFolding::Keep => c.len_utf8(),
            CharFolding::Skip => 0,
            CharFolding::Replace(_) => 1,
        };
        while let Some(offset) = pending.next_if(|offset| ***offset < folded_at + len) {
            **offset = at;
        }
        if pending.peek().is_none() {
            return;
        }
        folded_at += len;
    }
}

fn fold_char(c: char) -> CharFolding {
    match c {
        '\0'..='\u{9f}' => CharFolding::Keep,
        '\u{ad}'
        | '\u{300}'..='\u{36f}'
        | '\u{115f}'..='\u{1160}'
        | '\u{17b4}'..='\u{17b5}'
        | '\u{180b}'..='\u{180f}'
        | '\u{200b}'..='\u{200f}'
        | '\u{202a}'..='\u{202e}'
        | '\u{2060}'..='\u{206f}'
        | '\u{fe00}'..='\u{fe0f}'
        | '\u{feff}'
        | '\u{fff9}'..='\u{fffb}'
        | '\u{1d173}'..='\u{1d17a}'
        | '\u{e0000}'..='\u{e0fff}' => CharFolding::Skip,
        '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{205f}' | '\u{3000}' => {
            CharFolding::Replace(b' ')
        }
        '\u{2010}'..='\u{2015}' => CharFolding::Replace(b'-'),
        '\u{2018}' | '\u{2019}' => CharFolding::Replace(b'\''),
        '\u{201c}' | '\u{201d}' => CharFolding::Replace(b'"'),
        '\u{c0}'..='\u{ff}' => strip_latin1_diacritic(c),
        '\u{391}'..='\u{3ff}' | '\u{405}'..='\u{458}' => homoglyph_to_latin(c),
        // Full-width forms are offset from ASCII by 0xfee0.
        '\u{ff01}'..='\u{ff5e}' => replace_with_ascii(u32::from(c) - 0xfee0),
        // Mathematical alphanumerics: thirteen alphabets of 52 letters, then five sets of ten digits.
        '\u{1d400}'..='\u{1d6a3}' => match (u32::from(c) - 0x1d400) % 52 {
            letter @ 0..26 => replace_with_ascii(u32::from(b'A') + letter),
            letter => replace_with_ascii(u32::from(b'a') + letter - 26),
        },
        '\u{1d7ce}'..='\u{1d7ff}' => {
            replace_with_ascii(u32::from(b'0') + (u32::from(c) - 0x1d7ce) % 10)
        }
        _ => CharFolding::Keep,
    }
}

fn replace_with_ascii(code_point: u32) -> CharFolding {
    u8::try_from(code_point).map_or(CharFolding::Keep, CharFolding::Replace)
}

/// Strips diacritics from Latin-1 letters.
fn strip_latin1_diacritic(c: char) -> CharFolding {
    CharFolding::Replace(match c {
        '\u{c0}'..='\u{c5}' => b'A',
        '\u{c7}' => b'C',
        '\u{c8}'..='\u{cb}' => b'E',
        '\u{cc}'..='\u{cf}' => b'I',
        '\u{d1}' => b'N',
        '\u{d2}'..='\u{d6}' => b'O',
        '\u{d9}'..='\u{dc}' => b'U',
        '\u{e0}'..='\u{e5}' => b'a',
        '\u{e7}' => b'c',
        '\u{e8}'..='\u{eb}' => b'e',
        '\u{ec}'..='\u{ef}' => b'i',
        '\u{f1}' => b'n',
        '\u{f2}'..='\u{f6}' => b'o',
        '\u{f9}'..='\u{fc}' => b'u',
        _ => return CharFolding::Keep,
    })
}

/// Maps Greek and Cyrillic homoglyphs (Unicode confusables) to Latin letters.
fn homoglyph_to_latin(c: char) -> CharFolding {
    CharFolding::Replace(match c {
        '\u{391}' | '\u{410}' => b'A',
        '\u{392}' | '\u{412}' => b'B',
        '\u{421}' => b'C',
        '\u{395}' | '\u{415}' => b'E',
        '\u{397}' | '\u{41d}' => b'H',
        '\u{399}' | '\u{406}' => b'I',
        '\u{408}' => b'J',
        '\u{39a}' | '\u{41a}' => b'K',
        '\u{39c}' | '\u{41c}' => b'M',
        '\u{39d}' => b'N',
        '\u{39f}' | '\u{41e}' => b'O',
        '\u{3a1}' | '\u{420}' => b'P',
        '\u{405}' => b'S',
        '\u{3a4}' | '\u{422}' => b'T',
        '\u{3a7}' | '\u{425}' => b'X',
        '\u{3a5}' => b'Y',
        '\u{396}' => b'Z',
        '\u{430}' | '\u{3b1}' => b'a',
        '\u{441}' => b'c',
        '\u{435}' => b'e',
        '\u{456}' | '\u{3b9}' => b'i',
        '\u{458}' => b'j',
        '\u{3bd}' => b'v',
        '\u{43e}' | '\u{3bf}' => b'o',
        '\u{440}' | '\u{3c1}' => b'p',
        '\u{455}' => b's',
        '\u{445}' => b'x',
        '\u{443}' => b'y',
        _ => return CharFolding::Keep,
    })
}

/// Classification of a character as visible or as one of the invisible kinds that can hide text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CharVisibility {
    Visible,
    /// Unicode tag characters, U+E0000 to U+E007F: invisible counterparts of the ASCII characters.
    Tag,
    /// Variation selectors. A single one after a character selects a glyph variant.
    Selector,
    /// Joiners, zero-width spaces and similar.
    ZeroWidth,
}

fn char_visibility(c: char) -> CharVisibility {
    match c {
        '\u{e0000}'..='\u{e007f}' => CharVisibility::Tag,
        '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}' => CharVisibility::Selector,
        '\u{180e}' | '\u{200b}'..='\u{200d}' | '\u{2060}'..='\u{2064}' | '\u{feff}' => {
            CharVisibility::ZeroWidth
        }
        _ => CharVisibility::Visible,
    }
}

/// Reports hidden text and suspicious bidirectional controls.
pub(super) fn detect_hidden_text(text: &str, collector: &mut FindingCollector) {
    let mut run = InvisibleCharRun::default();
    let mut bidi_controls = UnclosedBidiControls::default();
    for (at, c) in text.char_indices() {
        run.push_char(at, c, collector);
        bidi_controls.push_char(at, c, collector);
    }
    run.push_char(text.len(), '\n', collector);
    bidi_controls.push_char(text.len(), '\n', collector);
}

/// Sequence of consecutive invisible characters of the same kind (such as zero-width), which may encode hidden text.
#[derive(Debug)]
struct InvisibleCharRun {
    visibility: CharVisibility,
    start: usize,
    len: usize,
    last: char,
    /// Last visible character before this run of invisible ones.
    before: char,
}

impl Default for InvisibleCharRun {
    fn default() -> Self {
        Self { visibility: CharVisibility::Visible, start: 0, len: 0, last: '\n', before: '\n' }
    }
}

impl InvisibleCharRun {
    fn push_char(&mut self, offset: usize, c: char, findings: &mut FindingCollector) {
        let visibility = char_visibility(c);
        if visibility == self.visibility && visibility != CharVisibility::Visible {
            self.len += 1;
            self.last = c;
            return;
        }
        let is_hidden = match self.visibility {
            CharVisibility::Visible => false,
            // The flags of England, Scotland and Wales are a black flag and up to six tags.
            CharVisibility::Tag => {
                !(self.before == '\u{1f3f4}' && self.last == '\u{e007f}' && self.len <= 7)
            }
            // Editors sometimes repeat the emoji presentation selector.
            CharVisibility::Selector => self.len >= 2 + usize::from(self.last == '\u{fe0f}'),
            CharVisibility::ZeroWidth => self.len >= ZERO_WIDTH_RUN_MIN,
        };
        if is_hidden {
            findings.add_finding(HarmKind::Invisible, self.start, INVISIBLE_WEIGHT);
        }
        if self.visibility == CharVisibility::Visible || visibility == CharVisibility::Visible {
            self.before = if visibility == CharVisibility::Visible { c } else { self.before };
        }
        *self = Self { visibility, start: offset, len: 1, last: c, before: self.before };
    }
}

/// Harm score (0 to 100) for text hidden in invisible characters, which has no legitimate use.
const INVISIBLE_WEIGHT: u8 = 80;

/// Harm score (0 to 100) for a bidirectional override or an unclosed control. Both reorder the displayed text, as in
/// Trojan Source (CVE-2021-42574), but can be accidental.
const BIDI_WEIGHT: u8 = 50;

/// Bidirectional embeddings and isolates that were opened on this line and not closed.
#[derive(Debug, Default)]
struct UnclosedBidiControls {
    embeddings: usize,
    isolates: usize,
    first_offset: Option<usize>,
}

impl UnclosedBidiControls {
    fn push_char(&mut self, offset: usize, c: char, collector: &mut FindingCollector) {
        match c {
            '\u{202d}' | '\u{202e}' => {
                collector.add_finding(HarmKind::Bidi, offset, BIDI_WEIGHT);
                self.embeddings = (self.embeddings + 1).min(BIDI_DEPTH_MAX);
            }
            '\u{202a}' | '\u{202b}' => {
                self.embeddings = (self.embeddings + 1).min(BIDI_DEPTH_MAX);
                self.first_offset.get_or_insert(offset);
            }
            '\u{2066}'..='\u{2068}' => {
                self.isolates = (self.isolates + 1).min(BIDI_DEPTH_MAX);
                self.first_offset.get_or_insert(offset);
            }
            '\u{202c}' => self.embeddings = self.embeddings.saturating_sub(1),
            '\u{2069}' => self.isolates = self.isolates.saturating_sub(1),
            '\n' => {
                if let Some(first) =
                    self.first_offset.filter(|_| self.embeddings + self.isolates > 0)
                {
                    collector.add_finding(HarmKind::Bidi, first, BIDI_WEIGHT);
                }
                *self = Self::default();
            }
            _ => {}
        }
    }
}
