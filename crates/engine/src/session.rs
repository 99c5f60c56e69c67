//! Inference session: runs the forward pass over tokens and returns logits.

use crate::network::{SequenceState, Transformer};

/// Error in a forward pass.
#[derive(Debug, thiserror::Error)]
pub enum ForwardPassError {
    /// The pass was cancelled.
    #[error("stopped")]
    Cancelled,
    /// The tokens exceed the capacity of the KV cache.
    #[error("{tokens} tokens exceed the KV cache capacity of {capacity}")]
    ContextFull {
        /// Number of tokens already in the KV cache plus the new ones.
        tokens: usize,
        /// Capacity of the KV cache, in tokens.
        capacity: usize,
    },
    /// The KV cache could not be allocated.
    #[error("failed to allocate {bytes} bytes for the KV cache of a conversation of this length")]
    OutOfMemory {
        /// Size of the failed allocation, in bytes.
        bytes: usize,
    },
    /// The input had no tokens.
    #[error("the forward pass received no input tokens")]
    Empty,
    /// A tensor operation in the candle library failed.
    #[error(transparent)]
    Candle(#[from] candle_core::Error),
}

/// Inference state of one request: the KV cache of the tokens processed so far.
///
/// The cache is allocated up front: `capacity * layers * 2 * kv_heads * head_dim * 4` bytes.
#[derive(Debug)]
pub struct InferenceSession<'m> {
    state: SequenceState<'m>,
    capacity: usize,
}

impl<'m> InferenceSession<'m> {
    /// Creates an empty session with a KV cache for `capacity` tokens.
    pub(super) fn new(
        transformer: &'m Transformer,
        capacity: usize,
    ) -> Result<Self, ForwardPassError> {
        Ok(Self { state: SequenceState::new(transformer, capacity)?, capacity })
    }

    /// Returns the number of tokens in the KV cache.
    #[must_use]
    pub fn cached_token_count(&self) -> usize {
        self.state.length
    }

    /// Drops all but the first `tokens` tokens from the KV cache.
    pub fn truncate(&mut self, tokens: usize) {
        self.state.length = self.state.length.min(tokens);
    }

    /// Runs the forward pass over `tokens` in batches of at most `batch_tokens_max`, and returns the logits of the last
    /// position, `[vocab_size]`. Polls `should_stop` before every layer. After an error the session must be discarded.
    ///
    /// # Errors
    /// See [`ForwardPassError`].
    pub fn forward(
        &mut self,
        tokens: &[u32],
        batch_tokens_max: usize,
        should_stop: &dyn Fn() -> bool,
    ) -> Result<Vec<f32>, ForwardPassError> {
        self.check_capacity(tokens)?;
        self.state.forward(tokens, batch_tokens_max, should_stop)
    }

    /// Runs the forward pass over `tokens`, calling `on_logits` with the `[vocab_size]` logits of every position.
    ///
    /// # Errors
    /// See [`ForwardPassError`].
    pub fn forward_all_logits(
        &mut self,
        tokens: &[u32],
        batch_tokens_max: usize,
        should_stop: &dyn Fn() -> bool,
        on_logits: &mut dyn FnMut(&[f32]),
    ) -> Result<(), ForwardPassError> {
        self.check_capacity(tokens)?;
        self.state.forward_all_logits(tokens, batch_tokens_max, should_stop, on_logits)
    }

    /// Returns the keys and values of the last `tokens` tokens, `[2, layers, kv_heads, tokens, head_dim]`.
    pub(crate) fn export_last(&self, tokens: usize) -> Result<Vec<f32>, ForwardPassError> {
        Ok(self.state.export_last(tokens)?)
    }

    /// Appends `tokens` tokens whose keys and values [`Self::export_last`] returned at the same position.
    pub(crate) fn import(&mut self, tokens: usize, values: &[f32]) -> Result<(), ForwardPassError> {
        Ok(self.state.import(tokens, values)?)
    }

    fn check_capacity(&self, tokens: &[u32]) -> Result<(), ForwardPassError> {
        let total_tokens = self.cached_token_count() + tokens.len();
        if total_tokens > self.capacity {
            return Err(ForwardPassError::ContextFull {
                tokens: total_tokens,
                capacity: self.capacity,
            });
        }
        if tokens.is_empty() { Err(ForwardPassError::Empty) } else { Ok(()) }
    }
}
