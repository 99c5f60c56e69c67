//! Extracts the text of PDFs in a child process with limits on memory and time.

use std::collections::{HashMap, VecDeque};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bizra_domain::rate::ClientIdentity;
use bizra_engine::program::pdf_text_command;
use bizra_proof::digest::{Digest, domain_separated_digest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Maximum bytes of text extracted from one PDF: about 250,000 tokens.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Note appended to extracted PDF text that was truncated at the size limit.
pub const TRUNCATION_NOTE: &str = "[The rest of this PDF was left out.]";

/// Maximum cached PDF extraction results. A coding agent resends each PDF with every request, and the backend's prompt
/// cache hits only if the extracted text stays the same.
const CACHE_ENTRIES_MAX: usize = 128;

/// Maximum concurrent PDF text extraction processes. Each client gets at most one.
const PROCESSES_MAX: usize = 2;

/// Extracted text of a PDF, or the reason why extraction failed.
pub type PdfExtractionResult = Result<Arc<str>, &'static str>;

/// Error for a PDF that holds only images.
pub const NO_TEXT_LAYER: &str = "the PDF has no text layer; send its pages as images";

/// Extracts text from PDFs, and caches the latest results by content.
#[derive(Debug)]
pub struct PdfReader {
    permits: Semaphore,
    /// Per-client semaphores that limit each client to one PDF extraction at a time.
    client_permits: Mutex<HashMap<ClientIdentity, Weak<Semaphore>>>,
    /// Extraction results by PDF digest, least recently used first.
    cache: Mutex<VecDeque<(Digest, PdfExtractionResult)>>,
}

impl Default for PdfReader {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(PROCESSES_MAX),
            client_permits: Mutex::default(),
            cache: Mutex::default(),
        }
    }
}

impl PdfReader {
    /// Extracts the text layer of `pdf`, truncated at 1 MiB with a note. Dropping the future kills the extraction subprocess.
    ///
    /// # Errors
    /// When the file is damaged, encrypted or only images, or its extraction exceeds a limit.
    pub async fn extract_text(
        &self,
        pdf: &[u8],
        client: ClientIdentity,
        deadline: Instant,
    ) -> PdfExtractionResult {
        let key = domain_separated_digest(pdf);
        if let Some(text) = self.cached_extraction(key) {
            return text;
        }
        let extract = async {
            let semaphore = self.client_semaphore(client.without_key());
            let _permits = (semaphore.acquire().await, self.permits.acquire().await);
            // Another request may have extracted the same file in the meantime.
            if let Some(text) = self.cached_extraction(key) {
                return text;
            }
            // An I/O error is not cached, since the next attempt may succeed.
            let text =
                extract_in_child_process(pdf).await.map_err(|_| "the PDF reader did not start")?;
            let mut cache = self.cache();
            if cache.len() >= CACHE_ENTRIES_MAX {
                cache.pop_front();
            }
            cache.push_back((key, text.clone()));
            text
        };
        timeout_at(deadline, extract).await.unwrap_or(Err("PDF text extraction timed out"))
    }

    fn client_semaphore(&self, client: ClientIdentity) -> Arc<Semaphore> {
        let mut semaphores = self.client_permits.lock().unwrap_or_else(PoisonError::into_inner);
        semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = semaphores
            .get(&client)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        semaphores.insert(client, Arc::downgrade(&semaphore));
        semaphore
    }

    fn cached_extraction(&self, pdf_digest: Digest) -> Option<PdfExtractionResult> {
        let mut cache = self.cache();
        let entry =
            cache.iter().position(|it| it.0 == pdf_digest).and_then(|index| cache.remove(index))?;
        cache.push_back(entry.clone());
        Some(entry.1)
    }

    fn cache(&self) -> MutexGuard<'_, VecDeque<(Digest, PdfExtractionResult)>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn extract_in_child_process(pdf: &[u8]) -> std::io::Result<PdfExtractionResult> {
    let mut command = Command::from(pdf_text_command().map_err(std::io::Error::other)?);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let (mut child, mut bytes) = (command.spawn()?, Vec::new());
    if let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) {
        // The child reads all input before it writes. An early exit shows in its exit status.
        let _ = stdin.write_all(pdf).await;
        drop(stdin);
        stdout.take(TEXT_BYTES_MAX as u64).read_to_end(&mut bytes).await?;
    }
    let text = String::from_utf8_lossy(&bytes);
    Ok(match text.trim() {
        text if bytes.len() == TEXT_BYTES_MAX => Ok(format!("{text}\n{TRUNCATION_NOTE}").into()),
        _ if !child.wait().await?.success() => Err("the PDF is damaged, encrypted or too complex"),
        "" => Err(NO_TEXT_LAYER),
        text => Ok(text.into()),
    })
}
