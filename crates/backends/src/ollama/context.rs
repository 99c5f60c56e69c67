//! Chooses `num_ctx`. Without it Ollama runs its own default, often 4,096 tokens, whatever the model was trained for.
//! Every change of it reloads the model, so it only grows, in powers of two, for as long as the model stays loaded.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bizra_domain::inference::answer::ServerError;

use crate::upstream::MODELS_MAX;

/// Ollama's smallest default context, in tokens.
const DEFAULT_TOKENS: usize = 4096;

/// The trained context of a model that does not state one.
const TRAINED_TOKENS_ASSUMED: usize = 32 << 10;

/// Tokens that are kept free for an answer that may be of any length.
const ANSWER_TOKENS: usize = 2048;

/// The contexts of a server's models, by name.
#[derive(Debug, Default)]
pub(super) struct Contexts(Mutex<BTreeMap<String, Context>>);

#[derive(Clone, Copy, Debug, Default)]
struct Context {
    trained: Option<usize>,
    /// The context with which the model is loaded.
    running: Option<usize>,
    /// Whether this node has asked for that, and so has to ask again.
    is_requested: bool,
}

/// Whether Ollama refuses a request because it exceeds the running context. It gives no numbers.
pub(super) fn is_overflow(error: &ServerError) -> bool {
    let (ServerError::Rejected { reason, .. } | ServerError::Refused(reason)) = error else {
        return false;
    };
    ["exceeds the context length", "exceeds maximum context length"]
        .iter()
        .any(|it| reason.contains(it))
}

impl Contexts {
    /// Tokens of context for a request.
    pub(super) fn needed(prompt_tokens: usize, max_tokens: usize) -> usize {
        prompt_tokens + max_tokens.min(ANSWER_TOKENS)
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Context>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of(&self, model: &str) -> Context {
        self.all().get(model).copied().unwrap_or_default()
    }

    /// Records what the server reports of a model.
    pub(super) fn observe(&self, model: &str, trained: Option<usize>, running: Option<usize>) {
        let mut all = self.all();
        if all.len() > 2 * MODELS_MAX {
            all.clear();
        }
        let known = all.entry(model.to_owned()).or_default();
        *known = Context {
            trained: trained.or(known.trained),
            running,
            is_requested: known.is_requested && known.running == running,
        };
    }

    /// Whether the server should be asked for the running context first: its owner may have set a large one.
    pub(super) fn is_unknown_for(&self, model: &str, wanted: usize) -> bool {
        wanted > DEFAULT_TOKENS && self.of(model).running.is_none_or(|running| running < wanted)
    }

    /// The `num_ctx` for a request that needs `wanted` tokens; `None` leaves it to the server.
    pub(super) fn choose(&self, model: &str, wanted: usize) -> Option<usize> {
        let mut all = self.all();
        let known = all.entry(model.to_owned()).or_default();
        if wanted > DEFAULT_TOKENS {
            let trained = known.trained.unwrap_or(TRAINED_TOKENS_ASSUMED);
            let enough = known.running.filter(|running| *running >= wanted);
            known.running = Some(enough.unwrap_or_else(|| {
                wanted.checked_next_power_of_two().unwrap_or(trained).min(trained)
            }));
            known.is_requested = true;
        }
        known.running.filter(|_| known.is_requested)
    }

    /// The context to try after `tried` has overflowed.
    ///
    /// # Errors
    /// [`ServerError::TooLong`] if that was all that the model has; its tokens are an estimate.
    pub(super) fn grow(
        &self,
        model: &str,
        tried: Option<usize>,
        prompt_tokens: usize,
    ) -> Result<usize, ServerError> {
        let context = self.of(model).trained.unwrap_or(TRAINED_TOKENS_ASSUMED);
        match tried {
            Some(tried) if tried >= context => {
                Err(ServerError::TooLong { tokens: prompt_tokens.max(context + 1), context })
            }
            _ => Ok(tried.unwrap_or(0).max(DEFAULT_TOKENS) + 1),
        }
    }
}
