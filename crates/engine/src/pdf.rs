//! PDF text extraction, run in a child process.

use std::fmt::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};

use pdf_extract::{
    Document, Object, OutputError, PlainTextOutput, decode_text_string, output_doc_page,
};

/// Extracts the text of each page and the values of form fields. Pages without readable text are marked as such. The
/// result is empty if the document has no text at all.
pub(crate) fn extract_text(pdf: &[u8]) -> Result<String, OutputError> {
    let mut document = Document::load_mem(pdf)?;
    if document.is_encrypted() {
        // Files that only restrict printing or copying have an empty password.
        document.decrypt("")?;
    }
    let (mut output, mut has_text) = (String::new(), false);
    for number in document.get_pages().into_keys() {
        let mut page = String::new();
        // The library panics on fonts that it does not know.
        let result = catch_unwind(AssertUnwindSafe(|| {
            output_doc_page(&document, &mut PlainTextOutput::new(&mut page), number)
        }));
        has_text |= !page.trim().is_empty();
        let note = match result {
            Ok(Ok(())) if page.trim().is_empty() => ": no text layer",
            Ok(Ok(())) => "",
            _ => ": not all of its text could be read",
        };
        writeln!(output, "[Page {number}{note}]\n{}", page.trim())?;
    }
    for field in document.objects.values().filter_map(|it| it.as_dict().ok()) {
        let get_text = |key: &[u8]| match field.get(key).ok()? {
            Object::Name(name) => Some(String::from_utf8_lossy(name).into_owned()),
            string => decode_text_string(string).ok(),
        };
        if let (Some(name), Some(value)) = (get_text(b"T"), get_text(b"V")) {
            writeln!(output, "[Form field {name}] {value}")?;
            has_text = true;
        }
    }
    Ok(if has_text { output } else { String::new() })
}
