//! Conversion of web pages to Markdown, which keeps the headings and tables that chunking needs.

use encoding_rs::Encoding;
use htmd::element_handler::Handlers;
use htmd::options::Options;
use htmd::{Element, HtmlToMarkdown};

use crate::{ExtractError, decode_with_warning};

/// Elements that a reader does not see as text.
const SKIPPED_TAGS: [&str; 8] =
    ["script", "style", "noscript", "template", "svg", "img", "iframe", "nav"];

/// Returns the Markdown of a page, and warnings about it.
pub(crate) fn to_markdown(file: &[u8]) -> Result<(String, Vec<String>), ExtractError> {
    let (html, warnings) = match declared_encoding(file) {
        // Pages are often saved as UTF-8 with their old declaration.
        Some(encoding) if str::from_utf8(file).is_err() => {
            (encoding.decode(file).0.into_owned(), Vec::new())
        }
        _ => decode_with_warning(file)?,
    };
    let converter = HtmlToMarkdown::builder()
        .options(Options { pad_table_cells: false, ..Options::default() })
        .skip_tags(SKIPPED_TAGS.into())
        // Addresses would take more tokens than the text.
        .add_handler(vec!["a"], |handlers: &dyn Handlers, link: &Element<'_>| {
            Some(handlers.walk_children(link.node, link.context))
        });
    let markdown = converter.build().convert(html.as_str()).map_err(|_| ExtractError::Damaged)?;
    Ok((markdown, warnings))
}

/// Returns the encoding that the first 1,024 bytes name, where the HTML standard requires it to be.
fn declared_encoding(file: &[u8]) -> Option<&'static Encoding> {
    let head = String::from_utf8_lossy(&file[..file.len().min(1024)]).to_ascii_lowercase();
    let label = head.split_once("charset=")?.1.trim_start_matches(['"', '\'']);
    let label = label.split(['"', '\'', ' ', ';', '>', '/']).next()?;
    Encoding::for_label_no_replacement(label.as_bytes()).map(Encoding::output_encoding)
}
