//! Fallback chains: an alias names several models, and a request goes to the first that can serve it.

use std::collections::VecDeque;
use std::time::Duration;

use bizra_proof::answer::ModelFallback;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::inference::InferenceError;
use crate::ledger::ApiKeyDenial;

/// Maximum number of models of an alias.
pub const CHAIN_MODELS_MAX: usize = 8;

/// Target of an alias. In the configuration it is a name, a list of names, or a table with these fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Alias {
    /// Models in order of preference, 1 to [`CHAIN_MODELS_MAX`]. They are not aliases themselves.
    pub models: Vec<String>,
    /// Time after which a model that has not begun to answer is passed over, unless it is the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_seconds: Option<u64>,
}

impl From<&str> for Alias {
    fn from(model: &str) -> Self {
        Self { models: vec![model.to_owned()], wait_seconds: None }
    }
}

impl<'de> Deserialize<'de> for Alias {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Table {
            models: Vec<String>,
            wait_seconds: Option<u64>,
        }

        // An untagged enum would not say which field of a table is wrong.
        struct AliasVisitor;

        impl<'de> Visitor<'de> for AliasVisitor {
            type Value = Alias;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(
                    "a model name, a list of them, or { models = [...], wait_seconds = 10 }",
                )
            }

            fn visit_str<E>(self, model: &str) -> Result<Alias, E> {
                Ok(model.into())
            }

            fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Alias, A::Error> {
                let models = Vec::deserialize(SeqAccessDeserializer::new(items))?;
                Ok(Alias { models, wait_seconds: None })
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Alias, A::Error> {
                let Table { models, wait_seconds } =
                    Table::deserialize(MapAccessDeserializer::new(fields))?;
                Ok(Alias { models, wait_seconds })
            }
        }

        deserializer.deserialize_any(AliasVisitor)
    }
}

/// Reason why a model is passed over. If all are, the client gets the error whose reason comes first here, so that it
/// retries whenever that can help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FallbackReason {
    /// The provider or the queue refuses further requests for now.
    RateLimited,
    /// The model did not begin to answer within `wait_seconds`.
    Wait,
    /// The prompt exceeds the context window.
    ContextLength,
    /// The backend is down, or failed.
    Unavailable,
    /// A budget, or the credit at the provider, is spent.
    Budget,
    /// The backend rejected the request. That is also how a provider reports a missing capability.
    Rejected,
    /// The model lacks a capability.
    Unsupported,
    /// No backend has the model.
    UnknownModel,
    /// The model is external, and the request may not go there.
    NotAllowed,
    /// Another model of the chain has the conversation's prompt cache and reasoning state.
    Conversation,
    /// The conversation is in a loop with this model.
    Loop,
}

impl FallbackReason {
    /// Returns why `error` lets the next model try; `None` if it ends the request.
    pub fn of(error: &InferenceError) -> Option<Self> {
        use InferenceError as Error;
        Some(match error {
            Error::Denied(ApiKeyDenial::UnknownKey) => return None,
            Error::Denied(_) => Self::Budget,
            Error::Busy { .. } => Self::RateLimited,
            Error::Provider(error) => match error.status {
                429 if error.is_transient() => Self::RateLimited,
                402 | 429 => Self::Budget,
                // Anthropic reports it with status 400.
                _ if error.message.contains("credit balance") => Self::Budget,
                _ if error.field("code") == Some("context_length_exceeded") => Self::ContextLength,
                _ if error.is_caused_by_request() => Self::Rejected,
                _ => Self::Unavailable,
            },
            Error::TooLong { .. } => Self::ContextLength,
            Error::Rejected(_) => Self::Rejected,
            Error::Unsupported { field: "external", .. } => Self::NotAllowed,
            Error::Unsupported { .. } => Self::Unsupported,
            Error::UnknownModel { .. } => Self::UnknownModel,
            Error::Unavailable(_)
            | Error::OutOfService { .. }
            | Error::PoolUnavailable(_)
            | Error::Stalled(_)
            | Error::PeerFailed(_)
            | Error::Interrupted { .. }
            | Error::Failed(_) => Self::Unavailable,
            Error::Format(_)
            | Error::Refused { .. }
            | Error::DiskFull(_)
            | Error::Timeout
            | Error::Stopped(_)
            | Error::Cancelled => return None,
        })
    }

    /// Returns the name in responses and envelopes.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::RateLimited => "rate_limited",
            Self::Wait => "wait",
            Self::ContextLength => "context_length",
            Self::Unavailable => "unavailable",
            Self::Budget => "budget",
            Self::Rejected => "rejected",
            Self::Unsupported => "unsupported",
            Self::UnknownModel => "unknown_model",
            Self::NotAllowed => "not_allowed",
            Self::Conversation => "conversation",
            Self::Loop => "loop",
        }
    }
}

/// The model that took a conversation's last turn. It is tried first, or last if it broke off.
#[derive(Clone, Debug)]
pub struct LastTurn {
    /// Name of the model in the alias.
    pub model: String,
    /// Whether it failed in mid-stream.
    pub broke_off: bool,
}

/// Progress of one request through the models of an alias. The default is that of a request without an alias.
#[derive(Clone, Debug, Default)]
pub struct FallbackChain {
    /// The model whose turn it is, followed by those not tried yet.
    pending: VecDeque<String>,
    wait: Option<Duration>,
    passed_over: Vec<ModelFallback>,
    errors: Vec<(FallbackReason, InferenceError)>,
}

impl FallbackChain {
    /// Orders the models of `alias` for a conversation whose last turn is `last_turn`.
    pub fn new(alias: &Alias, last_turn: Option<&LastTurn>) -> Self {
        let mut models = alias.models.clone();
        let found = last_turn.and_then(|turn| {
            Some((models.iter().position(|it| *it == turn.model)?, turn.broke_off))
        });
        let passed_over = |reason: FallbackReason, models: &[String]| {
            models
                .iter()
                .map(|it| ModelFallback { model: it.clone(), reason: reason.as_str().into() })
                .collect()
        };
        let skipped = match found {
            Some((position, false)) => {
                models[..=position].rotate_right(1);
                passed_over(FallbackReason::Conversation, &models[1..=position])
            }
            Some((position, true)) => {
                models[position..].rotate_left(1);
                passed_over(FallbackReason::Unavailable, &alias.models[position..=position])
            }
            None => Vec::new(),
        };
        let wait = alias.wait_seconds.map(Duration::from_secs);
        Self { pending: models.into(), wait, passed_over: skipped, errors: Vec::new() }
    }

    /// Moves the models that a conversation has `left` because of a loop to the end. Returns whether there is another.
    pub fn postpone(&mut self, left: &[String]) -> bool {
        self.pending.make_contiguous().sort_by_key(|it| left.contains(it));
        self.passed_over.retain(|it| !left.contains(&it.model));
        let reason = FallbackReason::Loop.as_str();
        let postponed = self.pending.iter().filter(|it| left.contains(it));
        self.passed_over
            .extend(postponed.map(|it| ModelFallback { model: it.clone(), reason: reason.into() }));
        self.pending.front().is_some_and(|it| !left.contains(it))
    }

    /// Returns the model whose turn it is.
    pub fn current(&self) -> Option<&str> {
        self.pending.front().map(String::as_str)
    }

    /// Returns the model that would be tried next.
    pub fn following(&self) -> Option<&str> {
        self.pending.get(1).map(String::as_str)
    }

    /// Returns how long the current model may take to begin.
    pub fn wait(&self) -> Option<Duration> {
        self.wait.filter(|_| self.following().is_some())
    }

    /// Gives the models that took too long a second turn without a time limit, if all others have failed.
    fn requeue_slow_models(&mut self) {
        let reason = FallbackReason::Wait.as_str();
        if self.wait.take().is_some() {
            let slow = self.passed_over.iter().filter(|it| it.reason == reason);
            self.pending.extend(slow.map(|it| it.model.clone()));
            self.errors.retain(|(reason, _)| *reason != FallbackReason::Wait);
        }
    }

    /// Passes over the current model.
    ///
    /// # Errors
    /// If no model is left: the most useful error of all that were tried.
    pub fn advance(
        &mut self,
        reason: FallbackReason,
        error: InferenceError,
    ) -> Result<(), InferenceError> {
        let Some(model) = self.pending.pop_front() else { return Err(error) };
        self.passed_over.retain(|it| it.model != model);
        self.passed_over.push(ModelFallback { model, reason: reason.as_str().to_owned() });
        self.errors.push((reason, error));
        if self.pending.is_empty() {
            self.requeue_slow_models();
        }
        match self.errors.iter().min_by_key(|(reason, _)| *reason) {
            Some((_, error)) if self.pending.is_empty() => {
                Err(self.with_other_reasons(error.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Appends to `error` why each model was passed over, if there were several and its message is free text.
    fn with_other_reasons(&self, mut error: InferenceError) -> InferenceError {
        if let InferenceError::Unavailable(text)
        | InferenceError::Failed(text)
        | InferenceError::Stalled(text)
        | InferenceError::Rejected(text)
        | InferenceError::OutOfService { reason: text, .. }
        | InferenceError::Unsupported { reason: text, .. } = &mut error
            && self.passed_over.len() > 1
        {
            let reasons: Vec<_> =
                self.passed_over.iter().map(|it| format!("{} ({})", it.model, it.reason)).collect();
            *text = format!("{text}. The chain tried {}", reasons.join(", "));
        }
        error
    }

    /// Whether a model was passed over because it cannot read images.
    pub fn lacked_vision(&self) -> bool {
        self.errors
            .iter()
            .any(|it| matches!(it.1, InferenceError::Unsupported { field: "images", .. }))
    }

    /// Returns the models that were passed over for the current one.
    pub fn fallbacks(&self) -> Vec<ModelFallback> {
        self.passed_over.iter().filter(|it| Some(&*it.model) != self.current()).cloned().collect()
    }
}
