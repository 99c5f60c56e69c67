//! Model-based moderation (the meaning gate): asks a classifier model about each text. The rules are in
//! `bizra_gates::gate::meaning`.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{InferenceError, InferenceRequest};
use bizra_gates::constitution::document::Enforcement;
use bizra_gates::gate::GateCheckReceipt;
use bizra_gates::gate::moderation::{
    ModerationScore, ModerationSettings, build_chunked_moderation_requests, parse_yes_probability,
};
use bizra_proof::digest::{Digest, domain_separated_digest};

use crate::actors::inference_router::attempt::{BackendAttemptHistory, FailoverRunner};
use crate::actors::inference_router::events::error_label;
use crate::actors::inference_router::{RouterService, STEP_TIMEOUT};
use crate::gate_runner::record_last_verdict_metric;
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::Deadline;

/// Timeout for the moderation model to classify one window (section) of a text, including loading the model.
const WINDOW_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of cached moderation scores, one per text window. The cache is cleared when it is full.
const CACHED_SCORES_MAX: usize = 4096;

/// Cache of moderation scores, keyed by a digest of the moderation model's name and its prompt. Avoids classifying
/// earlier messages again, which every chat request resends.
pub(super) type ModerationScoreCache = Mutex<HashMap<Digest, ModerationScore>>;

impl RouterService {
    /// Runs the moderation model on each text for which `settings` configures a moderation question, and adds the
    /// verdict to the text's gate receipt. Stops at the first refusal.
    ///
    /// # Errors
    /// If the gate is strict and its model does not answer. The text is not at fault, so callers may retry.
    pub(super) async fn run_moderation_gate(
        &self,
        settings: &ModerationSettings,
        receipts: &mut [(&'static str, GateCheckReceipt)],
        error_hint: &str,
        caller: (&InferenceRequest, &TokenBudgetHold),
        deadline: Deadline,
    ) -> Result<(), InferenceError> {
        let is_strict = settings.enforcement == Enforcement::Strict;
        // An advisory gate must leave time for the answer.
        let deadline = if is_strict {
            deadline
        } else {
            deadline.capped_to_timeout(STEP_TIMEOUT.min(deadline.remaining() / 4))
        };
        // Reasoning is never refused, and tool results are part of the prompt or the history.
        for (_, receipt) in
            receipts.iter_mut().filter(|(name, _)| !["thoughts", "tool_results"].contains(name))
        {
            let Some(question) = settings.moderation_question(receipt.profile()) else { continue };
            let text = String::from_utf8_lossy(receipt.content());
            if text.trim().is_empty() {
                continue;
            }
            let highest_score = match build_chunked_moderation_requests(question, &text) {
                Err(too_long) => Err(too_long),
                Ok(requests) => {
                    match self.highest_moderation_score(settings, requests, caller, deadline).await
                    {
                        Ok(highest_score) => Ok(highest_score),
                        Err(InferenceError::Rejected(_) | InferenceError::TooLong { .. }) => {
                            Err(format!(
                                "moderation model {} rejected the text as invalid or too long",
                                settings.model
                            ))
                        }
                        Err(_) if !is_strict => {
                            Err(format!("moderation model {} gave no verdict", settings.model))
                        }
                        Err(busy @ InferenceError::Busy { .. }) => return Err(busy),
                        // Report only the error label: the server's message may quote the withheld text.
                        Err(error) => {
                            return Err(InferenceError::Unavailable(format!(
                                "moderation (the meaning gate) got no verdict from {} ({}); check that `bizra models` lists it as an available decision model.{error_hint}",
                                settings.model,
                                error_label(&error)
                            )));
                        }
                    }
                }
            };
            settings.append_verdict(receipt, highest_score);
            record_last_verdict_metric(&self.gate_meter, receipt);
            if !receipt.passed() {
                break;
            }
        }
        Ok(())
    }

    async fn highest_moderation_score(
        &self,
        settings: &ModerationSettings,
        window_offsets_and_prompts: Vec<(usize, String)>,
        caller: (&InferenceRequest, &TokenBudgetHold),
        deadline: Deadline,
    ) -> Result<ModerationScore, InferenceError> {
        let mut highest_score = None::<ModerationScore>;
        for (offset, prompt) in window_offsets_and_prompts {
            let score = self
                .moderate_text_window(
                    &settings.model,
                    prompt,
                    caller,
                    deadline.capped_to_timeout(WINDOW_TIMEOUT),
                )
                .await?;
            let is_refused =
                score.probability > settings.ceiling && settings.enforcement == Enforcement::Strict;
            if highest_score.as_ref().is_none_or(|it| it.probability < score.probability) {
                highest_score = Some(ModerationScore { at: offset, ..score });
            }
            if is_refused {
                break;
            }
        }
        highest_score.ok_or_else(|| {
            InferenceError::Failed(
                "the meaning gate (moderation) has no text to classify".to_owned(),
            )
        })
    }

    async fn moderate_text_window(
        &self,
        model: &str,
        prompt: String,
        caller: (&InferenceRequest, &TokenBudgetHold),
        deadline: Deadline,
    ) -> Result<ModerationScore, InferenceError> {
        let lock_cache = || self.moderation_cache.lock().unwrap_or_else(PoisonError::into_inner);
        let key = domain_separated_digest(format!("{model}\0{prompt}").as_bytes());
        if let Some(cached) = lock_cache().get(&key) {
            return Ok(cached.clone());
        }
        let raw = RawInferenceRequest {
            task: Task::Decision(prompt),
            never_external: caller.0.never_external,
            model: Some(model.to_owned()),
            ..RawInferenceRequest::default()
        };
        let mut request = raw
            .validate(&RequestLimits::default())
            .map_err(|error| InferenceError::Failed(error.to_string()))?;
        request.tier_max = caller.0.tier;
        if let Some((_, alias)) = self.find_alias(&request, deadline).await {
            request.model = alias.models.first().cloned();
        }
        let (conversation, hold) =
            (ConversationPrefixHash::from_request(&request), caller.1.clone_without_billing());
        let plan = self
            .build_route_plan(
                &mut request,
                hold.client,
                conversation,
                self.pool.count_request_for_retry_budget(),
                deadline,
            )
            .await?;
        let mut history = BackendAttemptHistory::default();
        let (_, answer) =
            FailoverRunner::new(self, &request, &hold, &mut history, None, deadline, deadline)
                .run(&plan.steps)
                .await?;
        let probability = parse_yes_probability(&answer.text).ok_or_else(|| {
            InferenceError::Format(
                "the moderation model's response contains no probability".to_owned(),
            )
        })?;
        let score = ModerationScore {
            probability,
            at: 0,
            model: answer.model,
            model_digest: answer.model_digest,
        };
        let mut cache = lock_cache();
        if cache.len() >= CACHED_SCORES_MAX {
            cache.clear();
        }
        cache.insert(key, score.clone());
        Ok(score)
    }
}
