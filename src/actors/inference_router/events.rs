//! Publishes the lifecycle events of a generation.

use bizra_domain::inference::InferenceError;

use crate::messages::event::{Event, EventBus, InferenceEvent};
use crate::messages::inference_router::SignedAnswer;

/// Guard that publishes the end event of a generation. If dropped before `publish_outcome` is called, it publishes a cancellation.
#[derive(Debug)]
pub(super) struct GenerationEndEventGuard {
    events: Option<EventBus>,
    request_id: String,
}

impl GenerationEndEventGuard {
    pub(super) fn publish_start(events: Option<EventBus>, request_id: &str) -> Self {
        let guard = Self { events, request_id: request_id.to_owned() };
        guard.publish(InferenceEvent::Started { request_id: request_id.to_owned() });
        guard
    }

    pub(super) fn publish_outcome(mut self, outcome: &Result<SignedAnswer, InferenceError>) {
        let request_id = self.request_id.clone();
        self.publish(match outcome {
            Ok(answer) => InferenceEvent::Finished {
                request_id,
                tier: answer.tier.as_str(),
                model: answer.generated.model.clone(),
                ms: u64::try_from(answer.elapsed.as_millis()).unwrap_or(u64::MAX),
                tokens: answer.generated.completion_tokens,
            },
            Err(InferenceError::Refused { code, .. }) => {
                InferenceEvent::Refused { request_id, code: code.as_str() }
            }
            Err(error) => InferenceEvent::Failed { request_id, code: error_label(error) },
        });
        self.events = None;
    }

    fn publish(&self, event: InferenceEvent) {
        if let Some(events) = &self.events {
            events.publish(Event::Inference(event));
        }
    }
}

impl Drop for GenerationEndEventGuard {
    fn drop(&mut self) {
        let request_id = std::mem::take(&mut self.request_id);
        self.publish(InferenceEvent::Failed {
            request_id,
            code: error_label(&InferenceError::Cancelled),
        });
    }
}

pub(super) fn error_label(error: &InferenceError) -> &'static str {
    match error {
        InferenceError::Unavailable(_) | InferenceError::OutOfService { .. } => "unavailable",
        InferenceError::PoolUnavailable(_) => "pool_unavailable",
        InferenceError::Denied(_) => "denied",
        InferenceError::Busy { .. } => "busy",
        InferenceError::TooLong { .. } => "too_long",
        InferenceError::Provider(error) if error.is_transient() => "busy",
        InferenceError::Provider(error) if !error.is_caused_by_request() => "failed",
        InferenceError::Rejected(_) | InferenceError::Provider(_) => "rejected",
        InferenceError::Unsupported { .. } => "unable",
        InferenceError::Format(_) => "format",
        InferenceError::UnknownModel { .. } => "unknown_model",
        InferenceError::Refused { .. } => "refused",
        InferenceError::DiskFull(_) => "disk_full",
        InferenceError::Timeout | InferenceError::Stalled(_) => "timeout",
        InferenceError::Cancelled => "cancelled",
        InferenceError::Stopped(_) => "stopped",
        InferenceError::PeerFailed(_) => "peer_failed",
        InferenceError::Interrupted { .. } | InferenceError::Failed(_) => "failed",
    }
}
