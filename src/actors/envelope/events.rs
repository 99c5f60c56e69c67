//! Publishes envelope events and metrics.

use bizra_proof::envelope::{EnvelopeId, SealError, SealedEnvelope, VerifyReport};
use bizra_proof::reject::RejectCode;

use crate::actors::envelope::EnvelopeService;
use crate::messages::event::{EnvelopeEvent, Event};

impl EnvelopeService {
    pub(super) fn record_seal_metrics_and_event(
        &self,
        outcome: &Result<SealedEnvelope, SealError>,
    ) {
        match outcome {
            Ok(sealed) => {
                self.meter.record_sealed();
                self.publish(EnvelopeEvent::Created { id: sealed.summary.id.to_string() });
            }
            Err(error) => self.meter.record_seal_failure(match error {
                SealError::Invalid(_) => "invalid",
                SealError::Unavailable(_) => "unavailable",
                SealError::Full(_) => "disk_full",
            }),
        }
    }

    pub(super) fn publish_verification_outcome(
        &self,
        report: &VerifyReport,
        id: Option<EnvelopeId>,
        consumes_nonce: bool,
    ) {
        let check = if consumes_nonce { "consume" } else { "verify" };
        // A missing id means that verification failed, even if the report has no code.
        let code = report.code.or(id.is_none().then_some(RejectCode::RejectInternal));
        self.meter.record_verification(check, code.map(RejectCode::as_str));
        self.publish(match (code, id) {
            (None, Some(id)) => {
                EnvelopeEvent::Verified { id: id.to_string(), consumed: consumes_nonce }
            }
            (code, _) => {
                EnvelopeEvent::Refused { code: code.unwrap_or(RejectCode::RejectInternal).as_str() }
            }
        });
    }

    /// Records the results of a batch of envelope verifications in the metrics. Publishes no events, because one per
    /// envelope would overflow the subscribers' buffers.
    pub(super) fn record_verification_metrics(&self, reports: &[VerifyReport]) {
        for report in reports {
            self.meter.record_verification("verify", report.code.map(RejectCode::as_str));
        }
    }

    fn publish(&self, event: EnvelopeEvent) {
        self.events.publish(Event::Envelope(event));
    }
}
