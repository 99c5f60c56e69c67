//! Usage metrics by account. Labels hold key names chosen by the node's owner, never secrets.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::metrics::Metrics;

/// Values of the `outcome` label of requests. `begun`: text was generated and billed, but no signed answer was
/// completed. `abandoned`: the client cancelled before any text.
const OUTCOMES: [&str; 5] = ["answered", "begun", "abandoned", "failed", "denied"];

/// Request and token counters per account; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct UsageLedgerMeter {
    requests: Family<[(&'static str, String); 2], Counter>,
    tokens: Family<[(&'static str, String); 1], Counter>,
}

impl Metrics {
    /// Returns the request and token counters per account.
    pub fn usage_ledger_meter(&self) -> UsageLedgerMeter {
        self.0.ledger.clone()
    }
}

fn account_outcome_labels(account: &str, outcome: &str) -> [(&'static str, String); 2] {
    [("account", account.to_owned()), ("outcome", outcome.to_owned())]
}

impl UsageLedgerMeter {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let meter = Self::default();
        registry.register("requests", "Requests by account and outcome", meter.requests.clone());
        registry.register(
            "tokens",
            "Input and output tokens by billed account",
            meter.tokens.clone(),
        );
        meter
    }

    pub(crate) fn record_request(&self, account: &str, outcome: &'static str) {
        debug_assert!(OUTCOMES.contains(&outcome));
        self.requests.get_or_create(&account_outcome_labels(account, outcome)).inc();
    }

    pub(crate) fn record_tokens(&self, account: &str, tokens: u64) {
        self.tokens.get_or_create(&[("account", account.to_owned())]).inc_by(tokens);
    }

    /// Removes the time series of an account whose API key was revoked.
    pub(crate) fn remove_account(&self, account: &str) {
        self.tokens.remove(&[("account", account.to_owned())]);
        OUTCOMES.iter().for_each(|outcome| {
            _ = self.requests.remove(&account_outcome_labels(account, outcome))
        });
    }
}
