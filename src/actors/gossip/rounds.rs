//! Gossip rounds: probes every member once per second and answers membership requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bizra_domain::gossip::roster::{
    Roster, RosterChange, RosterEntry, SignedPeerRecord, public_key_from_peer_id,
};
use bizra_domain::gossip::wire::{
    INFERENCE_PROTOCOL, MEMBERSHIP_PROTOCOL, MODEL_COPY_PROTOCOL, MembershipRequest,
    MembershipResponse, PeerReportedState, SharedModel,
};
use bizra_domain::gossip::{FederationError, PeerUnavailableReason};
use bizra_gates::constitution::document::Penalty;
use bizra_gates::score::Score;
use bizra_gates::trust::{Reputation, SenderKey};
use bizra_os::clock;
use bizra_p2p::link::{AvailablePeer, InvalidPeerAnswer};
use bizra_p2p::{FrameStream, P2pError, P2pNetwork, relay_circuit_address};
use bizra_proof::identity::PublicKey;
use futures_util::FutureExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, warn};

use crate::actors::gossip::NAME;
use crate::actors::gossip::members::{
    EXCHANGE_TIMEOUT, GossipService, LOCAL_CALL_TIMEOUT, MemberProbeStatus, node_id,
    send_membership_request, unavailable_error,
};
use crate::actors::gossip::peer_limits::PeerRequestLimiter;
use crate::messages::addr::Deadline;
use crate::messages::event::FederationEvent;

/// Interval between probes of a member. A departure is detected after one or two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum of the exponential backoff between probes of an unresponsive member.
const BACKOFF_MAX: Duration = Duration::from_secs(15);

/// Number of gossip rounds between two usage receipts (signed totals of the work that a member did). Each receipt costs
/// both nodes a disk write.
const RECEIPT_INTERVAL_ROUNDS: u64 = 5;

/// Maximum time by which the timestamp of a member list entry may be in the future: a century, to tolerate wrong
/// clocks. The newest entry wins, so without a limit a member could make its entry impossible to replace.
const ENTRY_CLOCK_SKEW_MS_MAX: u64 = 100 * 365 * 86_400_000;

/// Consecutive failures after which a member's connections are closed, so that the next probe reconnects.
const RECONNECT_AFTER_FAILURES: u32 = 2;

/// Reputation penalty for an invalid answer, on a scale of 0 to 1. Under the default constitution, the fourth one
/// excludes the member for days.
const BAD_ANSWER_PENALTY: f64 = 0.25;

/// Maximum number of inbound streams served concurrently. Further streams are closed.
const STREAMS_MAX: usize = 256;

impl GossipService {
    /// Runs gossip rounds and serves inbound streams. Returns only if the network stops on its own or a task panics.
    pub(super) async fn run_gossip_loop(
        self: Arc<Self>,
        mut reports: mpsc::Receiver<InvalidPeerAnswer>,
    ) {
        let mut network_receiver = self.network.subscribe();
        loop {
            let Some(network) = network_receiver.borrow_and_update().clone() else {
                if network_receiver.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let (Ok(mut membership_streams), Ok(mut inference_streams), Ok(mut copy_streams)) = (
                network.accept_protocol_streams(MEMBERSHIP_PROTOCOL),
                network.accept_protocol_streams(INFERENCE_PROTOCOL),
                network.accept_protocol_streams(MODEL_COPY_PROTOCOL),
            ) else {
                return;
            };
            let (mut tasks, mut limiter) = (JoinSet::new(), PeerRequestLimiter::new());
            let mut rounds = tokio::time::interval(ROUND_INTERVAL);
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let next_stream = async {
                    tokio::select! {
                        stream = membership_streams.next() => (MEMBERSHIP_PROTOCOL, stream),
                        stream = inference_streams.next() => (INFERENCE_PROTOCOL, stream),
                        stream = copy_streams.next() => (MODEL_COPY_PROTOCOL, stream),
                    }
                };
                tokio::select! {
                    _ = network_receiver.changed() => break,
                    (protocol, stream) = next_stream => {
                        let Some((peer_id, frames)) = stream else { return };
                        let is_membership_request = protocol == MEMBERSHIP_PROTOCOL;
                        if let Some(permit) = self.admit_stream(&mut limiter, &peer_id, is_membership_request)
                            && tasks.len() < STREAMS_MAX
                        {
                            let this = Arc::clone(&self);
                            let handler = match protocol {
                                MEMBERSHIP_PROTOCOL => this.serve_membership_request(peer_id, frames).boxed(),
                                INFERENCE_PROTOCOL => this.serve_inference(peer_id, frames).boxed(),
                                _ => this.serve_model_copy(peer_id, frames).boxed(),
                            };
                            tasks.spawn(handler.map(|()| drop(permit)));
                        }
                    }
                    Some(report) = reports.recv() => {
                        tasks.spawn(Arc::clone(&self).penalize_member(report));
                    }
                    _ = rounds.tick() => {
                        self.round.fetch_add(1, Ordering::Relaxed);
                        tasks.spawn(Arc::clone(&self).run_gossip_round(network.clone()));
                    }
                    // A panic in any task fails the actor.
                    Some(Err(error)) = tasks.join_next(), if !tasks.is_empty() => {
                        if error.is_panic() {
                            return;
                        }
                    }
                }
            }
        }
    }

    /// Admits an inbound stream unless the peer exceeds its rate limit. A member that floods loses reputation.
    fn admit_stream(
        &self,
        limiter: &mut PeerRequestLimiter,
        peer_id: &str,
        is_membership_request: bool,
    ) -> Option<Arc<()>> {
        let limit_error = match limiter.try_acquire(peer_id, is_membership_request) {
            Ok(permit) => return Some(permit),
            Err(limit_error) => limit_error,
        };
        self.rejected_count.fetch_add(1, Ordering::Relaxed);
        let slot = self.lock_probe_statuses().get(peer_id).and_then(|status| status.slot);
        let slot =
            slot.filter(|_| limit_error.should_report).map(|slot| &self.actor.peer_slots[slot]);
        if let Some((slot, peer)) = slot.and_then(|slot| Some((slot, slot.current_peer()?))) {
            let reason = "the peer exceeded this node's limit on requests".to_owned();
            slot.report_invalid_answer(InvalidPeerAnswer { peer_id: peer.peer_id.clone(), reason });
        }
        None
    }

    /// Runs one gossip round: renews this node's signed peer record and probes every member that is due.
    async fn run_gossip_round(self: Arc<Self>, network: P2pNetwork) {
        let deadline = Deadline::after(LOCAL_CALL_TIMEOUT);
        match self.own_peer_record(&network, deadline).await {
            Ok(peer_record) => {
                let result = self
                    .update_persisted_state(|persisted| {
                        persisted.roster.update_peer_record(peer_record).map_err(unavailable_error)
                    })
                    .await;
                if let Err(error) = result {
                    warn!(actor = NAME, %error, "failed to store this node's signed peer record");
                }
            }
            Err(error) => {
                debug!(actor = NAME, %error, "failed to renew this node's signed peer record")
            }
        }
        self.refresh_shared_models(deadline).await;
        let roster = self.roster().await;
        if roster.members().count() <= 1 {
            self.try_close_network_if_unused().await;
        }
        self.report_unreachable_members().await;
        let (own_peer_id, digest, now) = (network.peer_id(), roster.digest(), Instant::now());
        let relays = self.find_and_reserve_relays(&network, &roster);
        let mut probes = JoinSet::new();
        for member in roster.members().filter(|member| member.record.peer_id != own_peer_id) {
            let mut statuses = self.lock_probe_statuses();
            let status = statuses.entry(member.record.peer_id.clone()).or_default();
            if status.is_probing || status.next_probe_at.is_some_and(|next| next > now) {
                continue;
            }
            status.is_probing = true;
            let (service, network) = (Arc::clone(&self), network.clone());
            let (peer_record, digest, relays) =
                (member.record.clone(), digest.clone(), relays.clone());
            probes.spawn(service.probe_member(network, peer_record, digest, relays));
        }
        while let Some(result) = probes.join_next().await {
            // A probe that panicked leaves `is_probing` set, which only a restart of the actor clears.
            if let Err(error) = result
                && error.is_panic()
            {
                std::panic::resume_unwind(error.into_panic());
            }
        }
    }

    /// Returns the directly connected members that can act as relays, as (peer id, address). If some members are not
    /// directly reachable, also makes a circuit relay reservation with each relay.
    fn find_and_reserve_relays(
        &self,
        network: &P2pNetwork,
        roster: &Roster,
    ) -> Vec<(String, String)> {
        network.set_relay_allowlist(roster.members().map(|member| member.record.peer_id.as_str()));
        let (own_peer_id, statuses) = (network.peer_id(), self.lock_probe_statuses());
        let others = roster
            .members()
            .map(|member| &member.record)
            .filter(|peer_record| peer_record.peer_id != own_peer_id);
        let (direct, indirect): (Vec<_>, Vec<_>) = others.partition(|peer_record| {
            let is_alive =
                |status: &MemberProbeStatus| status.failures == 0 && status.state.is_some();
            statuses.get(&peer_record.peer_id).is_some_and(is_alive)
                && !network.is_relayed(&peer_record.peer_id)
        });
        let to_relay = |peer_record: &&SignedPeerRecord| {
            Some((peer_record.peer_id.clone(), peer_record.addresses.first()?.clone()))
        };
        let relays: Vec<_> = direct.iter().filter_map(to_relay).collect();
        if !indirect.is_empty() {
            relays.iter().for_each(|(peer_id, address)| network.reserve_relay(peer_id, address));
        }
        relays
    }

    /// Refreshes the list of models offered to members: available models of shared backends, excluding the demo model.
    async fn refresh_shared_models(&self, deadline: Deadline) {
        if self.actor.config.parallel == 0 {
            return;
        }
        let inference = &self.actor.inference;
        if let (Ok(models), Ok(backends)) =
            tokio::join!(inference.models(deadline), inference.backends(deadline))
        {
            let is_shared = |name: &str| backends.iter().any(|it| it.name == name && it.is_shared);
            let shared = models
                .into_iter()
                .filter(|it| it.is_available && !it.is_demo && is_shared(&it.backend));
            let shared = shared.map(SharedModel::from).collect();
            *self.shared_models.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = shared;
        }
    }

    async fn probe_member(
        self: Arc<Self>,
        network: P2pNetwork,
        peer_record: SignedPeerRecord,
        roster_digest: String,
        relays: Vec<(String, String)>,
    ) {
        let (mut started_at, request) =
            (Instant::now(), MembershipRequest::Sync { digest: roster_digest });
        let connection = network.preferred_connection(&peer_record.peer_id);
        let mut response = send_membership_request(
            &network,
            &peer_record.peer_id,
            &peer_record.addresses,
            &request,
        )
        .await;
        // The member may have restarted meanwhile. Then the failure is that of its previous process.
        let is_replaced = connection
            .zip(network.preferred_connection(&peer_record.peer_id))
            .is_some_and(|(old, new)| old != new);
        if response.is_err() && is_replaced {
            started_at = Instant::now();
            response = send_membership_request(
                &network,
                &peer_record.peer_id,
                &peer_record.addresses,
                &request,
            )
            .await;
        }
        // A relay does not help if the peer is connected but silent.
        if response
            .as_ref()
            .is_err_and(|error| error.failure_kind() != PeerUnavailableReason::Other)
        {
            let relay_addresses = relays.iter().filter(|(relay, _)| *relay != peer_record.peer_id);
            let relay_addresses: Vec<_> = relay_addresses
                .map(|(relay, address)| relay_circuit_address(relay, address))
                .collect();
            let retry_started_at = Instant::now();
            // On failure, keep the direct error: it is more informative than the relay error.
            if !relay_addresses.is_empty()
                && let Ok(relayed_response) = send_membership_request(
                    &network,
                    &peer_record.peer_id,
                    &relay_addresses,
                    &request,
                )
                .await
            {
                (started_at, response) = (retry_started_at, Ok(relayed_response));
            }
        }
        match response {
            Ok(MembershipResponse::State(state)) => {
                self.on_probe_success(&network, &peer_record, state, started_at.elapsed()).await;
                if self.round.load(Ordering::Relaxed).is_multiple_of(RECEIPT_INTERVAL_ROUNDS) {
                    self.send_usage_receipt(&network, &peer_record).await;
                }
            }
            Ok(MembershipResponse::Countersigned { .. }) => self.on_probe_failure(
                &network,
                &peer_record,
                PeerUnavailableReason::Other,
                "the member sent an unexpected response".to_owned(),
            ),
            Ok(MembershipResponse::Done { members }) => {
                self.merge_roster(&network, &peer_record.peer_id, members).await;
                // The probed member will learn of the rejoin from the member that readmitted this node.
                let reason =
                    "the member does not know yet that this node has rejoined the federation"
                        .to_owned();
                self.on_probe_failure(&network, &peer_record, PeerUnavailableReason::Other, reason);
            }
            Ok(MembershipResponse::Refused { reason }) => {
                self.on_probe_failure(
                    &network,
                    &peer_record,
                    PeerUnavailableReason::Refuses,
                    reason,
                );
            }
            Err(error) => self.on_probe_failure(
                &network,
                &peer_record,
                error.failure_kind(),
                error.to_string(),
            ),
        }
        self.report_unreachable_members().await;
    }

    /// Records a successful probe and makes the member available to the router, unless it is distrusted or has no
    /// models.
    async fn on_probe_success(
        &self,
        network: &P2pNetwork,
        peer_record: &SignedPeerRecord,
        mut state: PeerReportedState,
        rtt: Duration,
    ) {
        if let Some(address) = state.observed_address.take() {
            network.add_observed_address(&address);
        }
        if let Some(members) = state.members.take() {
            self.merge_roster(network, &peer_record.peer_id, members).await;
        }
        let roster = self.roster().await;
        // The member may have been removed meanwhile, or have a new peer record.
        let Some(RosterEntry { record: current_record, .. }) = roster.member(&peer_record.peer_id)
        else {
            return;
        };
        let Ok(public_key) = PublicKey::from_hex(&current_record.public_key) else { return };
        let trust_policy = self.actor.gates.constitution().document().trust;
        let (now_ms, keys) = (clock::now_ms(), reputation_keys(current_record));
        let reputation = self.actor.store.run_blocking(move |store| {
            let reputations =
                keys.iter().map(|key| store.reputation(key)).collect::<Result<Vec<_>, _>>()?;
            let worst = reputations.into_iter().min_by_key(|it| {
                (
                    it.block_reason(now_ms, &trust_policy).is_none(),
                    it.trust_at(now_ms, &trust_policy),
                )
            });
            Ok(worst.unwrap_or(Reputation::FULL))
        });
        let reputation = reputation.await;
        let (trust, exclusion_reason) = match reputation {
            Ok(reputation) => (
                Some(reputation.trust_at(now_ms, &trust_policy).value()),
                reputation.block_reason(now_ms, &trust_policy).map(|reason| reason.to_string()),
            ),
            Err(error) => (None, Some(error.to_string())),
        };
        let checks = self.peer_spot_check_results(&current_record.peer_id).await;
        let reputation = trust.map(|trust| trust * checks.reputation());
        let exclusion_reason = exclusion_reason.or_else(|| checks.flag_reason());
        let peer = AvailablePeer {
            public_key,
            name: current_record.name.clone(),
            peer_id: current_record.peer_id.clone(),
            addresses: current_record.addresses.clone(),
            network: network.clone(),
            models: state.models.clone(),
            seen_ms: clock::now_unsigned_ms(),
        };
        let was_unreachable = {
            let mut statuses = self.lock_probe_statuses();
            let used_slots: Vec<usize> =
                statuses.values().filter_map(|status| status.slot).collect();
            let Some(status) = statuses.get_mut(&current_record.peer_id) else { return };
            let free_slot =
                (0..self.actor.peer_slots.len()).find(|slot| !used_slots.contains(slot));
            status.slot = status.slot.or(free_slot);
            if let Some(slot) = status.slot {
                let is_routable = exclusion_reason.is_none() && !peer.models.is_empty();
                self.actor.peer_slots[slot].set_current_peer(is_routable.then_some(peer));
            }
            let was_unreachable = status.failures > 0 || status.state.is_none();
            let half_rtt_ms = i64::try_from(rtt.as_millis() / 2).unwrap_or_default();
            *status = MemberProbeStatus {
                slot: status.slot,
                clock_ahead_ms: Some(state.clock_ms.saturating_sub(now_ms - half_rtt_ms)),
                last_seen_ms: clock::now_unsigned_ms(),
                rtt: Some(rtt),
                state: Some(state),
                bad_answers: status.bad_answers,
                reputation,
                exclusion_reason,
                ..MemberProbeStatus::default()
            };
            was_unreachable
        };
        if was_unreachable {
            let (node_id, name) = (node_id(current_record), current_record.name.clone());
            self.publish_event(FederationEvent::Reachable { node_id, name });
        }
    }

    async fn merge_roster(
        &self,
        network: &P2pNetwork,
        sender_peer_id: &str,
        mut members: Vec<RosterEntry>,
    ) {
        members.retain(|entry| entry.version <= clock::now_unsigned_ms() + ENTRY_CLOCK_SKEW_MS_MAX);
        let is_validator = self.load_validator_predicate().await;
        members.retain(|entry| entry.is_member || !is_validator(&entry.record.peer_id));
        let own_peer_id = network.peer_id();
        self.detect_duplicate_identity(&own_peer_id, &members).await;
        let update = self.update_persisted_state(|persisted| {
            let mut roster = persisted.roster.clone();
            let mut changes = roster.merge(members, sender_peer_id);
            changes.extend(roster.cascade_removals_to_invitees(is_validator));
            if roster.member(&own_peer_id).is_some() {
                if changes.iter().any(|change| matches!(change, RosterChange::Left(_))) {
                    persisted.revoke_invitations();
                }
                persisted.roster = roster;
                return Ok(Some(changes));
            }
            Ok(None)
        });
        match update.await {
            Ok(Some(changes)) => self.publish_roster_changes(changes),
            Ok(None) => self.on_removed_from_federation().await,
            Err(error) => {
                warn!(actor = NAME, %error, "failed to store the federation's member list")
            }
        }
    }

    /// Detects another node running with this node's keys. Both would advertise their addresses, and peers would follow
    /// the most recent.
    async fn detect_duplicate_identity(&self, local_peer_id: &str, members: &[RosterEntry]) {
        let roster = self.roster().await;
        let Some(own_entry) = roster.member(local_peer_id) else { return };
        let mut own_records =
            members.iter().map(|member| &member.record).filter(|it| it.peer_id == local_peer_id);
        // This node stores its own peer record before gossiping it, so a newer version must come from another node.
        if let Some(peer_record) =
            own_records.find(|peer_record| peer_record.version > own_entry.record.version)
            && peer_record.verify().is_ok()
        {
            self.actor
                .store
                .record_duplicate_node(i64::try_from(peer_record.version).unwrap_or(i64::MAX));
        }
    }

    async fn on_removed_from_federation(&self) {
        warn!(actor = NAME, "this node was removed from the federation");
        if let Err(error) = self.reset_federation().await {
            warn!(actor = NAME, %error, "failed to clear the federation state");
        }
    }

    /// Records a failed probe, backs off, and removes the member from routing.
    fn on_probe_failure(
        &self,
        network: &P2pNetwork,
        peer_record: &SignedPeerRecord,
        failure_kind: PeerUnavailableReason,
        reason: String,
    ) {
        let (was_reachable, failures) = {
            let mut statuses = self.lock_probe_statuses();
            let Some(status) = statuses.get_mut(&peer_record.peer_id) else { return };
            let was_reachable = status.failures == 0 && status.state.is_some();
            status.failures = status.failures.saturating_add(1);
            status.is_probing = false;
            status.last_error = Some((failure_kind, reason.clone()));
            let backoff =
                ROUND_INTERVAL * 2_u32.saturating_pow(status.failures.saturating_sub(1).min(8));
            status.next_probe_at =
                Some(Instant::now() + backoff.min(BACKOFF_MAX) - ROUND_INTERVAL / 2);
            if let Some(slot) = status.slot {
                self.actor.peer_slots[slot].set_current_peer(None);
            }
            (was_reachable, status.failures)
        };
        // The connection may be dead without the OS noticing. A member that is merely busy gets a second probe first.
        if failures >= RECONNECT_AFTER_FAILURES {
            network.disconnect(&peer_record.peer_id);
        }
        if was_reachable {
            let (node_id, name) = (node_id(peer_record), peer_record.name.clone());
            debug!(actor = NAME, node_id, name, reason, "member is not responding");
            self.publish_event(FederationEvent::Unreachable { node_id, name, reason });
        }
    }

    /// Serves one membership request from another node.
    async fn serve_membership_request(self: Arc<Self>, from: String, mut frames: FrameStream) {
        let exchange = async {
            let request: MembershipRequest = frames.receive_request().await?;
            let response = self.handle_membership_request(&from, request).await;
            if matches!(response, MembershipResponse::Refused { .. }) {
                self.rejected_count.fetch_add(1, Ordering::Relaxed);
            }
            frames.send(&response).await?;
            // Wait until the peer has read the response and closed the stream.
            let _ = frames.receive::<serde::de::IgnoredAny>().await;
            Ok::<_, P2pError>(())
        };
        if !matches!(tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await, Ok(Ok(()))) {
            self.rejected_count.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn handle_membership_request(
        &self,
        sender_peer_id: &str,
        request: MembershipRequest,
    ) -> MembershipResponse {
        let refuse = |reason: String| MembershipResponse::Refused { reason };
        let (secret, peer_record) = match request {
            MembershipRequest::Join { secret, record: peer_record } => (secret, peer_record),
            MembershipRequest::Sync { digest } => {
                return self.roster_sync_response(sender_peer_id, &digest).await;
            }
            MembershipRequest::Removed if self.roster().await.is_admin(sender_peer_id) => {
                let own_peer_id =
                    self.network.borrow().as_ref().map(P2pNetwork::peer_id).unwrap_or_default();
                if self.load_validator_predicate().await(&own_peer_id) {
                    return refuse(
                        "this node is a validator and cannot be removed by a member".to_owned(),
                    );
                }
                self.on_removed_from_federation().await;
                return MembershipResponse::Done { members: Vec::new() };
            }
            MembershipRequest::Removed => {
                return refuse("the sender is not an admin and cannot remove members".to_owned());
            }
            MembershipRequest::Acknowledge { receipt } => {
                let signed = self.countersign_usage_receipt(sender_peer_id, *receipt).await;
                return signed.unwrap_or_else(|| refuse("invalid usage receipt".to_owned()));
            }
            MembershipRequest::Leave { entry } => {
                let update = self.update_persisted_state(|persisted| {
                    let is_valid_self_removal = persisted.roster.member(sender_peer_id).is_some()
                        && entry.record.peer_id == sender_peer_id
                        && !entry.is_member
                        && entry.version <= clock::now_unsigned_ms() + ENTRY_CLOCK_SKEW_MS_MAX;
                    Ok(if is_valid_self_removal {
                        persisted.roster.merge(vec![*entry], sender_peer_id)
                    } else {
                        Vec::new()
                    })
                });
                return match update.await {
                    Ok(changes) if changes.is_empty() => {
                        refuse("the sender is not a member".to_owned())
                    }
                    Ok(changes) => {
                        self.publish_roster_changes(changes);
                        MembershipResponse::Done { members: Vec::new() }
                    }
                    Err(error) => refuse(error.to_string()),
                };
            }
        };
        match self.admit_invited_node(sender_peer_id, &secret, peer_record).await {
            Ok(response) => response,
            // The requester adds its own "refused" prefix.
            Err(FederationError::JoinRefused(reason)) => refuse(reason),
            Err(error) => refuse(error.to_string()),
        }
    }

    async fn roster_sync_response(
        &self,
        peer_id: &str,
        peer_roster_digest: &str,
    ) -> MembershipResponse {
        let roster = self.roster().await;
        if roster.member(peer_id).is_none() {
            let Some(peer_entry) = roster.entry(peer_id) else {
                let reason = "the sender is not a member of this node's federation".to_owned();
                return MembershipResponse::Refused { reason };
            };
            let mut members = roster.entries();
            // An unsigned removal was cascaded from one that an admin signed, so send all removals as proof.
            members.retain(|entry| {
                entry == peer_entry || peer_entry.signature.is_none() && !entry.is_member
            });
            return MembershipResponse::Done { members };
        }
        if let Some(status) = self.lock_probe_statuses().get_mut(peer_id) {
            // The member is evidently up, so cancel its probe backoff.
            status.next_probe_at = None;
        }
        let models =
            self.shared_models.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
        MembershipResponse::State(PeerReportedState {
            members: (roster.digest() != peer_roster_digest).then(|| roster.entries()),
            agent_version: concat!("bizra-omega/", env!("CARGO_PKG_VERSION")).to_owned(),
            clock_ms: clock::now_ms(),
            models,
            observed_address: self
                .network
                .borrow()
                .as_ref()
                .and_then(|it| it.peer_remote_address(peer_id)),
        })
    }

    /// Lowers the reputation of a member that was reported for an invalid answer or flooding.
    async fn penalize_member(self: Arc<Self>, report: InvalidPeerAnswer) {
        let (roster, InvalidPeerAnswer { peer_id, reason }) = (self.roster().await, report);
        let (Some(member), Some(key)) =
            (roster.member(&peer_id), public_key_from_peer_id(&peer_id))
        else {
            return;
        };
        let node_id = node_id(&member.record);
        warn!(
            actor = NAME,
            node_id, reason, "lowering member reputation for an invalid answer or flooding"
        );
        self.rejected_count.fetch_add(1, Ordering::Relaxed);
        let amount = Score::try_from(BAD_ANSWER_PENALTY).unwrap_or(Score::ONE);
        let penalties = vec![Penalty::Trust { amount }];
        let (sender, trust_policy) =
            (*key.as_bytes(), self.actor.gates.constitution().document().trust);
        let result =
            self.actor.store.penalize(sender, penalties, trust_policy, clock::now_ms()).await;
        if let Err(error) = result {
            warn!(actor = NAME, %error, "failed to store a peer's reputation penalty");
        }
        if let Some(status) = self.lock_probe_statuses().get_mut(&peer_id) {
            status.bad_answers += 1;
        }
        self.publish_event(FederationEvent::BadAnswer { node_id, reason });
    }
}

/// Returns the public keys under which a member's reputation is stored: its libp2p transport key, penalized for invalid
/// answers, and its signing key, penalized for envelopes that the gates reject. The transport key cannot be changed
/// without a new invitation.
pub(super) fn reputation_keys(peer_record: &SignedPeerRecord) -> Vec<SenderKey> {
    let keys = [
        public_key_from_peer_id(&peer_record.peer_id),
        PublicKey::from_hex(&peer_record.public_key).ok(),
    ];
    keys.iter().flatten().map(|key| *key.as_bytes()).collect()
}
