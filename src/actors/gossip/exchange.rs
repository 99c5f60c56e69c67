//! Gossip rounds: probes every member once per second and answers membership requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bizra_domain::gossip::roster::{
    Roster, RosterChange, RosterEntry, SignedPeerRecord, public_key_from_peer_id,
};
use bizra_domain::gossip::wire::{
    COPY_PROTOCOL, MEMBERSHIP_PROTOCOL, MembershipRequest, MembershipResponse, PeerReportedState,
    SharedModel, WORK_PROTOCOL,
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
use crate::actors::gossip::visitors::PeerRequestLimiter;
use crate::messages::addr::Deadline;
use crate::messages::event::FederationEvent;

/// Interval between probes of a member. A departure is detected after one or two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum of the exponential backoff between probes of an unresponsive member.
const BACKOFF_MAX: Duration = Duration::from_secs(15);

/// Number of gossip rounds between two usage receipts (signed totals of the work that a member did). Each receipt costs
/// both nodes a disk write.
const RECEIPT_ROUNDS: u64 = 5;

/// Maximum time by which the timestamp of a member list entry may be in the future: a century, to tolerate wrong
/// clocks. The newest entry wins, so without a limit a member could make its entry impossible to replace.
const AHEAD_MS_MAX: u64 = 100 * 365 * 86_400_000;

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
        let mut opened = self.network.subscribe();
        loop {
            let Some(network) = opened.borrow_and_update().clone() else {
                if opened.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let (Ok(mut questions), Ok(mut prompts), Ok(mut copies)) = (
                network.accept_protocol_streams(MEMBERSHIP_PROTOCOL),
                network.accept_protocol_streams(WORK_PROTOCOL),
                network.accept_protocol_streams(COPY_PROTOCOL),
            ) else {
                return;
            };
            let (mut tasks, mut visitors) = (JoinSet::new(), PeerRequestLimiter::new());
            let mut rounds = tokio::time::interval(ROUND_INTERVAL);
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                let arrived = async {
                    tokio::select! {
                        stream = questions.next() => (MEMBERSHIP_PROTOCOL, stream),
                        stream = prompts.next() => (WORK_PROTOCOL, stream),
                        stream = copies.next() => (COPY_PROTOCOL, stream),
                    }
                };
                tokio::select! {
                    _ = opened.changed() => break,
                    (protocol, stream) = arrived => {
                        let Some((peer_id, frames)) = stream else { return };
                        let is_question = protocol == MEMBERSHIP_PROTOCOL;
                        if let Some(visit) = self.admit_stream(&mut visitors, &peer_id, is_question)
                            && tasks.len() < STREAMS_MAX
                        {
                            let this = Arc::clone(&self);
                            let served = match protocol {
                                MEMBERSHIP_PROTOCOL => this.serve_membership_request(peer_id, frames).boxed(),
                                WORK_PROTOCOL => this.serve_inference(peer_id, frames).boxed(),
                                _ => this.serve_model_copy(peer_id, frames).boxed(),
                            };
                            tasks.spawn(served.map(|()| drop(visit)));
                        }
                    }
                    Some(bad) = reports.recv() => {
                        tasks.spawn(Arc::clone(&self).penalize_member(bad));
                    }
                    _ = rounds.tick() => {
                        self.round.fetch_add(1, Ordering::Relaxed);
                        tasks.spawn(Arc::clone(&self).run_gossip_round(network.clone()));
                    }
                    // A panic in any task fails the actor.
                    Some(Err(ended)) = tasks.join_next(), if !tasks.is_empty() => {
                        if ended.is_panic() {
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
        let flood = match limiter.try_acquire(peer_id, is_membership_request) {
            Ok(visit) => return Some(visit),
            Err(flood) => flood,
        };
        self.refused.fetch_add(1, Ordering::Relaxed);
        let place = self.lock_probe_statuses().get(peer_id).and_then(|sight| sight.slot);
        let place =
            place.filter(|_| flood.should_report).map(|place| &self.actor.peer_slots[place]);
        if let Some((place, link)) = place.and_then(|place| Some((place, place.current_peer()?))) {
            let reason = "the peer exceeded this node's limit on requests".to_owned();
            place
                .report_invalid_answer(InvalidPeerAnswer { peer_id: link.peer_id.clone(), reason });
        }
        None
    }

    /// Runs one gossip round: renews this node's signed peer record and probes every member that is due.
    async fn run_gossip_round(self: Arc<Self>, network: P2pNetwork) {
        let deadline = Deadline::after(LOCAL_CALL_TIMEOUT);
        match self.own_peer_record(&network, deadline).await {
            Ok(card) => {
                let renewed = self
                    .update_persisted_state(|kept| {
                        kept.roster.update_peer_record(card).map_err(unavailable_error)
                    })
                    .await;
                if let Err(error) = renewed {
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
        let (own, digest, now) = (network.peer_id(), roster.digest(), Instant::now());
        let detours = self.find_relays(&network, &roster);
        let mut asked = JoinSet::new();
        for member in roster.members().filter(|member| member.card.peer_id != own) {
            let mut sights = self.lock_probe_statuses();
            let sight = sights.entry(member.card.peer_id.clone()).or_default();
            if sight.is_probing || sight.next_probe_at.is_some_and(|next| next > now) {
                continue;
            }
            sight.is_probing = true;
            let (federation, network) = (Arc::clone(&self), network.clone());
            let (card, digest, detours) = (member.card.clone(), digest.clone(), detours.clone());
            asked.spawn(federation.probe_member(network, card, digest, detours));
        }
        while asked.join_next().await.is_some() {}
    }

    /// Returns the directly connected members that can act as relays, as (peer id, address). If some members are not
    /// directly reachable, also makes a circuit relay reservation with each relay.
    fn find_relays(&self, network: &P2pNetwork, roster: &Roster) -> Vec<(String, String)> {
        network.set_relay_allowlist(roster.members().map(|member| member.card.peer_id.as_str()));
        let (own, sights) = (network.peer_id(), self.lock_probe_statuses());
        let others = roster.members().map(|member| &member.card).filter(|card| card.peer_id != own);
        let (direct, apart): (Vec<_>, Vec<_>) = others.partition(|card| {
            let is_alive = |sight: &MemberProbeStatus| sight.failures == 0 && sight.state.is_some();
            sights.get(&card.peer_id).is_some_and(is_alive) && !network.is_relayed(&card.peer_id)
        });
        let address = |card: &&SignedPeerRecord| {
            Some((card.peer_id.clone(), card.addresses.first()?.clone()))
        };
        let detours: Vec<_> = direct.iter().filter_map(address).collect();
        if !apart.is_empty() {
            detours.iter().for_each(|(peer_id, address)| network.reserve_relay(peer_id, address));
        }
        detours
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
            let own = models
                .into_iter()
                .filter(|it| it.is_available && !it.is_demo && is_shared(&it.backend));
            let own = own.map(SharedModel::from).collect();
            *self.shared_models.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = own;
        }
    }

    async fn probe_member(
        self: Arc<Self>,
        network: P2pNetwork,
        peer_record: SignedPeerRecord,
        roster_digest: String,
        relays: Vec<(String, String)>,
    ) {
        let (mut began, question) =
            (Instant::now(), MembershipRequest::Sync { digest: roster_digest });
        let connection = network.preferred_connection(&peer_record.peer_id);
        let mut answer = send_membership_request(
            &network,
            &peer_record.peer_id,
            &peer_record.addresses,
            &question,
        )
        .await;
        // The member may have restarted meanwhile. Then the failure is that of its previous process.
        let is_replaced = connection
            .zip(network.preferred_connection(&peer_record.peer_id))
            .is_some_and(|(old, new)| old != new);
        if answer.is_err() && is_replaced {
            began = Instant::now();
            answer = send_membership_request(
                &network,
                &peer_record.peer_id,
                &peer_record.addresses,
                &question,
            )
            .await;
        }
        // A relay does not help if the peer is connected but silent.
        if answer.as_ref().is_err_and(|error| error.failure_kind() != PeerUnavailableReason::Other)
        {
            let through = relays.iter().filter(|(relay, _)| *relay != peer_record.peer_id);
            let through: Vec<_> =
                through.map(|(relay, address)| relay_circuit_address(relay, address)).collect();
            let again = Instant::now();
            // On failure, keep the direct error: it is more informative than the relay error.
            if !through.is_empty()
                && let Ok(state) =
                    send_membership_request(&network, &peer_record.peer_id, &through, &question)
                        .await
            {
                (began, answer) = (again, Ok(state));
            }
        }
        match answer {
            Ok(MembershipResponse::State(state)) => {
                self.on_probe_success(&network, &peer_record, state, began.elapsed()).await;
                if self.round.load(Ordering::Relaxed).is_multiple_of(RECEIPT_ROUNDS) {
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
                // The member that readmitted this node will inform it.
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
            network.add_own_observed_address(&address);
        }
        if let Some(members) = state.members.take() {
            self.merge_roster(network, &peer_record.peer_id, members).await;
        }
        let roster = self.roster().await;
        // The member may have been removed meanwhile, or have a new card.
        let Some(RosterEntry { card, .. }) = roster.member(&peer_record.peer_id) else { return };
        let Ok(public_key) = PublicKey::from_hex(&card.public_key) else { return };
        let terms = self.actor.gates.constitution().document().trust;
        let (now_ms, keys) = (clock::now_ms(), public_keys_for_reputation_lookup(card));
        let standing = self.actor.store.run_blocking(move |store| {
            let all =
                keys.iter().map(|key| store.reputation(key)).collect::<Result<Vec<_>, _>>()?;
            let worst = all.into_iter().min_by_key(|it| {
                (it.block_reason(now_ms, &terms).is_none(), it.trust_at(now_ms, &terms))
            });
            Ok(worst.unwrap_or(Reputation::FULL))
        });
        let standing = standing.await;
        let (trust, distrust) = match standing {
            Ok(standing) => (
                Some(standing.trust_at(now_ms, &terms).value()),
                standing.block_reason(now_ms, &terms).map(|refusal| refusal.to_string()),
            ),
            Err(error) => (None, Some(error.to_string())),
        };
        let checks = self.peer_spot_check_results(&card.peer_id).await;
        let trust = trust.map(|trust| trust * checks.reputation());
        let distrust = distrust.or_else(|| checks.flag_reason());
        let link = AvailablePeer {
            public_key,
            name: card.name.clone(),
            peer_id: card.peer_id.clone(),
            addresses: card.addresses.clone(),
            network: network.clone(),
            models: state.models.clone(),
            seen_ms: clock::now_unsigned_ms(),
        };
        let was_lost = {
            let mut sights = self.lock_probe_statuses();
            let taken: Vec<usize> = sights.values().filter_map(|sight| sight.slot).collect();
            let Some(sight) = sights.get_mut(&card.peer_id) else { return };
            let free = (0..self.actor.peer_slots.len()).find(|place| !taken.contains(place));
            sight.slot = sight.slot.or(free);
            if let Some(place) = sight.slot {
                let is_asked = distrust.is_none() && !link.models.is_empty();
                self.actor.peer_slots[place].set_current_peer(is_asked.then_some(link));
            }
            let was_lost = sight.failures > 0 || sight.state.is_none();
            let half = i64::try_from(rtt.as_millis() / 2).unwrap_or_default();
            *sight = MemberProbeStatus {
                slot: sight.slot,
                clock_ahead_ms: Some(state.clock_ms + half - now_ms),
                last_seen_ms: clock::now_unsigned_ms(),
                rtt: Some(rtt),
                state: Some(state),
                bad_answers: sight.bad_answers,
                trust,
                distrust,
                ..MemberProbeStatus::default()
            };
            was_lost
        };
        if was_lost {
            let (node_id, name) = (node_id(card), card.name.clone());
            self.publish_event(FederationEvent::Reached { node_id, name });
        }
    }

    async fn merge_roster(
        &self,
        network: &P2pNetwork,
        sender_peer_id: &str,
        mut members: Vec<RosterEntry>,
    ) {
        members.retain(|entry| entry.version <= clock::now_unsigned_ms() + AHEAD_MS_MAX);
        let has_vote = self.load_is_validator_predicate().await;
        members.retain(|entry| entry.is_member || !has_vote(&entry.card.peer_id));
        let own = network.peer_id();
        self.detect_other_node_using_own_keys(&own, &members).await;
        let merged = self.update_persisted_state(|kept| {
            let mut roster = kept.roster.clone();
            let mut changes = roster.merge(members, sender_peer_id);
            changes.extend(roster.cascade_removals_to_invitees(has_vote));
            if roster.member(&own).is_some() {
                if changes.iter().any(|change| matches!(change, RosterChange::Left(_))) {
                    kept.revoke_invitations();
                }
                kept.roster = roster;
                return Ok(Some(changes));
            }
            Ok(None)
        });
        match merged.await {
            Ok(Some(changes)) => self.publish_roster_changes(changes),
            Ok(None) => self.on_removed_from_federation().await,
            Err(error) => {
                warn!(actor = NAME, %error, "failed to store the federation's member list")
            }
        }
    }

    /// Detects another node running with this node's keys. Both would advertise their addresses, and peers would follow
    /// the most recent.
    async fn detect_other_node_using_own_keys(&self, local_peer_id: &str, members: &[RosterEntry]) {
        let roster = self.roster().await;
        let Some(known) = roster.member(local_peer_id) else { return };
        let mut own_cards =
            members.iter().map(|member| &member.card).filter(|it| it.peer_id == local_peer_id);
        // This node's own card is stored in its roster before it is gossiped.
        if let Some(card) = own_cards.find(|card| card.version > known.card.version)
            && card.verify().is_ok()
        {
            self.actor
                .store
                .record_other_node_using_own_key(i64::try_from(card.version).unwrap_or(i64::MAX));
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
        let (was_there, failures) = {
            let mut sights = self.lock_probe_statuses();
            let Some(sight) = sights.get_mut(&peer_record.peer_id) else { return };
            let was_there = sight.failures == 0 && sight.state.is_some();
            sight.failures = sight.failures.saturating_add(1);
            sight.is_probing = false;
            sight.last_error = Some((failure_kind, reason.clone()));
            let pause =
                ROUND_INTERVAL * 2_u32.saturating_pow(sight.failures.saturating_sub(1).min(8));
            sight.next_probe_at =
                Some(Instant::now() + pause.min(BACKOFF_MAX) - ROUND_INTERVAL / 2);
            if let Some(place) = sight.slot {
                self.actor.peer_slots[place].set_current_peer(None);
            }
            (was_there, sight.failures)
        };
        // The connection may be dead without the OS noticing. A member that is merely busy gets a second probe first.
        if failures >= RECONNECT_AFTER_FAILURES {
            network.disconnect(&peer_record.peer_id);
        }
        if was_there {
            let (node_id, name) = (node_id(peer_record), peer_record.name.clone());
            debug!(actor = NAME, node_id, name, reason, "member is not responding");
            self.publish_event(FederationEvent::Lost { node_id, name, reason });
        }
    }

    /// Serves one membership request from another node.
    async fn serve_membership_request(self: Arc<Self>, from: String, mut frames: FrameStream) {
        let exchange = async {
            let question: MembershipRequest = frames.receive_request().await?;
            let answer = self.handle_membership_request(&from, question).await;
            if matches!(answer, MembershipResponse::Refused { .. }) {
                self.refused.fetch_add(1, Ordering::Relaxed);
            }
            frames.send(&answer).await?;
            // Wait until the peer has read the response and closed the stream.
            let _ = frames.receive::<serde::de::IgnoredAny>().await;
            Ok::<_, P2pError>(())
        };
        if !matches!(tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await, Ok(Ok(()))) {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
    }

    async fn handle_membership_request(
        &self,
        sender_peer_id: &str,
        request: MembershipRequest,
    ) -> MembershipResponse {
        let refused = |reason: String| MembershipResponse::Refused { reason };
        let (secret, card) = match request {
            MembershipRequest::Join { secret, card } => (secret, card),
            MembershipRequest::Sync { digest } => {
                return self.roster_sync_response(sender_peer_id, &digest).await;
            }
            MembershipRequest::Removed if self.roster().await.is_admin(sender_peer_id) => {
                let own =
                    self.network.borrow().as_ref().map(P2pNetwork::peer_id).unwrap_or_default();
                if self.load_is_validator_predicate().await(&own) {
                    return refused(
                        "this node is a validator and cannot be removed by a member".to_owned(),
                    );
                }
                self.on_removed_from_federation().await;
                return MembershipResponse::Done { members: Vec::new() };
            }
            MembershipRequest::Removed => {
                return refused("the sender is not an admin and cannot remove members".to_owned());
            }
            MembershipRequest::Acknowledge { receipt } => {
                let signed = self.countersign_usage_receipt(sender_peer_id, *receipt).await;
                return signed.unwrap_or_else(|| refused("invalid receipt".to_owned()));
            }
            MembershipRequest::Leave { entry } => {
                let left = self.update_persisted_state(|kept| {
                    let Some(known) = kept.roster.member(sender_peer_id).cloned() else {
                        return Ok(Vec::new());
                    };
                    // Older versions send no signed entry. Their members are all admins, whose own statement suffices.
                    let unsigned = || RosterEntry {
                        is_member: false,
                        version: known.version + 1,
                        by: sender_peer_id.to_owned(),
                        signature: None,
                        ..known
                    };
                    let entry = entry.map_or_else(unsigned, |entry| *entry);
                    let is_own = entry.card.peer_id == sender_peer_id
                        && !entry.is_member
                        && entry.version <= clock::now_unsigned_ms() + AHEAD_MS_MAX;
                    Ok(if is_own {
                        kept.roster.merge(vec![entry], sender_peer_id)
                    } else {
                        Vec::new()
                    })
                });
                return match left.await {
                    Ok(changes) if changes.is_empty() => {
                        refused("the sender is not a member".to_owned())
                    }
                    Ok(changes) => {
                        self.publish_roster_changes(changes);
                        MembershipResponse::Done { members: Vec::new() }
                    }
                    Err(error) => refused(error.to_string()),
                };
            }
        };
        match self.admit_invited_node(sender_peer_id, &secret, card).await {
            Ok(answer) => answer,
            // The requester adds its own "refused" prefix.
            Err(FederationError::Refused(reason)) => refused(reason),
            Err(error) => refused(error.to_string()),
        }
    }

    async fn roster_sync_response(
        &self,
        peer_id: &str,
        peer_roster_digest: &str,
    ) -> MembershipResponse {
        let roster = self.roster().await;
        if roster.member(peer_id).is_none() {
            let Some(own) = roster.entry(peer_id) else {
                let reason = "the sender is not a member of this node's federation".to_owned();
                return MembershipResponse::Refused { reason };
            };
            let mut members = roster.entries();
            // An unsigned removal follows from one that an admin signed.
            members.retain(|entry| entry == own || own.signature.is_none() && !entry.is_member);
            return MembershipResponse::Done { members };
        }
        if let Some(sight) = self.lock_probe_statuses().get_mut(peer_id) {
            // The member is evidently up, so cancel its probe backoff.
            sight.next_probe_at = None;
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
        let node_id = node_id(&member.card);
        warn!(
            actor = NAME,
            node_id, reason, "lowering member reputation for an invalid answer or flooding"
        );
        self.refused.fetch_add(1, Ordering::Relaxed);
        let amount = Score::try_from(BAD_ANSWER_PENALTY).unwrap_or(Score::ONE);
        let penalties = vec![Penalty::Trust { amount }];
        let (sender, terms) = (*key.as_bytes(), self.actor.gates.constitution().document().trust);
        let punished = self.actor.store.penalize(sender, penalties, terms, clock::now_ms()).await;
        if let Err(error) = punished {
            warn!(actor = NAME, %error, "failed to store a peer's reputation penalty");
        }
        if let Some(sight) = self.lock_probe_statuses().get_mut(&peer_id) {
            sight.bad_answers += 1;
        }
        self.publish_event(FederationEvent::BadAnswer { node_id, reason });
    }
}

/// Returns the public keys under which a member's reputation is stored: its libp2p transport key, penalized for invalid
/// answers, and its signing key, penalized for envelopes that the gates reject. The transport key cannot be changed
/// without a new invitation.
pub(super) fn public_keys_for_reputation_lookup(peer_record: &SignedPeerRecord) -> Vec<SenderKey> {
    let keys = [
        public_key_from_peer_id(&peer_record.peer_id),
        PublicKey::from_hex(&peer_record.public_key).ok(),
    ];
    keys.iter().flatten().map(|key| *key.as_bytes()).collect()
}
