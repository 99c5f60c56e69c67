//! Starts and completes the record of a request.

use std::time::Duration;

use bizra_domain::inference::{InferenceError, InferenceRequest, tokens_per_second};
use bizra_domain::ledger::account_from_client_storage_id;
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::RequestState;

use crate::actors::inference_router::events::error_label;
use crate::actors::inference_router::{GenerationJob, RouterService};
use crate::messages::inference_router::SignedAnswer;
use crate::messages::request_records::{RequestTracker, RunningRequest, TrackedRequest};

impl RouterService {
    pub(super) fn track(
        &self,
        tracker: &RequestTracker,
        request_id: &str,
        client: ClientIdentity,
        request: &mut InferenceRequest,
    ) -> TrackedRequest {
        let owner = self.accounts.lock_key_registry().storage_id(client).unwrap_or_default();
        let account = match client {
            ClientIdentity::Anonymous => "guest",
            _ => account_from_client_storage_id(&owner),
        };
        let account = account.strip_prefix("key:").unwrap_or(account).to_owned();
        tracker.track(request_id, owner, account, request)
    }
}

/// Runs `work` unless the request is cancelled through its record. The error is then one that clients do not retry.
pub(super) async fn run_until_cancelled(
    running: &RunningRequest,
    work: impl Future<Output = Result<SignedAnswer, InferenceError>>,
) -> Result<SignedAnswer, InferenceError> {
    tokio::select! {
        biased;
        outcome = work => outcome,
        reason = running.wait_until_cancelled() => {
            running.with_record(|it| it.state = RequestState::Cancelled);
            Err(InferenceError::Rejected(reason.to_owned()))
        }
    }
}

impl GenerationJob {
    /// Completes the record. `outcome` is `None` if the caller has left.
    pub(super) fn record_outcome(
        &mut self,
        outcome: Option<&Result<SignedAnswer, InferenceError>>,
    ) {
        let error =
            outcome.and_then(|it| it.as_ref().err()).filter(|it| **it != InferenceError::Cancelled);
        let message = |error: &InferenceError| match error {
            // Its details quote the answer.
            InferenceError::Format(_) => "the answer does not have the required format".to_owned(),
            error => self.request.without_quotations(&error.to_string()),
        };
        let text = error.map(message);
        if self.client.is_api_key_or_federation_peer() {
            let allowed = || self.router.accounts.allowed_models(self.client);
            let for_client =
                error.map(|it| message(&it.clone().without_internal_details(allowed().as_deref())));
            self.tracked.client_error = for_client.filter(|it| Some(it) != text.as_ref());
        }
        self.tracked.running.with_record(|record| {
            record.redactions =
                self.history.egress.last().map_or(0, |it| it.redacted.values().sum());
            record.completion_tokens = self.history.output_tokens;
            record.error = text;
            if let Some(error) = error.filter(|_| record.state == RequestState::Running) {
                record.state = RequestState::Failed;
                record.error_class = Some(match error {
                    InferenceError::Provider(error) => format!("provider_{}", error.status),
                    error => error_label(error).to_owned(),
                });
            }
            let answer = outcome.and_then(|it| it.as_ref().ok());
            if let Some(answer) = answer {
                record.state = RequestState::Ok;
                record.envelope_id = Some(answer.envelope.summary.id.to_string());
            }
            // An answer that the gates refuse is charged too.
            let refused = self.generated.as_ref().map(|it| &it.1);
            let Some(generated) = answer.map(|it| &it.generated).or(refused) else { return };
            record.requested_model =
                record.model.replace(generated.model.clone()).filter(|it| *it != generated.model);
            record.prompt_tokens = generated.prompt_tokens;
            record.cached_tokens = generated.cached_tokens;
            record.completion_tokens = generated.completion_tokens;
            record.cost_nanousd = generated.cost.as_ref().map(|it| it.nanousd);
            // Without the pauses for other requests and for restarts, which the backend's own duration has.
            let decoding = Duration::from_secs_f64(
                (record.times.decoding_ms + record.times.slow_client_ms) / 1e3,
            );
            let speed = generated
                .tokens_per_second()
                .and(tokens_per_second(generated.completion_tokens, decoding));
            record.tokens_per_second = speed.map(|it| (it * 10.0).round() / 10.0);
        });
    }
}
