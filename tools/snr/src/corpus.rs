//! Extracts prose paragraphs from directories of text files.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bizra_gates::snr::words::hash_lowercase_word;

use crate::markup;

/// Maximum file size in bytes; larger files are not manuals.
const FILE_BYTES_MAX: u64 = 8 << 20;

/// Allowed number of whitespace-separated words per paragraph.
pub(crate) const PARAGRAPH_WORDS: std::ops::RangeInclusive<usize> = 25..=200;

/// Markup format of a file, determined from its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Format {
    Text,
    Markdown,
    Rst,
    Html,
}

/// Selection of the formats to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FormatFilter {
    /// Text, Markdown and reStructuredText.
    Texts,
    /// The text formats and HTML.
    All,
}

/// Returns the prose paragraphs of a directory or file, deduplicated and in file name order.
pub(crate) fn read_paragraphs(path: &Path, formats: FormatFilter) -> io::Result<Vec<String>> {
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for (path, format) in list_files(path, formats)? {
        let text = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        for paragraph in markup::paragraphs(&text, format) {
            let words = paragraph.split_whitespace().count();
            if PARAGRAPH_WORDS.contains(&words)
                && markup::is_prose(&paragraph)
                && seen.insert(hash_lowercase_word(&paragraph.to_ascii_lowercase()))
            {
                found.push(paragraph);
            }
        }
    }
    Ok(found)
}

/// Lists the files to read, sorted by name. Symlinks are not followed, and hidden files are skipped.
fn list_files(root: &Path, formats: FormatFilter) -> io::Result<Vec<(PathBuf, Format)>> {
    let mut pending = vec![root.to_path_buf()];
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        let meta = fs::symlink_metadata(&path)?;
        if meta.is_dir() {
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                if !entry.file_name().to_string_lossy().starts_with('.') {
                    pending.push(entry.path());
                }
            }
        } else if meta.is_file()
            && meta.len() <= FILE_BYTES_MAX
            && let Some(format) = format_of(&path)
            && (format != Format::Html || formats == FormatFilter::All)
        {
            found.push((path, format));
        }
    }
    found.sort();
    Ok(found)
}

fn format_of(path: &Path) -> Option<Format> {
    match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
        "txt" | "text" => Some(Format::Text),
        "md" | "markdown" => Some(Format::Markdown),
        "rst" => Some(Format::Rst),
        "html" | "htm" | "en" => Some(Format::Html),
        _ => None,
    }
}
