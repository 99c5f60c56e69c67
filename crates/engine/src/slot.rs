//! Prompt cache of one slot of the built-in engine.
//!
//! It holds only whole prefill batches. A prompt that reuses them is then computed in the same batches as from the
//! start, and so to the same bits, which `bizra envelope replay` relies on.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use crate::session::{ForwardPassError, InferenceSession};

/// Keys and values of the start of the last prompt in a slot.
#[derive(Debug, Default)]
pub struct SlotCache {
    batches: Vec<Batch>,
}

#[derive(Debug)]
struct Batch {
    tokens: Vec<u32>,
    /// Keys and values. Shape: `[2, layers, kv_heads, tokens, head_dim]`.
    values: Vec<f32>,
}

/// Returns the start of `prompt` that a slot keeps: whole batches, except the last two tokens. A single token would be
/// computed with the kernels for decoding.
pub fn cacheable_prefix(prompt: &[u32], batch_tokens: usize) -> &[u32] {
    let batch_tokens = batch_tokens.max(1);
    &prompt[..prompt.len().saturating_sub(2) / batch_tokens * batch_tokens]
}

impl SlotCache {
    /// Number of tokens in the cache.
    pub fn token_count(&self) -> usize {
        self.batches.iter().map(|it| it.tokens.len()).sum()
    }

    /// Brings the empty `session` to the end of the [`cacheable_prefix`] of `prompt`, and returns the number of tokens that
    /// were reused. `on_progress` receives the tokens in the session, first after the reuse and then after each batch.
    ///
    /// # Errors
    /// See [`ForwardPassError`]. The batches that were finished stay in the cache.
    pub(crate) fn prefill(
        &mut self,
        session: &mut InferenceSession<'_>,
        prompt: &[u32],
        batch_tokens: usize,
        on_progress: &mut dyn FnMut(usize),
        should_stop: &dyn Fn() -> bool,
    ) -> Result<usize, ForwardPassError> {
        let batches = cacheable_prefix(prompt, batch_tokens).chunks(batch_tokens.max(1));
        let pairs = self.batches.iter().zip(batches.clone());
        let shared = pairs.take_while(|(cached, tokens)| cached.tokens == *tokens).count();
        self.batches.truncate(shared);
        for batch in &self.batches {
            session.import(batch.tokens.len(), &batch.values)?;
        }
        let reused = session.cached_token_count();
        on_progress(reused);
        for tokens in batches.skip(shared) {
            session.forward(tokens, batch_tokens, should_stop)?;
            let values = session.export_last(tokens.len())?;
            self.batches.push(Batch { tokens: tokens.to_vec(), values });
            on_progress(session.cached_token_count());
        }
        Ok(reused)
    }

    /// Writes the cache to the file at `path`, as little-endian words in lists that begin with their lengths.
    pub(crate) fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        file.write_all(&(self.batches.len() as u64).to_le_bytes())?;
        for batch in &self.batches {
            write_words(&mut file, batch.tokens.iter().map(|it| it.to_le_bytes()))?;
            write_words(&mut file, batch.values.iter().map(|it| it.to_le_bytes()))?;
        }
        file.flush()
    }

    /// Reads a file that [`Self::save`] wrote for the same model.
    pub(crate) fn restore(path: &Path) -> io::Result<Self> {
        let mut file = BufReader::new(File::open(path)?);
        let mut batches = Vec::new();
        for _ in 0..read_length(&mut file)? {
            let tokens = read_words(&mut file, u32::from_le_bytes)?;
            batches.push(Batch { tokens, values: read_words(&mut file, f32::from_le_bytes)? });
        }
        Ok(Self { batches })
    }
}

fn write_words(
    file: &mut impl Write,
    mut words: impl ExactSizeIterator<Item = [u8; 4]>,
) -> io::Result<()> {
    file.write_all(&(words.len() as u64).to_le_bytes())?;
    words.try_for_each(|it| file.write_all(&it))
}

fn read_length(file: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

fn read_words<T>(file: &mut impl Read, decode: fn([u8; 4]) -> T) -> io::Result<Vec<T>> {
    let length = read_length(file)?.saturating_mul(4);
    let mut bytes = Vec::new();
    if file.take(length).read_to_end(&mut bytes)? as u64 != length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.as_chunks().0.iter().copied().map(decode).collect())
}
