//! Text extraction from PDFs and UTF-8 files embedded in a request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_domain::rate::ClientIdentity;
use bizra_extract::{ExtractError, is_pdf};
use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_protocol::request::embedded_file_base64;
use serde_json::Value;
use tokio::time::Instant;

use crate::adapters::extract::{FileError, FileReader, PromptFileText};
use crate::http::generation::GenerationRequestContext;

/// Maximum number of distinct files read per request: half the capacity of the PDF cache.
const FILES_MAX: usize = 64;

/// Timeout for extracting all PDFs of one request.
pub(super) const EXTRACT_TIMEOUT: Duration = Duration::from_secs(60);

/// Text extracted from the PDFs attached to a request, keyed by the digest of each file's base64 data. Extraction runs
/// first, so that parsing the request needs no I/O.
#[derive(Debug, Default)]
pub(super) struct ExtractedPdfTexts(HashMap<Digest, PromptFileText>);

impl ExtractedPdfTexts {
    /// Extracts the text of the documents attached to a request body, in any supported API format, starting with the
    /// latest.
    pub(super) async fn extract_from_request(
        body: &Value,
        GenerationRequestContext { app, client, .. }: &GenerationRequestContext,
    ) -> Self {
        Self::extract_from_body(body, app.file_reader(), *client).await
    }

    /// Extracts the text of the PDFs attached to a request body. Unlike [`Self::extract_from_request`], needs no
    /// generation context, so it also works on a past request that is only being parsed again.
    pub(super) async fn extract_from_body(
        body: &Value,
        reader: &FileReader,
        client: ClientIdentity,
    ) -> Self {
        let deadline = Instant::now() + EXTRACT_TIMEOUT;
        let (mut texts, mut stack) = (HashMap::new(), vec![&body["messages"], &body["input"]]);
        while let Some(value) = stack.pop().filter(|_| texts.len() < FILES_MAX) {
            if let Some(values) = value.as_array() {
                stack.extend(values);
            } else if let Some(encoded) = embedded_file_base64(value) {
                let text = extract_text_from_base64_file(encoded, reader, client, deadline).await;
                texts.insert(domain_separated_digest(encoded.as_bytes()), text);
            } else {
                stack.extend(
                    ["content", "output", "source"].iter().filter_map(|key| value.get(key)),
                );
            }
        }
        Self(texts)
    }

    /// Returns the text of each file that could be read, under its digest. A scanned PDF is an image, and has none.
    pub(super) fn into_readable_texts(self) -> Vec<(Digest, Arc<str>)> {
        let readable = |(digest, text): (Digest, PromptFileText)| match text {
            Err(FileError::Content(ExtractError::NoTextLayer | ExtractError::Empty)) => {
                Some((digest, Arc::default()))
            }
            text => Some((digest, text.ok()?)),
        };
        self.0.into_iter().filter_map(readable).collect()
    }

    /// Returns the extracted text of the file in a content part.
    pub(super) fn text_for_content_part(&self, part: &Value) -> PromptFileText {
        let encoded = embedded_file_base64(part).ok_or(FileError::Request(
            "file URLs and ids are not supported; send the bytes in base64",
        ))?;
        let text = self.0.get(&domain_separated_digest(encoded.as_bytes()));
        text.cloned().unwrap_or(Err(FileError::Request("the request has too many files")))
    }
}

/// Returns the text of a PDF or a UTF-8 file that is given in base64.
async fn extract_text_from_base64_file(
    encoded: &str,
    reader: &FileReader,
    client: ClientIdentity,
    deadline: Instant,
) -> PromptFileText {
    let file = decode_base64_file(encoded)?;
    if is_pdf(&file) {
        return reader.pdf_prompt_text(&file, client, deadline).await;
    }
    let unsupported = "unsupported file type; only PDFs and UTF-8 text are supported";
    String::from_utf8(file).map(Into::into).map_err(|_| FileError::Request(unsupported))
}

/// Decodes a file that is given in base64.
pub(super) fn decode_base64_file(encoded: &str) -> Result<Vec<u8>, FileError> {
    STANDARD
        .decode(encoded.trim())
        .map_err(|_| FileError::Request("the file data is not valid base64"))
}
