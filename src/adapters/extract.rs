//! Extracts the text of files in a child process with limits on memory and time.

use std::collections::{HashMap, VecDeque};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bizra_domain::rate::ClientIdentity;
use bizra_engine::program::extract_text_command;
use bizra_extract::{ExtractError, ExtractedText, Format, TEXT_BYTES_MAX};
use bizra_proof::digest::{Digest, domain_separated_digest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

/// Maximum bytes of text that a PDF adds to a prompt: about 250,000 tokens.
const PROMPT_TEXT_BYTES_MAX: usize = 1 << 20;

/// Maximum output of the child process, in bytes. JSON needs up to six for a byte of text.
const OUTPUT_BYTES_MAX: u64 = 7 * TEXT_BYTES_MAX as u64;

/// Maximum cached PDF extraction results. A coding agent resends each PDF with every request, and the backend's prompt
/// cache hits only if the extracted text stays the same.
const CACHE_ENTRIES_MAX: usize = 128;

/// Maximum concurrent extraction processes. Each client gets at most one.
const PROCESSES_MAX: usize = 2;

/// Text of a file in a prompt, or the reason why it has none.
pub type PromptFileText = Result<Arc<str>, FileError>;

/// Reason why a file was not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file has no readable text.
    #[error(transparent)]
    Content(#[from] ExtractError),
    /// The request does not give the file properly.
    #[error("{0}")]
    Request(&'static str),
    /// The next attempt may succeed.
    #[error("{0}")]
    Unavailable(&'static str),
}

/// Extracts text from files, and caches that of the latest PDFs in prompts.
#[derive(Debug)]
pub struct FileReader {
    permits: Semaphore,
    /// Per-client semaphores that limit each client to one extraction at a time.
    client_permits: Mutex<HashMap<ClientIdentity, Weak<Semaphore>>>,
    /// Extraction results by PDF digest, least recently used first.
    cache: Mutex<VecDeque<(Digest, PromptFileText)>>,
}

impl Default for FileReader {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(PROCESSES_MAX),
            client_permits: Mutex::default(),
            cache: Mutex::default(),
        }
    }
}

impl FileReader {
    /// Extracts the text of `file`. Dropping the future kills the child process.
    ///
    /// # Errors
    /// When the file has no readable text, or its extraction exceeds a limit.
    pub async fn extract_text(
        &self,
        format: Format,
        file: &[u8],
        client: ClientIdentity,
        deadline: Instant,
    ) -> Result<ExtractedText, FileError> {
        let extract = async {
            let semaphore = self.client_semaphore(client.without_key());
            let _permits = (semaphore.acquire().await, self.permits.acquire().await);
            let result = extract_in_child_process(format, file).await;
            Ok(result.map_err(|_| FileError::Unavailable("the file reader did not start"))??)
        };
        let timed_out = Err(FileError::Unavailable("reading the file timed out"));
        timeout_at(deadline, extract).await.unwrap_or(timed_out)
    }

    /// Returns the text of a PDF for a prompt, truncated at 1 MiB with a note.
    ///
    /// # Errors
    /// As [`Self::extract_text`].
    pub async fn pdf_prompt_text(
        &self,
        pdf: &[u8],
        client: ClientIdentity,
        deadline: Instant,
    ) -> PromptFileText {
        let key = domain_separated_digest(pdf);
        if let Some(text) = self.cached_extraction(key) {
            return text;
        }
        let text = self.extract_text(Format::Pdf, pdf, client, deadline).await.map(|it| {
            let text = it.text.trim();
            match &text[..text.floor_char_boundary(PROMPT_TEXT_BYTES_MAX)] {
                start if start.len() == text.len() => text.into(),
                start => format!("{start}\n[The rest of this PDF was left out.]").into(),
            }
        });
        if !matches!(text, Err(FileError::Unavailable(_))) {
            let mut cache = self.cache();
            if cache.len() >= CACHE_ENTRIES_MAX {
                cache.pop_front();
            }
            cache.push_back((key, text.clone()));
        }
        text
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

    fn cached_extraction(&self, pdf_digest: Digest) -> Option<PromptFileText> {
        let mut cache = self.cache();
        let entry =
            cache.iter().position(|it| it.0 == pdf_digest).and_then(|index| cache.remove(index))?;
        cache.push_back(entry.clone());
        Some(entry.1)
    }

    fn cache(&self) -> MutexGuard<'_, VecDeque<(Digest, PromptFileText)>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn extract_in_child_process(
    format: Format,
    file: &[u8],
) -> std::io::Result<Result<ExtractedText, ExtractError>> {
    let mut command = Command::from(extract_text_command(format).map_err(std::io::Error::other)?);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let (mut child, mut output) = (command.spawn()?, Vec::new());
    if let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) {
        // The child reads all input before it writes. After an early exit its output does not parse.
        let _ = stdin.write_all(file).await;
        drop(stdin);
        stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    }
    // Reaps the process.
    child.kill().await?;
    Ok(serde_json::from_slice(&output).unwrap_or(Err(ExtractError::Damaged)))
}
