//! Builds child specs from the configuration: restart rules, mailbox capacities and timeouts.

use std::time::Duration;

use bizra_domain::restart::{
    Backoff, ChildRestartPolicy, RestartIntensity, SupervisorRestartPolicy,
};

use crate::actor::Actor;
use crate::actors::{
    agents, audit, backend, cluster, config, consensus, envelope, gate_chain, gossip, http, hunter,
    identity, inference_router, ledger, models, pattern_memory, preferences, request_records,
    secrets, store,
};
use crate::messages::addr::Addr;
use crate::messages::event::EventBus;
use crate::metrics::Metrics;
use crate::supervisor::{
    ChildSet, ChildSpec, LivenessSettings, SupervisorSettings, nested_supervisor_spec,
};

/// Name of the nested supervisor over the inference router and the inference backends.
pub(super) const INFERENCE: &str = "inference";

/// Names of all actors except those of model servers, which are named in the configuration.
const ACTOR_NAMES: &[&str] = &[
    store::NAME,
    identity::NAME,
    gate_chain::NAME,
    envelope::NAME,
    cluster::NAME,
    ledger::NAME,
    secrets::NAME,
    request_records::NAME,
    INFERENCE,
    backend::edge::NAME,
    inference_router::NAME,
    gossip::NAME,
    consensus::NAME,
    pattern_memory::NAME,
    models::NAME,
    preferences::NAME,
    hunter::NAME,
    agents::NAME,
    config::NAME,
    audit::NAME,
    http::NAME,
];

/// Returns all actor names that the configuration may refer to, in start order.
pub(super) fn actor_names<'s>(servers: impl Iterator<Item = &'s str>) -> Vec<String> {
    let (before, after) = ACTOR_NAMES.split_at(
        ACTOR_NAMES
            .iter()
            .position(|name| *name == inference_router::NAME)
            .unwrap_or(ACTOR_NAMES.len()),
    );
    before.iter().copied().chain(servers).chain(after.iter().copied()).map(str::to_owned).collect()
}

/// Extra mailbox capacity beyond a backend's maximum number of concurrent requests, so that generation requests cannot
/// crowd out others, such as listing models.
const MAILBOX_HEADROOM: usize = 32;

/// Builds child specs according to the `[supervisor]` configuration.
#[derive(Clone, Debug)]
pub(super) struct ChildSpecBuilder {
    config: bizra_config::SupervisorConfig,
    drain_timeout: Duration,
    metrics: Metrics,
    events: EventBus,
}

impl ChildSpecBuilder {
    pub(super) fn new(
        config: &bizra_config::SupervisorConfig,
        drain_timeout: Duration,
        metrics: &Metrics,
        events: &EventBus,
    ) -> Self {
        Self {
            config: config.clone(),
            drain_timeout,
            metrics: metrics.clone(),
            events: events.clone(),
        }
    }

    /// Returns the child spec and address of an actor.
    pub(super) fn actor_spec<A: Actor>(
        &self,
        name: &str,
        make_actor: impl Fn() -> A + Send + Sync + 'static,
    ) -> (ChildSpec, Addr<A::Msg>) {
        self.concurrent_actor_spec(name, 0, make_actor)
    }

    /// Builds an actor's child spec and address, with a mailbox large enough for `concurrency` concurrent jobs plus other
    /// requests.
    pub(super) fn concurrent_actor_spec<A: Actor>(
        &self,
        name: &str,
        concurrency: usize,
        make_actor: impl Fn() -> A + Send + Sync + 'static,
    ) -> (ChildSpec, Addr<A::Msg>) {
        let default_capacity =
            A::MAILBOX_CAPACITY.max(concurrency.saturating_add(MAILBOX_HEADROOM));
        let mailbox_capacity =
            self.config.actor_overrides(name).waiting_max.unwrap_or(default_capacity);
        let grace = self.shutdown_grace_period(name);
        ChildSpec::for_actor(
            name,
            self.child_restart_policy(name, A::IS_CRITICAL),
            grace,
            mailbox_capacity,
            &self.metrics,
            make_actor,
        )
    }

    /// Returns the child spec of a nested supervisor over `children`.
    pub(super) fn supervisor_spec(&self, name: &str, children: ChildSet) -> ChildSpec {
        // Its children stop one after another.
        let grace = self.shutdown_grace_period(name)
            * u32::try_from(children.specs().len() + 1).unwrap_or(u32::MAX);
        nested_supervisor_spec(
            name,
            self.child_restart_policy(name, false),
            grace,
            self.supervisor_settings(),
            children,
        )
    }

    /// Returns the settings for one supervisor.
    pub(super) fn supervisor_settings(&self) -> SupervisorSettings {
        let config = &self.config;
        SupervisorSettings {
            restart_policy: SupervisorRestartPolicy {
                intensity: RestartIntensity {
                    restarts_max: config.group_max_restarts,
                    window: Duration::from_secs(config.group_within_seconds),
                },
                backoff: Backoff {
                    initial_delay: Duration::from_millis(config.backoff_min_ms),
                    delay_max: Duration::from_millis(config.backoff_max_ms),
                    stable_uptime: Duration::from_secs(config.stable_seconds),
                },
                retry_interval: Duration::from_secs(config.retry_seconds),
            },
            liveness: LivenessSettings {
                heartbeat_interval: Duration::from_millis(config.heartbeat_ms),
                heartbeat_timeout: Duration::from_millis(config.heartbeat_deadline_ms),
                start_timeout: Duration::from_secs(config.start_seconds),
            },
            metrics: self.metrics.clone(),
            events: self.events.clone(),
        }
    }

    fn child_restart_policy(&self, name: &str, is_critical: bool) -> ChildRestartPolicy {
        let overrides = self.config.actor_overrides(name);
        let window_s = overrides.within_seconds.unwrap_or(self.config.within_seconds);
        ChildRestartPolicy {
            is_critical,
            intensity: RestartIntensity {
                restarts_max: overrides.max_restarts.unwrap_or(self.config.max_restarts),
                window: Duration::from_secs(window_s),
            },
        }
    }

    fn shutdown_grace_period(&self, name: &str) -> Duration {
        let default_grace = Duration::from_secs(self.config.stop_seconds);
        // Longer than the server needs to send errors for the requests that it aborts.
        if name == http::NAME {
            self.config.http_shutdown_grace_period(self.drain_timeout) + Duration::from_secs(2)
        } else if name == cluster::NAME {
            default_grace + cluster::FINAL_UPLOAD_TIMEOUT
        } else {
            default_grace
        }
    }
}
