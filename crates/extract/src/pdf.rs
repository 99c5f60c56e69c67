//! Text of PDFs. hayro interprets the pages and their fonts; [`layout`] joins the glyphs into words and lines.

mod layout;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hayro_interpret::font::{Glyph, GlyphRun};
use hayro_interpret::hayro_cmap::{BfString, WritingMode};
use hayro_interpret::hayro_syntax::object::{self, Array, Dict, Name, Object};
use hayro_interpret::hayro_syntax::page::Page;
use hayro_interpret::hayro_syntax::{LoadPdfError, Pdf};
use hayro_interpret::kurbo::{Affine, BezPath, Rect, Vec2};
use hayro_interpret::{
    BlendMode, ClipPath, Context, Device, DrawMode, DrawProps, Image, ImageDrawProps,
    InterpreterCache, InterpreterSettings, InterpreterWarning, RenderContent, SoftMask,
    interpret_page,
};
use layout::PlacedText;

use crate::{ExtractError, TEXT_BYTES_MAX};

/// Units of glyph space per em.
const UNITS_PER_EM: f64 = 1000.0;

/// Number of glyphs below which a page that is mostly an image counts as a scan with a stamp or a page number.
const SCAN_GLYPHS_MAX: usize = 100;

/// Number of path segments from which a page without glyphs is taken to have its text as outlines, and not to be blank.
const OUTLINE_SEGMENTS_MIN: usize = 500;

/// Number of pages that a warning lists.
const LISTED_PAGES_MAX: usize = 10;

/// Reason why some text of a page may be missing or wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PageProblem {
    Unreadable,
    Scan,
    Recognized,
}

impl PageProblem {
    fn as_str(self) -> &'static str {
        match self {
            Self::Unreadable => "not all of its text could be read",
            Self::Scan => "no text layer",
            Self::Recognized => "text from OCR",
        }
    }

    fn warning(self, pages: &[usize]) -> String {
        let listed = Vec::from_iter(pages.iter().take(LISTED_PAGES_MAX).map(usize::to_string));
        let noun = if pages.len() == 1 { "page" } else { "pages" };
        let mut place = format!("{noun} {}", listed.join(", "));
        if pages.len() > listed.len() {
            place += &format!(" and {} more", pages.len() - listed.len());
        }
        match self {
            Self::Unreadable => format!("Some text on {place} could not be read."),
            Self::Scan => {
                format!("Any text in the images on {place} was not read; that needs OCR.")
            }
            Self::Recognized => format!("The text on {place} comes from OCR, and may have errors."),
        }
    }
}

/// Returns the text of each page with the values of its form fields, and warnings about the pages that lack some.
pub(crate) fn extract_text(file: &[u8]) -> Result<(String, Vec<String>), ExtractError> {
    let start = file.windows(4).position(|it| it == b"%PDF").unwrap_or(0);
    let pdf = Pdf::new(file[start..].to_vec()).map_err(|error| match error {
        LoadPdfError::Decryption(_) => ExtractError::Encrypted,
        LoadPdfError::Invalid => ExtractError::Damaged,
    })?;
    let cache = InterpreterCache::new();
    let mut problems = BTreeMap::<_, Vec<_>>::new();
    let (mut output, mut has_text) = (String::new(), false);
    for (number, page) in (1..).zip(pdf.pages().iter()) {
        // One page that the library panics on must not cost the others.
        let (text, problem) = catch_unwind(AssertUnwindSafe(|| read_page(page, &cache)))
            .unwrap_or((String::new(), Some(PageProblem::Unreadable)));
        let note = problem.map(|it| format!(": {}", it.as_str())).unwrap_or_default();
        // A line of the text must not pass for the start of a page.
        let text = format!("\n{}", text.trim()).replace("\n[Page ", "\n [Page ");
        let _ = writeln!(output, "[Page {number}{note}]{text}");
        has_text |= text.contains(char::is_alphanumeric);
        if let Some(problem) = problem {
            problems.entry(problem).or_default().push(number);
        }
        if output.len() > TEXT_BYTES_MAX {
            break;
        }
    }
    match problems.keys().next() {
        _ if has_text => Ok((output, problems.iter().map(|it| it.0.warning(it.1)).collect())),
        Some(PageProblem::Unreadable) => Err(ExtractError::Unreadable),
        Some(_) => Err(ExtractError::NoTextLayer),
        None => Err(ExtractError::Empty),
    }
}

fn read_page<'a>(page: &Page<'a>, cache: &InterpreterCache<'a>) -> (String, Option<PageProblem>) {
    let has_bad_font = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_bad_font);
    let settings = InterpreterSettings {
        warning_sink: Arc::new(move |warning| {
            flag.fetch_or(
                matches!(warning, InterpreterWarning::UnsupportedFont),
                Ordering::Relaxed,
            );
        }),
        render_content: RenderContent::PAGE,
        ..InterpreterSettings::default()
    };
    let size = page.media_box();
    let bounds = Rect::new(size.x0, size.y0, size.x1, size.y1);
    let mut device = TextDevice::default();
    let mut context = Context::new(Affine::IDENTITY, bounds, cache, page.xref(), settings);
    interpret_page(page, &mut context, &mut device);

    let glyphs = device.texts.len();
    let unmapped = device.texts.iter().filter(|it| it.text.is_empty()).count();
    let is_scan = match glyphs {
        0 => device.image_area > 0.0 || device.path_segments >= OUTLINE_SEGMENTS_MIN,
        _ => glyphs < SCAN_GLYPHS_MAX && 2.0 * device.image_area > bounds.area(),
    };
    // Bullets and symbols often have no character either, so a few are normal.
    let problem = if has_bad_font.load(Ordering::Relaxed) || 50 * unmapped > glyphs {
        Some(PageProblem::Unreadable)
    } else if 2 * device.invisible_glyphs > glyphs {
        Some(PageProblem::Recognized)
    } else {
        is_scan.then_some(PageProblem::Scan)
    };
    let mut text = layout::join(&device.texts);
    let annotations = page.raw().get::<Array<'_>>(b"Annots").unwrap_or_default();
    let mut lines = Vec::from_iter(annotations.filter_iter().filter_map(|it| annotation_text(&it)));
    // Each button of a radio group repeats the value.
    lines.dedup();
    text.extend(lines.iter().map(|it| format!("\n{}", it.replace('\r', "\n"))));
    (text, problem)
}

/// Returns a line for a filled form field, or for text that was typed onto the page.
fn annotation_text(annotation: &Dict<'_>) -> Option<String> {
    if annotation.get::<Name<'_>>(b"Subtype").is_some_and(|it| it.as_str() == "FreeText") {
        return annotation.get(b"Contents").map(|it| decode_string(&it));
    }
    let parent = annotation.get::<Dict<'_>>(b"Parent").unwrap_or_default();
    let inherited = |key: &[u8]| match annotation.get(key).or_else(|| parent.get(key))? {
        Object::Name(name) => Some(name.as_str().to_owned()),
        Object::String(string) => Some(decode_string(&string)),
        _ => None,
    };
    let value = inherited(b"V").filter(|it| !it.trim().is_empty())?;
    Some(format!("[Form field {}] {value}", inherited(b"T")?))
}

/// Decodes a text string (ISO 32000-2, 7.9.2.2). Without a byte order mark it is PDFDocEncoding, which is Latin-1 outside
/// 0x80 to 0xA0.
fn decode_string(string: &object::String<'_>) -> String {
    const FROM_0X80: &str = "\u{2022}\u{2020}\u{2021}\u{2026}\u{2014}\u{2013}\u{192}\u{2044}\u{2039}\u{203a}\u{2212}\u{2030}\
        \u{201e}\u{201c}\u{201d}\u{2018}\u{2019}\u{201a}\u{2122}\u{fb01}\u{fb02}\u{141}\u{152}\u{160}\u{178}\u{17d}\u{131}\
        \u{142}\u{153}\u{161}\u{17e}\u{fffd}\u{20ac}";
    let bytes = string.as_bytes();
    if let Some((encoding, _)) = encoding_rs::Encoding::for_bom(bytes) {
        return encoding.decode(bytes).0.into_owned();
    }
    let special = |byte: u8| FROM_0X80.chars().nth(byte.checked_sub(0x80)?.into());
    bytes.iter().map(|it| special(*it).unwrap_or(char::from(*it))).collect()
}

/// Whether a run seems to be in a font that the file does not embed. hayro stretches each glyph of the substitute to the
/// intended width, so its transform no longer gives the scale of that width.
fn is_in_substitute_font(run: &GlyphRun<'_, '_>) -> bool {
    let scales = run.glyphs().iter().map(|it| it.transform().determinant());
    match run.glyphs() {
        [only] => matches!(&**only, Glyph::Outline(it) if it.font_data().is_none()),
        _ => scales.clone().zip(scales.skip(1)).any(|(a, b)| (a / b - 1.0).abs() > 0.02),
    }
}

/// Collects the glyphs of a page in the order in which they are drawn.
#[derive(Default)]
struct TextDevice {
    texts: Vec<PlacedText>,
    /// The open marked-content sequences: the replacement text of each, if any, and the index of its first glyph.
    spans: Vec<(Option<String>, usize)>,
    /// In square points.
    image_area: f64,
    path_segments: usize,
    invisible_glyphs: usize,
}

impl<'a> Device<'a> for TextDevice {
    fn draw_glyph_run(&mut self, run: &GlyphRun<'_, 'a>, props: DrawProps<'a>, mode: &DrawMode) {
        let start = self.texts.len();
        // OCR lays invisible text over the scan, and scales it on purpose.
        let is_invisible = matches!(mode, DrawMode::Invisible);
        self.invisible_glyphs += usize::from(is_invisible) * run.glyphs().len();
        let is_substitute = !is_invisible && is_in_substitute_font(run);
        for glyph in run.glyphs() {
            let [a, b, c, d, x, y] = (props.transform * glyph.transform()).as_coeffs();
            let (mut right, up) = (Vec2::new(a, b), Vec2::new(c, d));
            if is_substitute {
                right = right.normalize() * up.hypot();
            }
            let width = match &**glyph {
                Glyph::Outline(it) => it.advance_width(),
                Glyph::Type3(it) => it.advance_width(),
            };
            let (forward, width) = match run.writing_mode() {
                WritingMode::Horizontal => (right, width.unwrap_or_default().into()),
                WritingMode::Vertical => (-up, UNITS_PER_EM),
            };
            let text = match glyph.as_unicode() {
                Some(BfString::Char(it)) => it.into(),
                Some(BfString::String(it)) => it,
                None => String::new(),
            };
            self.texts.push(PlacedText {
                text: layout::normalize(text),
                origin: Vec2::new(x, y),
                direction: forward.normalize(),
                width: width * forward.hypot(),
                size: UNITS_PER_EM * up.hypot(),
            });
        }
        layout::absorb_letter_spacing(&mut self.texts[start..]);
    }

    fn begin_marked_content(&mut self, _: &[u8], properties: Option<&Dict<'_>>) {
        let text = properties.and_then(|it| it.get(b"ActualText")).map(|it| decode_string(&it));
        self.spans.push((text, self.texts.len()));
    }

    fn end_marked_content(&mut self) {
        if let Some((Some(text), start)) = self.spans.pop() {
            layout::replace_text(&mut self.texts, start, text);
        }
    }

    fn draw_image(&mut self, image: Image<'a, '_>, props: ImageDrawProps<'a>) {
        let pixels = f64::from(image.width()) * f64::from(image.height());
        self.image_area += pixels * props.transform.determinant().abs();
    }

    fn draw_path(&mut self, path: &BezPath, _: DrawProps<'a>, _: &DrawMode) {
        self.path_segments += path.elements().len();
    }

    fn draw_rect(&mut self, _: &Rect, _: DrawProps<'a>, _: &DrawMode) {}
    fn push_clip_path(&mut self, _: &ClipPath) {}
    fn push_clip_rect(&mut self, _: &Rect) {}
    fn pop_clip(&mut self) {}
    fn push_transparency_group(
        &mut self,
        _: f32,
        _: Option<SoftMask<'a>>,
        _: BlendMode,
        _: bool,
        _: bool,
    ) {
    }
    fn pop_transparency_group(&mut self) {}
}
