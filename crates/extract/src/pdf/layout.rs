//! Joins positioned glyphs into words, lines and paragraphs.
//!
//! Lines stay in the order in which they are drawn. Producers draw in reading order, columns included, far more often than a
//! layout analysis would guess it. Only a page that is drawn from the bottom up is sorted.

use hayro_interpret::kurbo::Vec2;
use icu_normalizer::ComposingNormalizerBorrowed;
use unicode_bidi::{BidiClass, Level, ParagraphBidiInfo, bidi_class};

/// Smallest gap between words, in ems. A space is about 0.25, and kerning stays below 0.1.
const WORD_GAP_MIN: f64 = 0.125;

/// The same in a line that has space characters, where gaps are mostly letter spacing.
const SPACED_WORD_GAP_MIN: f64 = 0.24;

/// Largest shift from the baseline within a line, in ems. It allows for superscripts.
const BASELINE_SHIFT_MAX: f64 = 0.6;

/// Smallest distance between the baselines of two paragraphs, in ems.
const PARAGRAPH_GAP_MIN: f64 = 1.8;

/// Largest letter spacing, in ems. Even gaps that are wider are the cells of a table.
const LETTER_SPACING_MAX: f64 = 0.4;

/// Largest offset at which a glyph is drawn again, in ems.
const OVERPRINT_OFFSET_MAX: f64 = 0.08;

/// Number of glyphs that are searched for an earlier copy of one.
const OVERPRINT_SEARCH_GLYPHS: usize = 256;

/// A glyph, or several that stand for one text. Lengths are in points.
#[derive(Clone, Debug)]
pub(super) struct PlacedText {
    /// Empty if the font does not say which character the glyph is.
    pub(super) text: String,
    pub(super) origin: Vec2,
    /// Unit vector along the baseline.
    pub(super) direction: Vec2,
    pub(super) width: f64,
    /// Height of an em.
    pub(super) size: f64,
}

impl PlacedText {
    /// Returns the distance along the baseline from the end of this glyph to the start of `next`.
    fn gap_to(&self, next: &Self) -> f64 {
        (next.origin - self.origin).dot(self.direction) - self.width
    }

    /// Returns the distance between the baselines, in ems.
    fn line_distance_to(&self, next: &Self) -> f64 {
        (next.origin - self.origin).cross(self.direction).abs() / self.size.max(next.size)
    }

    fn is_digit(&self) -> bool {
        self.text.starts_with(|it: char| it.is_ascii_digit())
    }

    fn is_right_to_left(&self) -> bool {
        self.text
            .chars()
            .any(|it| it > '\u{58f}' && matches!(bidi_class(it), BidiClass::R | BidiClass::AL))
    }
}

/// Spells out ligatures and Arabic presentation forms, and drops control and private-use characters.
pub(super) fn normalize(mut text: String) -> String {
    // Fonts also map some ideographs to the radicals that look the same.
    let is_variant = |it| matches!(it, '\u{2f00}'..='\u{2fdf}' | '\u{fb00}'..='\u{fdff}' | '\u{fe70}'..='\u{fefc}');
    if text.contains(is_variant) {
        text = ComposingNormalizerBorrowed::new_nfkc().normalize(&text).into_owned();
    }
    if text.chars().all(char::is_whitespace) && !text.is_empty() {
        return " ".to_owned();
    }
    text.retain(|it| {
        !it.is_control() && !matches!(it, '\u{e000}'..='\u{f8ff}' | '\u{fffd}'..='\u{ffff}')
    });
    text
}

/// Counts the letter spacing of a run of glyphs as their width.
pub(super) fn absorb_letter_spacing(run: &mut [PlacedText]) {
    let spacing = run.windows(2).map(|it| it[0].gap_to(&it[1])).fold(f64::INFINITY, f64::min);
    // A formula has even gaps too.
    let is_words =
        || run.iter().all(|it| it.text.chars().all(|it| it.is_alphanumeric() || it == ' '));
    if run.len() > 2 && spacing > 0.0 && spacing < LETTER_SPACING_MAX * run[0].size && is_words() {
        run.iter_mut().for_each(|it| it.width += spacing);
    }
}

/// Replaces the glyphs from `start` on with one that has `text` (`ActualText`, ISO 32000-2, 14.9.4).
pub(super) fn replace_text(texts: &mut Vec<PlacedText>, start: usize, text: String) {
    let text = normalize(text);
    let Some(first) = texts.get(start).filter(|_| !text.is_empty()).cloned() else { return };
    let offset = |it: &PlacedText| (it.origin - first.origin).dot(first.direction);
    // Marks have no width, and may hang over the neighbouring letters.
    let spacing = || texts[start..].iter().filter(|it| it.width > 0.0);
    let left = spacing().map(offset).reduce(f64::min).unwrap_or(0.0);
    let right = spacing().map(|it| offset(it) + it.width).reduce(f64::max).unwrap_or(0.0);
    let origin = first.origin + left * first.direction;
    texts.truncate(start);
    texts.push(PlacedText { text, origin, width: right - left, ..first });
}

/// Returns the text of a page. A word that is hyphenated at the end of a line is joined.
pub(super) fn join(texts: &[PlacedText]) -> String {
    let is_same_line = |a: &PlacedText, b: &PlacedText| {
        a.direction.dot(b.direction) > 0.9 && a.line_distance_to(b) < BASELINE_SHIFT_MAX
    };
    let mut lines = Vec::from_iter(texts.chunk_by(is_same_line));
    let direction = lines.iter().max_by_key(|it| it.len()).map_or(Vec2::ZERO, |it| it[0].direction);
    let height = |line: &[PlacedText]| direction.cross(line[0].origin);
    // Counted in glyphs, since the axis of a chart has many short lines that go up.
    let steps_up = lines.windows(2).filter(|it| height(it[1]) > height(it[0]));
    let glyphs_up: usize = steps_up.map(|it| it[0].len().min(it[1].len())).sum();
    let sorted;
    if lines.len() > 4 && 2 * glyphs_up > texts.len() {
        let key = |line: &&[PlacedText]| {
            (-height(line).round() as i64, direction.dot(line[0].origin) as i64)
        };
        lines.sort_by_key(key);
        sorted = lines.concat();
        lines = sorted.chunk_by(is_same_line).collect();
    }
    let (mut page, mut previous) = (String::new(), None::<&PlacedText>);
    for line in lines {
        let line = without_overprints(line);
        let text = if line.iter().any(|it| it.is_right_to_left()) {
            to_logical_order(&line)
        } else {
            with_spaces(&line).concat()
        };
        let text = text.trim();
        if text.is_empty() {
            continue;
        }
        let stem = page
            .strip_suffix(['-', '\u{ad}', '\u{2010}'])
            .filter(|it| it.ends_with(char::is_alphabetic));
        match (stem, previous) {
            (Some(stem), _) if text.starts_with(char::is_lowercase) => page.truncate(stem.len()),
            (_, Some(it)) if it.line_distance_to(line[0]) > PARAGRAPH_GAP_MIN => page += "\n\n",
            (_, Some(_)) => page += "\n",
            (_, None) => {}
        }
        page += text;
        previous = Some(line[0]);
    }
    page
}

/// Drops the glyphs that repeat one in place, as for a bold face or a shadow.
fn without_overprints(line: &[PlacedText]) -> Vec<&PlacedText> {
    let mut kept = Vec::<&PlacedText>::with_capacity(line.len());
    for glyph in line {
        let is_original = |it: &&PlacedText| {
            (it.origin - glyph.origin).hypot() < OVERPRINT_OFFSET_MAX * it.size
                && it.text == glyph.text
        };
        let steps_back = kept.last().is_some_and(|it| it.gap_to(glyph) < -it.width / 2.0);
        if !(steps_back && kept.iter().rev().take(OVERPRINT_SEARCH_GLYPHS).any(is_original)) {
            kept.push(glyph);
        }
    }
    kept
}

/// Returns the texts of the glyphs of a line, with one space wherever there is a gap or any space.
fn with_spaces<'t>(line: &[&'t PlacedText]) -> Vec<&'t str> {
    let has_spaces = line.windows(3).any(|it| it[1].text == " ");
    let gap_min = if has_spaces { SPACED_WORD_GAP_MIN } else { WORD_GAP_MIN };
    let (mut parts, mut previous) = (Vec::new(), None::<&PlacedText>);
    for glyph in line {
        let is_apart = previous.is_some_and(|it| {
            let gap = it.gap_to(glyph) / it.size.max(glyph.size);
            // An accent goes back by one letter. Further back is another cell.
            !(-1.5..gap_min).contains(&gap)
                // The mark of a footnote is not part of the word or number before it.
                || (glyph.is_digit() && (glyph.origin - it.origin).cross(it.direction) < -0.15 * it.size)
        });
        if (is_apart || glyph.text == " ") && parts.last() != Some(&" ") {
            parts.push(" ");
        }
        if !matches!(&*glyph.text, " " | "") {
            parts.push(&glyph.text);
        }
        if glyph.width > 0.0 || is_apart || previous.is_none() {
            previous = Some(glyph);
        }
    }
    parts
}

/// Returns a line with Arabic or Hebrew in the order in which it is read.
///
/// The reordering of Unicode's bidirectional algorithm (UAX 9) is its own inverse for all but rare lines, so it is applied to
/// the glyphs as they stand from left to right.
fn to_logical_order(line: &[&PlacedText]) -> String {
    let mut visual = line.to_vec();
    let position = |it: &PlacedText| it.origin.dot(line[0].direction) + it.width / 2.0;
    visual.sort_by(|a, b| position(a).total_cmp(&position(b)));
    let parts = with_spaces(&visual);
    let right_to_left = line.iter().filter(|it| it.is_right_to_left()).count();
    let letters = line.iter().filter(|it| it.text.contains(char::is_alphabetic)).count();
    let base = if 2 * right_to_left >= letters { Level::rtl() } else { Level::ltr() };
    // One character for each glyph, since the letters of a ligature are in logical order already.
    let outline: String = parts.iter().filter_map(|it| it.chars().next()).collect();
    let levels =
        ParagraphBidiInfo::new(&outline, Some(base)).reordered_levels_per_char(0..outline.len());
    ParagraphBidiInfo::reorder_visual(&levels).into_iter().map(|at| parts[at]).collect()
}
