//! Chooses Ollama's `num_ctx`. Without it Ollama uses its own default, often 4,096 tokens, regardless of the model's
//! training context. Each change reloads the model, so the value only grows, in powers of two, while the model stays
//! loaded.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bizra_domain::inference::answer::ServerError;

use crate::upstream::MODELS_MAX;

/// Ollama's smallest default context, in tokens.
const DEFAULT_TOKENS: usize = 4096;

/// Training context length assumed for a model that reports none, in tokens.
const TRAINED_TOKENS_ASSUMED: usize = 32 << 10;

/// Maximum tokens reserved for the answer when sizing Ollama's context window (`num_ctx`).
const ANSWER_TOKENS: usize = 2048;

/// Context sizes of an Ollama server's models, by model name.
#[derive(Debug, Default)]
pub(super) struct ModelContextSizes(Mutex<BTreeMap<String, ModelContextWindow>>);

#[derive(Clone, Copy, Debug, Default)]
struct ModelContextWindow {
    trained_tokens: Option<usize>,
    /// Context size with which the model is loaded, in tokens.
    loaded_tokens: Option<usize>,
    /// Whether the model was loaded with a context size (`num_ctx`) that this node requested. If so, every later
    /// request must send the same value.
    is_requested: bool,
}

/// Whether `error` is Ollama's rejection of a request that exceeds the loaded context. That error includes no token counts.
pub(super) fn is_context_overflow(error: &ServerError) -> bool {
    let (ServerError::Rejected { reason, .. } | ServerError::Failed(reason)) = error else {
        return false;
    };
    ["exceeds the context length", "exceeds maximum context length"]
        .iter()
        .any(|it| reason.contains(it))
}

impl ModelContextSizes {
    /// Returns the context size that a request needs, in tokens.
    pub(super) fn required_tokens(prompt_tokens: usize, max_tokens: usize) -> usize {
        prompt_tokens + max_tokens.min(ANSWER_TOKENS)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, ModelContextWindow>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, model: &str) -> ModelContextWindow {
        self.lock().get(model).copied().unwrap_or_default()
    }

    /// Records the training and loaded context sizes that the server reports for `model`.
    pub(super) fn record_reported_sizes(
        &self,
        model: &str,
        trained_tokens: Option<usize>,
        loaded_tokens: Option<usize>,
    ) {
        let mut windows = self.lock();
        if windows.len() > 2 * MODELS_MAX {
            windows.clear();
        }
        let window = windows.entry(model.to_owned()).or_default();
        *window = ModelContextWindow {
            trained_tokens: trained_tokens.or(window.trained_tokens),
            loaded_tokens,
            is_requested: window.is_requested && window.loaded_tokens == loaded_tokens,
        };
    }

    /// Whether the model's context size must be queried from Ollama again: `required_tokens` exceeds both Ollama's
    /// default and the last known size.
    pub(super) fn should_query_loaded_context_size(
        &self,
        model: &str,
        required_tokens: usize,
    ) -> bool {
        required_tokens > DEFAULT_TOKENS
            && self.get(model).loaded_tokens.is_none_or(|loaded| loaded < required_tokens)
    }

    /// Returns the `num_ctx` for a request that needs `needed_tokens` tokens; `None` uses the server's default.
    pub(super) fn choose_num_ctx(&self, model: &str, needed_tokens: usize) -> Option<usize> {
        let mut windows = self.lock();
        let window = windows.entry(model.to_owned()).or_default();
        if needed_tokens > DEFAULT_TOKENS {
            let trained = window.trained_tokens.unwrap_or(TRAINED_TOKENS_ASSUMED);
            let sufficient_size = window.loaded_tokens.filter(|loaded| *loaded >= needed_tokens);
            window.loaded_tokens = Some(sufficient_size.unwrap_or_else(|| {
                needed_tokens.checked_next_power_of_two().unwrap_or(trained).min(trained)
            }));
            window.is_requested = true;
        }
        window.loaded_tokens.filter(|_| window.is_requested)
    }

    /// Returns a larger context size (`num_ctx`) to retry with, after the prompt did not fit in `tried_num_ctx` tokens.
    ///
    /// # Errors
    /// [`ServerError::TooLong`], with an estimated token count, if `tried_num_ctx` was already the training context length.
    pub(super) fn larger_context_for_retry(
        &self,
        model: &str,
        tried_num_ctx: Option<usize>,
        prompt_tokens: usize,
    ) -> Result<usize, ServerError> {
        let context = self.get(model).trained_tokens.unwrap_or(TRAINED_TOKENS_ASSUMED);
        match tried_num_ctx {
            Some(tried) if tried >= context => {
                Err(ServerError::TooLong { tokens: prompt_tokens.max(context + 1), context })
            }
            _ => Ok(tried_num_ctx.unwrap_or(0).max(DEFAULT_TOKENS) + 1),
        }
    }
}
