//! Connects the budgets to the usage ledger, and to the places where the owner sees alerts.

use std::sync::Arc;

use bizra_domain::ledger::{AccountLookup, ApiKeyRegistry, BudgetStatus};
use bizra_store::{Store, StoreError};
use serde_json::json;
use tracing::warn;

use crate::adapters::webhook::Webhook;
use crate::messages::accounts::{ClientAccounts, LedgerWrite};
use crate::messages::event::{Event, EventBus, InferenceEvent};
use crate::metrics::Metrics;

pub(super) fn build(
    registry: ApiKeyRegistry,
    store: &Arc<Store>,
    metrics: &Metrics,
    events: &EventBus,
    webhook: Option<Webhook>,
) -> ClientAccounts {
    // A request must not keep the store open.
    let store = Arc::downgrade(store);
    let find_account = {
        let store = store.clone();
        move |lookup: &AccountLookup| {
            let found =
                store.upgrade().ok_or(StoreError::Closed).and_then(|it| it.find_account(lookup));
            found.map_err(|it| it.to_string())
        }
    };
    let write_ledger_entry = move |debit| -> LedgerWrite {
        let write = store.upgrade().map(|store| store.record_usage(debit));
        Box::pin(async {
            async { write.ok_or(StoreError::Closed)?.await }.await.map_err(|it| it.to_string())
        })
    };
    let (events, runtime) = (events.clone(), tokio::runtime::Handle::current());
    let send_alert = move |budget: BudgetStatus| {
        warn!(%budget, "a budget is nearly spent");
        if let Some(webhook) = &webhook {
            // `text` is the field that incoming webhooks of chat apps display.
            let body = json!({ "text": format!("Budget alert: {budget}."), "findings": [], "budget": budget });
            let _context = runtime.enter();
            webhook.post_in_background(body);
        }
        events.publish(Event::Inference(InferenceEvent::BudgetNearlySpent(budget)));
    };
    ClientAccounts::new(
        registry,
        metrics.usage_ledger_meter(),
        Box::new(find_account),
        write_ledger_entry,
        send_alert,
    )
}
