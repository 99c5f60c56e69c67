//! Metrics of the federation: peers, proposals, decisions.

use std::sync::atomic::Ordering;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metrics::{Metrics, saturating_gauge_value};

/// Prometheus label for the outcome of a consensus proposal.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ProposalOutcomeLabel {
    /// Outcome of the proposal: `committed`, `rejected` or `expired`; `repeated` if it was already known, `failed` if it
    /// could not be stored.
    pub outcome: &'static str,
}

/// Prometheus label for whether a peer's answer came from the model that the peer claimed.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerModelCheckResultLabel {
    /// Result of the check: `own` if the peer's answer came from the model that the peer named, `foreign` if not.
    pub found: &'static str,
}

/// The metrics of the federation; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct FederationMeter {
    peers: Gauge,
    spot_checks: Family<PeerModelCheckResultLabel, Counter>,
    height: Gauge,
    proposals: Family<ProposalOutcomeLabel, Counter>,
}

pub(super) fn register(registry: &mut Registry) -> FederationMeter {
    let meter = FederationMeter::default();
    let federation = registry.sub_registry_with_prefix("federation");
    federation.register("peers", "Number of known peers", meter.peers.clone());
    let help = "Peer answers checked with a local model, by result";
    federation.register("answer_checks", help, meter.spot_checks.clone());
    // An empty family would not be exported.
    for found in ["own", "foreign"] {
        drop(meter.spot_checks.get_or_create(&PeerModelCheckResultLabel { found }));
    }
    let consensus = registry.sub_registry_with_prefix("consensus");
    consensus.register("height", "Height of the latest decision", meter.height.clone());
    let help = "Proposals by outcome";
    consensus.register("proposals", help, meter.proposals.clone());
    meter
}

impl Metrics {
    /// Returns the federation metrics.
    pub fn federation_meter(&self) -> FederationMeter {
        self.0.federation.clone()
    }
}

impl FederationMeter {
    /// Sets the number of known peers.
    pub(crate) fn set_peer_count(&self, peers: usize) {
        self.peers.set(saturating_gauge_value(peers));
    }

    /// Counts a check of whether a peer's answer came from the claimed model.
    pub(crate) fn record_model_spot_check(&self, peer_used_claimed_model: bool) {
        let found = if peer_used_claimed_model { "own" } else { "foreign" };
        self.spot_checks.get_or_create(&PeerModelCheckResultLabel { found }).inc();
    }

    /// Raises the gauge of the consensus block height to `height`. Heights may arrive out of order.
    pub(crate) fn record_block_height(&self, height: u64) {
        self.height.inner().fetch_max(saturating_gauge_value(height), Ordering::Relaxed);
    }

    /// Counts a proposal; for the outcomes see [`ProposalOutcomeLabel`].
    pub(crate) fn record_proposal(&self, outcome: &'static str) {
        self.proposals.get_or_create(&ProposalOutcomeLabel { outcome }).inc();
    }
}
