//! Splits a newline-delimited JSON stream into objects, independent of chunk boundaries.

use serde::de::DeserializeOwned;

use crate::ollama::frames::OllamaStreamError;

/// Maximum line length, in bytes. A line holds one token's text, or the final statistics.
const LINE_BYTES_MAX: usize = 256 * 1024;

/// Incremental parser for newline-delimited JSON.
#[derive(Debug, Default)]
pub(super) struct NdjsonParser {
    /// Bytes received from the stream, including any incomplete line.
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that have been consumed.
    consumed: usize,
}

impl NdjsonParser {
    /// Buffers a chunk. Fails if a line exceeds the size limit.
    pub(super) fn push(&mut self, chunk: &[u8]) -> Result<(), OllamaStreamError> {
        self.buffer.drain(..self.consumed);
        self.consumed = 0;
        self.buffer.extend_from_slice(chunk);
        let is_too_long =
            self.buffer.len() > LINE_BYTES_MAX && !self.buffer[..LINE_BYTES_MAX].contains(&b'\n');
        if is_too_long {
            return Err(OllamaStreamError::TooLong { what: "line", bytes_max: LINE_BYTES_MAX });
        }
        Ok(())
    }

    /// Signals the end of input. Returns whether a last line remains, which needs no trailing newline.
    pub(super) fn finish(&mut self) -> Result<bool, OllamaStreamError> {
        if self.buffer[self.consumed..].iter().all(u8::is_ascii_whitespace) {
            return Ok(false);
        }
        self.push(b"\n").map(|()| true)
    }

    /// Deserializes the next non-blank line, or returns `None` if no complete line is buffered.
    pub(super) fn parse_next_line<T: DeserializeOwned>(
        &mut self,
    ) -> Result<Option<T>, OllamaStreamError> {
        loop {
            let rest = &self.buffer[self.consumed..];
            let Some(end) = rest.iter().position(|byte| *byte == b'\n') else { return Ok(None) };
            let line = rest[..end].trim_ascii();
            self.consumed += end + 1;
            if !line.is_empty() {
                let line = serde_json::from_slice(line);
                return line
                    .map(Some)
                    .map_err(|error| OllamaStreamError::Invalid(error.to_string()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlong_line_is_rejected() {
        let mut parser = NdjsonParser::default();
        let mut chunks = std::iter::repeat_n(vec![b'x'; 64 * 1024], 5);
        assert!(chunks.any(|chunk| parser.push(&chunk).is_err()));
    }
}
