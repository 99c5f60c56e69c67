//! Mutual witnessing of transparency logs by validators. A checkpoint is first committed in a block, which requires it
//! to be consistent with the previous one. Only committed checkpoints are cosigned, so two witnesses never cover
//! different histories.

use std::time::Duration;

use bizra_domain::chain::{TransactionPayload, quorum};
use bizra_proof::identity::PublicKey;
use bizra_proof::tlog::{Checkpoint, SignedCheckpoint, Witness};
use bizra_store::{KeyValueWriteBatch, Store};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{self};
use tokio::time::Instant;

use super::ConsensusDriver;
use crate::actor::ActorError;
use crate::actors::consensus::ProposalObjection;
use crate::actors::consensus::transport::ChainMessage;
use crate::messages::addr::Deadline;
use crate::messages::consensus::ConsensusError;

/// Timeout for signing a transparency log checkpoint. Short, because consensus voting is blocked meanwhile.
const SIGN_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct CheckpointCosigningState {
    /// Time at which a transparency log checkpoint was last submitted to the validators.
    submitted_at: Option<Instant>,
    submission_result: Option<oneshot::Receiver<Result<Option<ProposalObjection>, ConsensusError>>>,
    /// Origin (name) of this node's transparency log.
    origin: String,
    /// Signed note of the last committed checkpoint, with the cosignatures collected so far.
    note: String,
    /// Reason why the last transparency log checkpoint was rejected.
    pub(super) last_error: Option<String>,
}

impl ConsensusDriver {
    /// Submits a new transparency log checkpoint to the validators when one is due, and requests the missing
    /// cosignatures of the last one.
    pub(super) async fn request_checkpoint_cosignatures(&mut self) -> Result<(), ActorError> {
        let (Some(state), Some(own_key)) = (&self.persisted.state, self.own_public_key()) else {
            return Ok(());
        };
        if state.validator(&own_key).is_none() || state.validators.len() < 2 {
            return Ok(());
        }
        if let Some(log) =
            state.logs.get(&self.witnessing.origin).filter(|log| log.author == own_key)
        {
            if !self.witnessing.note.starts_with(&log.note) {
                let stored_note =
                    self.persisted.witnessed.clone().filter(|it| it.starts_with(&log.note));
                self.witnessing.note = stored_note.unwrap_or_else(|| log.note.clone());
            }
            for key in state.validator_keys().into_iter().filter(|key| !self.is_cosigned_by(key)) {
                self.send(Some(key), ChainMessage::WantCosignature(self.witnessing.origin.clone()));
            }
        }
        match self.witnessing.submission_result.as_mut().map(oneshot::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return Ok(()),
            Some(Ok(outcome)) => {
                self.witnessing.last_error = outcome.err().map(|it| it.to_string())
            }
            _ => {}
        }
        if self
            .witnessing
            .submitted_at
            .is_some_and(|at| at.elapsed() < self.actor.shared.witness_interval)
        {
            return Ok(());
        }
        // There is no checkpoint while the disk is not writable; the health check reports that.
        let Ok(checkpoint) = self.actor.store.run_blocking(Store::checkpoint).await else {
            return Ok(());
        };
        self.witnessing.origin = checkpoint.origin();
        let previous = state.latest_log_checkpoint(&self.witnessing.origin);
        if previous.as_ref().map_or(checkpoint.size == 0, |previous| *previous == checkpoint) {
            return Ok(());
        }
        let sizes = (previous.map_or(0, |previous| previous.size), checkpoint.size);
        let proof = self
            .actor
            .store
            .run_blocking(move |store| store.prove_consistency(sizes.0, sizes.1))
            .await?;
        let deadline = Deadline::after(SIGN_TIMEOUT);
        let signed = self.actor.identity.sign_checkpoint(deadline, checkpoint).await;
        // On failure, retry at the next heartbeat.
        if let Ok(SignedCheckpoint { note, key, .. }) = signed {
            let (reply, receiver) = oneshot::channel();
            (self.witnessing.submitted_at, self.witnessing.submission_result) =
                (Some(Instant::now()), Some(receiver));
            let consistency = proof.into_iter().map(Into::into).collect();
            self.submit(TransactionPayload::Checkpoint { note, key, consistency }, reply);
        }
        Ok(())
    }

    fn is_cosigned_by(&self, key: &PublicKey) -> bool {
        self.witnessing.note.contains(&Witness(*key).name())
    }

    pub(super) fn send_cosignature(&self, to: PublicKey, log_name: &str) {
        if let (Some(membership), Some(state)) = (&self.membership, &self.persisted.state)
            && let Some(checkpoint) = state.latest_log_checkpoint(log_name)
        {
            let at_s = u64::try_from(self.now().wall_ms / 1000).unwrap_or_default();
            self.send(
                Some(to),
                ChainMessage::Cosignature(Witness::cosign(&membership.key, &checkpoint, at_s)),
            );
        }
    }

    pub(super) async fn add_cosignature(
        &mut self,
        from: PublicKey,
        signature_line: &str,
    ) -> Result<(), ActorError> {
        let checkpoint = Checkpoint::from_note(&self.witnessing.note);
        let (Some(state), Some(checkpoint)) = (&self.persisted.state, checkpoint) else {
            return Ok(());
        };
        let is_new = state.validator(&from).is_some() && !self.is_cosigned_by(&from);
        if !is_new || !Witness(from).is_valid_cosignature(&checkpoint, signature_line) {
            return Ok(());
        }
        self.witnessing.note += &format!("{signature_line}\n");
        // The node itself counts towards the quorum.
        if state.validator_keys().iter().filter(|key| self.is_cosigned_by(key)).count() + 1
            >= quorum(state.validators.len())
        {
            self.persisted.witnessed = Some(self.witnessing.note.clone());
            self.persist_with_consensus_state(KeyValueWriteBatch::default()).await?;
        }
        Ok(())
    }
}
