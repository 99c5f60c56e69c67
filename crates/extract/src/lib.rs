//! Text extraction from the files that people upload: PDF, DOCX, HTML, and text in any common encoding.
//!
//! The parsers may panic, loop or exhaust memory on a hostile file, so the node calls them only in a child process.

mod encoding;
mod html;
mod pdf;

use serde::{Deserialize, Serialize};
use undoc::render::{RenderOptions, to_markdown};

/// Maximum size of an extracted text, in bytes: about 1,500 pages.
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// The text of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtractedText {
    /// Markdown for DOCX and HTML. In a PDF, a line `[Page N]` starts each page, or `[Page N: PROBLEM]`.
    pub text: String,
    /// Whether the text was cut off at [`TEXT_BYTES_MAX`].
    pub is_truncated: bool,
    /// Sentences that say which parts may be missing or wrong.
    pub warnings: Vec<String>,
}

/// Reason why a file has no text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ExtractError {
    /// The format is not known.
    #[error("unsupported file type; PDF, DOCX, HTML and text files can be read")]
    Unsupported,
    /// The file cannot be parsed, or not within the limits.
    #[error("the file is damaged or too complex")]
    Damaged,
    /// The PDF needs a password.
    #[error("the PDF needs a password; save a copy without one")]
    Encrypted,
    /// The PDF has only images.
    #[error("the PDF has no text layer; run OCR on it, or send its pages as images")]
    NoTextLayer,
    /// The fonts of the PDF do not say which characters they draw, or no page can be parsed.
    #[error("the text of the PDF cannot be read; run OCR on it, or send its pages as images")]
    Unreadable,
    /// The file is blank.
    #[error("the file has no text")]
    Empty,
}

/// Whether `file` starts like a PDF.
pub fn is_pdf(file: &[u8]) -> bool {
    file.trim_ascii_start().starts_with(b"%PDF")
}

/// Format of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Format {
    /// Portable Document Format.
    Pdf,
    /// Word's Office Open XML.
    Docx,
    /// A web page.
    Html,
    /// Anything else, which is read if it is text.
    Text,
}

impl Format {
    /// Detects the format of the file `name`. HTML is told by the name, since a template or a Markdown file may start with a
    /// tag too.
    pub fn detect(name: &str, file: &[u8]) -> Self {
        let extension = name.rsplit_once('.').map(|it| it.1.to_ascii_lowercase());
        // Readers accept up to 1 KiB before the header, and some web servers put their own there.
        let has_late_header = || file.windows(5).take(1024).any(|it| it == b"%PDF-");
        match extension.as_deref() {
            _ if is_pdf(file) => Self::Pdf,
            _ if file.starts_with(b"PK\x03\x04") => Self::Docx,
            Some("pdf") if has_late_header() => Self::Pdf,
            Some("html" | "htm" | "xhtml") => Self::Html,
            _ => Self::Text,
        }
    }
}

/// Extracts the text of a file in `format`.
///
/// ```
/// use bizra_extract::{Format, extract_text};
///
/// let page = b"<h1>Boiler</h1><script>track()</script><p>It is serviced in May.";
/// assert_eq!(extract_text(Format::Html, page).unwrap().text, "# Boiler\n\nIt is serviced in May.");
/// ```
///
/// # Errors
/// If no text can be read.
pub fn extract_text(format: Format, file: &[u8]) -> Result<ExtractedText, ExtractError> {
    let (mut text, warnings) = match format {
        Format::Pdf => pdf::extract_text(file)?,
        Format::Docx => (docx_to_markdown(file)?, Vec::new()),
        Format::Html => html::to_markdown(file)?,
        Format::Text => decode_with_warning(file)?,
    };
    if text.trim().is_empty() {
        return Err(ExtractError::Empty);
    }
    let is_truncated = text.len() > TEXT_BYTES_MAX;
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    Ok(ExtractedText { text, is_truncated, warnings })
}

fn decode_with_warning(file: &[u8]) -> Result<(String, Vec<String>), ExtractError> {
    let (text, guess) = encoding::decode_text(file).ok_or(ExtractError::Unsupported)?;
    let warning = guess.map(|name| format!("It was read as {name}, which is a guess."));
    Ok((text, Vec::from_iter(warning)))
}

fn docx_to_markdown(file: &[u8]) -> Result<String, ExtractError> {
    let document = undoc::parse_bytes(file).map_err(|error| match error {
        undoc::Error::UnknownFormat | undoc::Error::UnsupportedFormat(_) => {
            ExtractError::Unsupported
        }
        _ => ExtractError::Damaged,
    })?;
    let mut options =
        RenderOptions::default().with_images(false).with_include_headers_footers(true);
    // Backslashes would split the words and numbers that people search for.
    options.escape_special_chars = false;
    // Without this, the words around a line break are joined.
    options.preserve_line_breaks = true;
    to_markdown(&document, &options).map_err(|_| ExtractError::Damaged)
}
