//! Anomaly detection actor: samples the node every few seconds and publishes alerts (findings). The rules are in the
//! crate `bizra-hunter`.
//!
//! Alerts and silences survive a restart. Baselines are relearned within five minutes of use.

use std::sync::Arc;
use std::time::Duration;

use bizra_hunter::{AnomalyAlert, Hunter};
use bizra_os::clock;
use bizra_store::{KeyValueTable, Store, StoreError};
pub use collector::AnomalyDataSources;
use collector::MetricCollector;
use serde_json::json;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::adapters::webhook::Webhook;
use crate::messages::event::{AnomalyAlertEvent, Event, Topic};
use crate::messages::hunter::{FindingList, HunterMsg};

mod collector;
mod scrape;

/// Actor name in the supervision tree.
pub const NAME: &str = "hunter";
/// Event topics that the anomaly detector subscribes to. All are low-volume: none has an event per inference request.
pub const TOPICS: [Topic; 3] = [Topic::Actors, Topic::Consensus, Topic::Patterns];

const ALERTS_ROW_KEY: &str = "findings";
/// Maximum queued webhook posts, for example while the webhook is down.
const WEBHOOK_QUEUE_MAX: usize = 32;
const POST_ATTEMPTS_MAX: u32 = 5;

/// Actor that detects anomalies and raises alerts.
#[derive(Clone, Debug)]
pub struct HunterActor {
    /// Metrics, events and actors that the anomaly detector samples.
    pub sources: AnomalyDataSources,
    /// Sampling interval in milliseconds.
    pub interval_ms: u64,
    /// Persists the alerts.
    pub store: Arc<Store>,
    /// Webhook that is notified when alerts open or resolve.
    pub webhook: Option<Webhook>,
}

/// State of the anomaly detection actor, rebuilt on restart.
#[derive(Debug)]
pub struct HunterActorState {
    detection: Arc<Mutex<AnomalyDetectionState>>,
    sampling_task: AbortOnDropHandle<()>,
    _webhook_task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct AnomalyDetectionState {
    hunter: Hunter,
    persisted_alerts: Vec<AnomalyAlert>,
    missed_events: u64,
}

impl AnomalyDetectionState {
    async fn persist_alerts_if_changed(&mut self, store: &Store) -> Result<(), StoreError> {
        if self.persisted_alerts != self.hunter.open_and_past_alerts() {
            let alerts = self.hunter.open_and_past_alerts().to_vec();
            store.write_row(KeyValueTable::Findings, ALERTS_ROW_KEY, &alerts).await?;
            self.persisted_alerts = alerts;
        }
        Ok(())
    }
}

impl Actor for HunterActor {
    type Msg = HunterMsg;
    type State = HunterActorState;

    async fn start(&self) -> Result<HunterActorState, ActorError> {
        // Ignore read errors: alerts are needed most when the store is failing.
        let stored = self
            .store
            .run_blocking(|store| store.read_row(KeyValueTable::Findings, ALERTS_ROW_KEY))
            .await;
        let persisted_alerts: Vec<AnomalyAlert> = stored.ok().flatten().unwrap_or_default();
        let hunter = Hunter::new(self.interval_ms, persisted_alerts.clone());
        let detection = Arc::new(Mutex::new(AnomalyDetectionState {
            hunter,
            persisted_alerts,
            missed_events: 0,
        }));
        let (webhook_sender, webhook_receiver) = mpsc::channel(WEBHOOK_QUEUE_MAX);
        let sampling_task = AbortOnDropHandle::new(bizra_os::task::spawn(
            self.clone().sampling_loop(Arc::clone(&detection), webhook_sender),
        ));
        Ok(HunterActorState {
            detection,
            sampling_task,
            _webhook_task: AbortOnDropHandle::new(bizra_os::task::spawn(
                self.clone().webhook_loop(webhook_receiver),
            )),
        })
    }

    async fn handle(
        &self,
        message: HunterMsg,
        context: ActorMessageContext,
        state: &mut HunterActorState,
    ) -> Result<(), ActorError> {
        let (detection, store) = (Arc::clone(&state.detection), Arc::clone(&self.store));
        context.spawn(async move {
            let mut detection = detection.lock().await;
            match message {
                HunterMsg::Findings { reply } => reply.send(FindingList {
                    findings: detection.hunter.open_and_past_alerts().to_vec(),
                    series: detection.hunter.series_count(),
                    dropped: detection.hunter.dropped_sample_count() + detection.missed_events,
                }),
                HunterMsg::Why { reply } => reply.send(detection.hunter.last_incident_timeline()),
                HunterMsg::Silence { id, silenced, reply } => {
                    let alert = detection.hunter.silence(id, silenced);
                    reply.send(
                        detection
                            .persist_alerts_if_changed(&store)
                            .await
                            .map(|()| alert)
                            .map_err(|it| it.to_string()),
                    );
                }
            }
        });
        Ok(())
    }

    async fn check_health(&self, state: &mut HunterActorState) -> Result<(), ActorError> {
        if state.sampling_task.is_finished() {
            (&mut state.sampling_task).await?;
        }
        Ok(())
    }
}

impl HunterActor {
    async fn sampling_loop(
        self,
        detection: Arc<Mutex<AnomalyDetectionState>>,
        webhook_queue: mpsc::Sender<Vec<AnomalyAlert>>,
    ) {
        let mut collector = MetricCollector::new(self.sources.clone()).await;
        let mut ticker = interval(Duration::from_millis(self.interval_ms));
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        ticker.reset();
        loop {
            ticker.tick().await;
            let readings = collector.collect().await;
            let mut state = Arc::clone(&detection).lock_owned().await;
            state.missed_events = collector.missed_events;
            let (changed_alerts, mut state) = run_blocking(move || {
                (state.hunter.tick(clock::now_unsigned_ms(), readings), state)
            })
            .await;
            changed_alerts.iter().for_each(|alert| self.log_and_publish_alert(alert));
            if !changed_alerts.is_empty()
                && self.webhook.is_some()
                && webhook_queue.try_send(changed_alerts).is_err()
            {
                warn!(actor = NAME, "webhook queue is full; dropping an alert notification");
            }
            // Retried at the next sample. A failing disk raises an alert of its own.
            let _ = state.persist_alerts_if_changed(&self.store).await;
        }
    }

    fn log_and_publish_alert(&self, alert: &AnomalyAlert) {
        let AnomalyAlert { id, group, severity, summary, is_closed, .. } = alert.clone();
        if is_closed {
            info!(actor = NAME, id, "finding resolved");
        } else {
            warn!(actor = NAME, id, summary, "anomaly detected; see: bizra findings");
        }
        let change = if is_closed { "resolved" } else { "found" };
        self.sources.events.publish(Event::Finding(AnomalyAlertEvent {
            change,
            id,
            group,
            severity,
            summary,
        }));
    }

    async fn webhook_loop(self, mut alert_batches: mpsc::Receiver<Vec<AnomalyAlert>>) {
        while let (Some(alerts), Some(webhook)) = (alert_batches.recv().await, &self.webhook) {
            let format_line = |it: &AnomalyAlert| {
                if it.is_closed {
                    format!("Resolved: {}", it.summary)
                } else {
                    format!("{} {}", it.summary, it.remedy)
                }
            };
            // `text` is the field that incoming webhooks of chat apps display.
            let body = json!({ "text": alerts.iter().map(format_line).collect::<Vec<_>>().join("\n"), "findings": alerts });
            for attempt in 0..POST_ATTEMPTS_MAX {
                let Err(reason) = webhook.post(&body).await else { break };
                warn!(actor = NAME, reason, "alert not delivered: webhook post failed");
                sleep(Duration::from_millis(self.interval_ms << attempt)).await;
            }
        }
    }
}
