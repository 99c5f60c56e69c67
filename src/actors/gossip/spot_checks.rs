//! Spot-checks the answers of other members against local models while this node is idle.

use std::sync::Arc;
use std::time::Duration;

use bizra_domain::gossip::checks::{PeerSpotCheckHistory, SpotCheckTimeBudget};
use bizra_domain::gossip::{FederationError, Peer};
use bizra_domain::inference::Tier;
use bizra_domain::inference::check::{ModelCheckEvidence, REFUSAL_LOG_RATIO};
use bizra_os::clock;
use bizra_p2p::link::SpotCheckCandidate;
use bizra_proof::bundle::ProofBundle;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::id::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::actors::gossip::NAME;
use crate::actors::gossip::members::{
    GossipService, LOCAL_CALL_TIMEOUT, node_id, unavailable_error,
};
use crate::actors::gossip::rounds::reputation_keys;
use crate::messages::addr::Deadline;
use crate::messages::event::FederationEvent;

/// Timeout for spot-checking one answer of another member with a local model.
const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

/// Interval for polling whether this node is busy.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum attempts to spot-check a member's answer while inference requests keep preempting the check. The answer is
/// then skipped.
const ATTEMPTS_MAX: usize = 3;

impl GossipService {
    /// Spot-checks a sample of peers' answers against their claimed models, one at a time, until the channel closes.
    pub(super) async fn spot_check_peer_answers(
        self: Arc<Self>,
        mut answers: mpsc::Receiver<SpotCheckCandidate>,
    ) {
        let (started_at, percent) = (Instant::now(), self.actor.config.check_percent);
        let mut budget = SpotCheckTimeBudget::new(percent);
        while let Some(answer) = answers.recv().await {
            let history = self.peer_spot_check_results(&answer.peer_id).await;
            if percent == 0 || !history.should_check_next_answer(clock::random_fraction()) {
                continue;
            }
            for _ in 0..ATTEMPTS_MAX {
                tokio::time::sleep(budget.delay_until_next_check(started_at.elapsed())).await;
                self.wait_until_backends_busy_or_idle(false).await;
                let check_started_at = Instant::now();
                let outcome = tokio::select! {
                    evidence = self.run_spot_check(&answer) => Some(evidence),
                    () = self.wait_until_backends_busy_or_idle(true) => None,
                };
                budget.spend(started_at.elapsed(), check_started_at.elapsed());
                let Some(evidence) = outcome else { continue };
                if let Some(evidence) = evidence {
                    self.record_spot_check(&answer, &evidence).await;
                }
                break;
            }
        }
    }

    /// Waits until this node's own backends are busy (`until_busy` is true) or idle (false).
    async fn wait_until_backends_busy_or_idle(&self, until_busy: bool) {
        loop {
            let backends = self.actor.inference.backends(Deadline::after(LOCAL_CALL_TIMEOUT)).await;
            let is_busy = backends.map_or(true, |backends| {
                backends.iter().any(|it| it.tier != Tier::Pool && it.running + it.queued > 0)
            });
            if is_busy == until_busy {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Tests whether a member's answer came from the model that it names, using this node's copy of that model. Returns
    /// `None` if the test fails to run or is inconclusive.
    async fn run_spot_check(&self, peer_answer: &SpotCheckCandidate) -> Option<ModelCheckEvidence> {
        let SpotCheckCandidate { request, answer, model, model_digest, .. } = peer_answer.clone();
        // Builds of llama.cpp render tools differently, so with tools a differing prompt makes the check inconclusive.
        // Without tools, a peer must not evade the check by reporting a false token count.
        let needs_same_prompt = request.tools.is_some();
        let deadline = Deadline::after(CHECK_TIMEOUT);
        let call = self.actor.edge.check(
            deadline,
            Box::new(request),
            Box::new(answer),
            model,
            model_digest,
        );
        let evidence = call.await.unwrap_or_else(|error| Err(error.to_string()));
        let evidence = evidence
            .inspect_err(|reason| debug!(actor = NAME, reason, "cannot check a member's answer"));
        // Ignore ambiguous results, so that a client cannot get an honest member flagged by its choice of sampling
        // parameters.
        evidence.ok().filter(|it| {
            it.tokens > 0 && !it.has_ambiguous_tokens && (it.has_same_prompt || !needs_same_prompt)
        })
    }

    /// Records the result of spot-checking a member's answer. A member caught using another model than it claimed
    /// receives no further requests.
    async fn record_spot_check(
        &self,
        peer_answer: &SpotCheckCandidate,
        evidence: &ModelCheckEvidence,
    ) {
        let SpotCheckCandidate { peer_id, request, answer, envelope, .. } = peer_answer;
        let ModelCheckEvidence { tokens, discrepancy, .. } = *evidence;
        let log_likelihood_ratio = evidence.effective_log_ratio();
        let matches_model = log_likelihood_ratio < REFUSAL_LOG_RATIO;
        self.actor.meter.record_model_spot_check(matches_model);
        let history = request.history_text().unwrap_or_default();
        let digest_input =
            [request.task.prompt(), &history, &answer.reasoning, &answer.text].join("\0");
        let digest = domain_separated_digest(digest_input.as_bytes()).to_hex();
        let envelope: serde_json::Value = serde_json::from_slice(envelope).unwrap_or_default();
        let envelope_id = envelope["id"].as_str().unwrap_or_default().to_owned();
        // With the salt and the reasoning, whoever has the question can repeat the check.
        let bundle = ProofBundle {
            salt: request.salt,
            reasoning: answer.reasoning.clone(),
            envelope,
            ..ProofBundle::default()
        };
        let bundle = serde_json::json!(bundle).to_string();
        let update = self.update_persisted_state(|persisted| {
            let roster = &persisted.roster;
            persisted.checks.retain(|peer_id, _| roster.member(peer_id).is_some());
            let Some(member) = roster.member(peer_id) else { return Ok(None) };
            let node_id = node_id(&member.record);
            let record = persisted.checks.entry(peer_id.clone()).or_default();
            record.record_result(log_likelihood_ratio, digest, &bundle);
            record.evidence.take_if(|_| !self.actor.store.stores_envelope_bodies());
            Ok(Some((node_id, record.clone())))
        });
        let (node_id, record) = match update.await {
            Ok(Some(updated)) => updated,
            Ok(None) => return,
            Err(error) => {
                warn!(actor = NAME, %error, "failed to store the spot check result of a peer");
                return;
            }
        };
        if matches_model && !record.is_flagged() {
            return;
        }

        let PeerSpotCheckHistory { checked, mismatched, .. } = record;
        warn!(
            actor = NAME,
            node_id,
            envelope_id,
            tokens,
            log_likelihood_ratio,
            ?discrepancy,
            checked,
            mismatched,
            is_flagged = record.is_flagged(),
            "a member's answer does not match its claimed model"
        );
        if let Some(flag_reason) = record.flag_reason() {
            let mut statuses = self.lock_probe_statuses();
            if let Some(status) = statuses.get_mut(peer_id) {
                (status.exclusion_reason, status.reputation) = (Some(flag_reason), Some(0.0));
                if let Some(slot) = status.slot {
                    self.actor.peer_slots[slot].set_current_peer(None);
                }
            }
        }
        let reason = format!(
            "spot check failed: the peer's answer in envelope {envelope_id} does not match its claimed model"
        );
        self.publish_event(FederationEvent::BadAnswer { node_id, reason });
    }

    /// Resets a member's reputation and spot check history. The member receives requests again after its next successful probe.
    pub(super) async fn reset_reputation(
        &self,
        member_id: NodeId,
    ) -> Result<Peer, FederationError> {
        let unknown_member = || FederationError::UnknownMember(member_id.to_hex());
        let roster = self.roster().await;
        let member = roster.members().find(|member| node_id(&member.record) == member_id.to_hex());
        let peer_record = &member.ok_or_else(unknown_member)?.record;
        for key in reputation_keys(peer_record) {
            self.actor.store.reset_reputation(key).await.map_err(unavailable_error)?;
        }
        self.update_persisted_state(|persisted| Ok(persisted.checks.remove(&peer_record.peer_id)))
            .await?;
        if let Some(status) = self.lock_probe_statuses().get_mut(&peer_record.peer_id) {
            (status.exclusion_reason, status.reputation, status.bad_answers) = (None, Some(1.0), 0);
        }
        let peers = self.p2p_network_snapshot().await.peers;
        peers.into_iter().find(|peer| peer.node_id == member_id.to_hex()).ok_or_else(unknown_member)
    }
}
