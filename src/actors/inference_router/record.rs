//! Starts and completes the record of a request.

use std::time::Duration;

use bizra_domain::inference::{GenerationResult, InferenceError, tokens_per_second};
use bizra_domain::request_record::repetition::{LoopPolicy, ends_in_repetition};
use bizra_domain::request_record::{RequestRecord, RequestState};
use tokio::sync::mpsc;

use crate::actors::inference_router::GenerationJob;
use crate::actors::inference_router::events::error_label;
use crate::messages::inference_router::{GenerationProgress, SignedAnswer};
use crate::messages::request_records::{REPEATED_TEXT, RunningRequest};

/// Interval at which a streaming client is told what its request is waiting for.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work` unless the request is cancelled through its record. Meanwhile, tells `progress` what it is waiting for.
pub(super) async fn run_until_cancelled(
    running: &RunningRequest,
    progress: Option<mpsc::Sender<GenerationProgress>>,
    work: impl Future<Output = Result<SignedAnswer, InferenceError>>,
) -> Result<SignedAnswer, InferenceError> {
    let report_waits = async {
        while let Some(progress) = &progress {
            tokio::time::sleep(WAIT_REPORT_INTERVAL).await;
            // A slow reader misses the update.
            _ = running.wait().map(|it| progress.try_send(GenerationProgress::Waiting(it)));
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        outcome = work => outcome,
        reason = running.wait_until_cancelled() => {
            if reason != REPEATED_TEXT {
                running.with_record(|it| it.state = RequestState::Cancelled);
            }
            Err(InferenceError::Stopped(reason.to_owned()))
        }
        never = report_waits => never,
    }
}

impl GenerationJob {
    /// Turns the error for an answer that repeated itself into one that clients retry, if the retry is to go to the next model.
    pub(super) fn fall_back_after_repetition(&self, error: InferenceError) -> InferenceError {
        if !matches!(&error, InferenceError::Stopped(reason) if reason == REPEATED_TEXT) {
            return error;
        }
        if self.tracked.running.on_loop == LoopPolicy::NextModel
            && let Some(planned) = &self.planned
            && self.router.move_to_next_model(&planned.route, &self.request)
        {
            let reason = format!("{REPEATED_TEXT}, so the next model takes over");
            return InferenceError::Interrupted { cause: reason.clone(), reason };
        }
        InferenceError::Stopped(format!("the node stopped the model, since {REPEATED_TEXT}"))
    }

    /// Ends the record, and gives the answer its timings. `outcome` is `None` if the caller has left.
    pub(super) fn record_outcome(
        &mut self,
        outcome: Option<&mut Result<SignedAnswer, InferenceError>>,
    ) {
        let (answer, error) = match outcome {
            Some(Ok(answer)) => (Some(answer), None),
            Some(Err(error)) if *error != InferenceError::Cancelled => (None, Some(&*error)),
            _ => (None, None),
        };
        let message = |error: &InferenceError| match error {
            // Its details quote the answer.
            InferenceError::Format(_) => "the answer does not have the required format".to_owned(),
            // The node's own words, which an agent may have copied into its history.
            InferenceError::Stopped(_) => error.to_string(),
            error => self.request.without_quotations(&error.to_string()),
        };
        let text = error.map(message);
        if self.client.is_api_key_or_federation_peer() {
            let allowed = || self.router.accounts.allowed_models(self.client);
            let for_client =
                error.map(|it| message(&it.clone().without_internal_details(allowed().as_deref())));
            self.tracked.client_error = for_client.filter(|it| Some(it) != text.as_ref());
        }
        // An answer that the gates refuse is charged too.
        let refused = self.generated.as_ref().map(|(tier, generated)| (generated, *tier));
        let generated = answer.as_ref().map(|it| (&it.generated, it.tier)).or(refused);
        self.tracked.outcome = self.tracked.running.with_record(|record| {
            record.redactions =
                self.history.egress.last().map_or(0, |it| it.redacted.values().sum());
            record.completion_tokens = self.history.output_tokens;
            record.error = text;
            if let Some((generated, _)) = generated {
                add_answer(record, generated);
            }
            if let Some(answer) = &answer {
                record.state = RequestState::Ok;
                record.envelope_id = Some(answer.envelope.summary.id.to_string());
                return "ok";
            }
            let Some(error) = error.filter(|_| record.state == RequestState::Running) else {
                return "cancelled";
            };
            record.state = RequestState::Failed;
            record.error_class = Some(match error {
                InferenceError::Provider(error) => format!("provider_{}", error.status),
                error => error_label(error).to_owned(),
            });
            error_label(error)
        });
        self.tracked.end(generated);
        if let Some(answer) = answer {
            self.tracked.running.with_record(|record| {
                (answer.times, answer.tokens_per_second) = (record.times, record.tokens_per_second);
                answer.cache_miss = record.cache_miss.take();
            });
        }
    }
}

fn add_answer(record: &mut RequestRecord, generated: &GenerationResult) {
    record.requested_model =
        record.model.replace(generated.model.clone()).filter(|it| *it != generated.model);
    record.prompt_tokens = generated.prompt_tokens;
    record.cached_tokens = generated.cached_tokens;
    record.completion_tokens = generated.completion_tokens;
    if [&generated.text, &generated.reasoning].into_iter().any(|it| ends_in_repetition(it)) {
        record.repetition = Some(REPEATED_TEXT.to_owned());
    }
    if generated.tokens_per_second().is_none() {
        return;
    }
    let times = &mut record.times;
    // A member that does not stream says afterwards when its first token came.
    if times.decoding_ms == 0.0 {
        let reported = generated.duration.saturating_sub(generated.time_to_first_token);
        times.decoding_ms = times.prefill_ms.min(reported.as_micros() as f64 / 1e3);
        times.prefill_ms -= times.decoding_ms;
    }
    // Without the pauses for other requests and for restarts, which the backend's own duration has.
    let generating = Duration::from_secs_f64(times.generating_ms() / 1e3);
    let speed = tokens_per_second(generated.completion_tokens, generating);
    record.tokens_per_second = speed.map(|it| (it * 1e3).round() / 1e3);
}
