//! Metrics of envelopes and the audit log.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::metrics::Metrics;

/// Label: reason why sealing an envelope failed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct SealFailureLabel {
    /// Reason why an envelope could not be sealed: `invalid`, `unavailable` or `disk_full`.
    pub reason: &'static str,
}

/// Prometheus label for the type of envelope check: `verify`, or `consume` (with replay protection).
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct EnvelopeVerificationModeLabel {
    /// Type of check: `verify`, or `consume`, which also records the envelope's nonce to prevent replay attacks.
    pub check: &'static str,
}

/// Prometheus labels of a rejected envelope: the type of check and the reject code.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct EnvelopeRejectionLabels {
    /// Type of check: `verify` or `consume`.
    pub check: &'static str,
    /// Code of the reason why the envelope was rejected.
    pub code: &'static str,
}

/// Label: outcome of an audit log write.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct AuditOutcomeLabel {
    /// Result of writing an audit record: `recorded` or `failed`.
    pub outcome: &'static str,
}

#[derive(Debug)]
pub(super) struct EnvelopeAndAuditMetrics {
    envelopes: EnvelopeMeter,
    records: Family<AuditOutcomeLabel, Counter>,
}

impl EnvelopeAndAuditMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let envelope = registry.sub_registry_with_prefix("envelope");
        let sealed = Counter::default();
        envelope.register("sealed", "Envelopes sealed and logged", sealed.clone());
        let seal_failures = Family::default();
        envelope.register(
            "seal_failures",
            "Envelopes that could not be sealed",
            seal_failures.clone(),
        );
        let verified = Family::default();
        envelope.register("verified", "Envelopes found valid", verified.clone());
        let rejected = Family::default();
        envelope.register("refused", "Envelopes rejected, by reject code", rejected.clone());
        let envelopes = EnvelopeMeter { sealed, seal_failures, verified, rejected };
        let audit = registry.sub_registry_with_prefix("audit");
        let records = Family::default();
        audit.register("records", "Audit log writes by outcome", records.clone());
        Self { envelopes, records }
    }
}

impl Metrics {
    /// Returns the envelope counters.
    pub fn envelope_meter(&self) -> EnvelopeMeter {
        self.0.proofs.envelopes.clone()
    }

    /// Returns the audit log counters.
    pub fn audit_meter(&self) -> AuditMeter {
        let records = &self.0.proofs.records;
        let counter_for = |outcome| records.get_or_create_owned(&AuditOutcomeLabel { outcome });
        AuditMeter { recorded: counter_for("recorded"), failed: counter_for("failed") }
    }
}

/// Counters of sealed and verified envelopes.
#[derive(Clone, Debug)]
pub struct EnvelopeMeter {
    sealed: Counter,
    seal_failures: Family<SealFailureLabel, Counter>,
    verified: Family<EnvelopeVerificationModeLabel, Counter>,
    rejected: Family<EnvelopeRejectionLabels, Counter>,
}

impl EnvelopeMeter {
    /// Counts a sealed envelope.
    pub(crate) fn record_sealed(&self) {
        self.sealed.inc();
    }

    /// Counts a failure to sign and store an envelope; for the reasons see [`SealFailureLabel`].
    pub(crate) fn record_seal_failure(&self, reason: &'static str) {
        self.seal_failures.get_or_create(&SealFailureLabel { reason }).inc();
    }

    /// Counts a verification, with the reject code if it failed.
    pub(crate) fn record_verification(
        &self,
        verification_mode: &'static str,
        reject_code: Option<&'static str>,
    ) {
        match reject_code {
            None => self
                .verified
                .get_or_create(&EnvelopeVerificationModeLabel { check: verification_mode })
                .inc(),
            Some(reject_code) => self
                .rejected
                .get_or_create(&EnvelopeRejectionLabels {
                    check: verification_mode,
                    code: reject_code,
                })
                .inc(),
        };
    }
}

/// Counters of audit log writes.
#[derive(Clone, Debug)]
pub struct AuditMeter {
    recorded: Counter,
    failed: Counter,
}

impl AuditMeter {
    /// Counts a successful or failed audit log write.
    pub(crate) fn record_write(&self, succeeded: bool) {
        if succeeded {
            self.recorded.inc()
        } else {
            self.failed.inc()
        };
    }
}
