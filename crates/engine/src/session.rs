//! The seam between a model and what computes with it, which gives the logits after a run of tokens.

use crate::network::{CandleRun, Network};

/// Why a pass gave no logits.
#[derive(Debug, thiserror::Error)]
pub enum PassError {
    /// It was told to stop.
    #[error("stopped")]
    Stopped,
    /// More tokens than the session has room for.
    #[error("{tokens} tokens do not fit a session of {capacity}")]
    Full {
        /// Tokens in the session and to be added.
        tokens: usize,
        /// Its room.
        capacity: usize,
    },
    /// There is not enough memory for the keys and values.
    #[error("a conversation of this length needs {bytes} bytes of memory, which cannot be had")]
    Memory {
        /// How much.
        bytes: usize,
    },
    /// There was no token to pass.
    #[error("no tokens")]
    Empty,
    /// candle failed.
    #[error(transparent)]
    Candle(#[from] candle_core::Error),
}

/// What one request remembers: the keys and values of the tokens passed so far.
///
/// Its memory is taken at once: `capacity` times blocks times twice the width of the key-value heads
/// times four bytes.
#[derive(Debug)]
pub struct EdgeSession<'m> {
    run: CandleRun<'m>,
    capacity: usize,
}

impl<'m> EdgeSession<'m> {
    /// An empty one with room for `capacity` tokens.
    pub(super) fn new(network: &'m Network, capacity: usize) -> Result<Self, PassError> {
        Ok(Self { run: CandleRun::new(network, capacity)?, capacity })
    }

    /// The number of tokens passed so far.
    #[must_use]
    pub fn length(&self) -> usize {
        self.run.length
    }

    /// Passes `tokens`, at most `chunk` at a time, and returns the logits after the last.
    /// Asks `should_stop` before every layer; after an error the session is of no more use.
    ///
    /// # Errors
    /// See [`PassError`].
    pub fn pass(
        &mut self,
        tokens: &[u32],
        chunk: usize,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Vec<f32>, PassError> {
        self.has_room(tokens)?;
        self.run.pass(tokens, chunk, should_stop)
    }

    /// The same, and hands on the logits after each of `tokens`.
    ///
    /// # Errors
    /// See [`PassError`].
    pub fn pass_each(
        &mut self,
        tokens: &[u32],
        chunk: usize,
        should_stop: &dyn Fn() -> bool,
        on_logits: &mut dyn FnMut(&[f32]),
    ) -> Result<(), PassError> {
        self.has_room(tokens)?;
        self.run.pass_each(tokens, chunk, should_stop, on_logits)
    }

    fn has_room(&self, tokens: &[u32]) -> Result<(), PassError> {
        let whole = self.length() + tokens.len();
        if whole > self.capacity {
            return Err(PassError::Full { tokens: whole, capacity: self.capacity });
        }
        if tokens.is_empty() { Err(PassError::Empty) } else { Ok(()) }
    }
}
