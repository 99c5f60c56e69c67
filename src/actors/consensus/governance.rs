//! Federation governance by the node's owner: founding, voting for motions, and resigning.

use std::collections::BTreeMap;
use std::time::Duration;

use bizra_domain::chain::{
    CLOCK_AHEAD_MS_MAX, ChainLimits, Genesis, GovernanceMotion, SignedGenesis, TransactionPayload,
    Validator, quorum,
};
use bizra_p2p::membership::MembershipSnapshot;
use bizra_proof::digest::Digest;
use bizra_proof::identity::SignaturePurpose;

use crate::actors::consensus::driver::ConsensusDriverCommand;
use crate::actors::consensus::{ConsensusActor, unavailable_error};
use crate::messages::addr::Deadline;
use crate::messages::consensus::{ChainStatus, ConsensusError, GovernanceChange};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn conflict_error(reason: impl ToString) -> ConsensusError {
    ConsensusError::Conflict(reason.to_string())
}

impl ConsensusActor {
    pub(super) fn members_as_validators(&self) -> Vec<Validator> {
        self.shared
            .membership
            .borrow()
            .iter()
            .flat_map(MembershipSnapshot::member_validators)
            .collect()
    }

    pub(super) async fn propose_genesis(
        &self,
        federation_name: String,
        required_signatures: Option<usize>,
        may_sign_another_draft: bool,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let founders = self.members_as_validators();
        let new_genesis = Genesis {
            name: federation_name,
            at_ms: (self.now_ms)(),
            threshold: required_signatures.unwrap_or(quorum(founders.len())),
            founders,
            constitution: self.gates.constitution().digest(),
            limits: ChainLimits::default(),
        };
        // A repeated request, here or on another node, reuses the existing draft.
        let ChainStatus { genesis, drafts, .. } = self.status(deadline).await?;
        let is_same = |it: &SignedGenesis| {
            it.genesis == Genesis { at_ms: it.genesis.at_ms, ..new_genesis.clone() }
        };
        let existing =
            genesis.into_iter().chain(drafts).filter(is_same).min_by_key(|it| it.genesis.at_ms);
        self.countersign_genesis(
            existing.unwrap_or(SignedGenesis { genesis: new_genesis, signatures: BTreeMap::new() }),
            may_sign_another_draft,
            deadline,
        )
        .await
    }

    pub(super) async fn sign_genesis_draft(
        &self,
        id: Digest,
        may_sign_another_draft: bool,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let ChainStatus { genesis, drafts, .. } = self.status(deadline).await?;
        let draft = genesis.into_iter().chain(drafts).find(|it| it.genesis.id() == Ok(id));
        let draft = draft.ok_or_else(|| {
            conflict_error(
                "no member has signed this genesis document; run bizra federation genesis to list the drafts",
            )
        })?;
        let members = self.members_as_validators();
        if draft.verify().is_err()
            && !draft.genesis.founders.iter().all(|founder| members.contains(founder))
        {
            return Err(conflict_error(
                "the genesis document names founders that are not members or whose keys have changed",
            ));
        }
        self.countersign_genesis(draft, may_sign_another_draft, deadline).await
    }

    async fn countersign_genesis(
        &self,
        mut draft: SignedGenesis,
        may_sign_another_draft: bool,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let id = draft.genesis.id().map_err(conflict_error)?;
        let status = self.status(deadline).await?;
        let has_signed_other_draft = status.federation.is_none()
            && status.genesis.is_some_and(|it| it.genesis != draft.genesis);
        if has_signed_other_draft && !may_sign_another_draft {
            return Err(conflict_error(
                "this node has signed another genesis draft, and that signature remains valid: if both drafts get enough signatures, there will be two federations. Agree on one, then rerun the command with --instead",
            ));
        }
        // No block may be older than the genesis document.
        if draft.genesis.at_ms > (self.now_ms)().saturating_add(CLOCK_AHEAD_MS_MAX) {
            return Err(conflict_error(
                "the genesis document is dated in the future; run bizra doctor --network to compare clocks",
            ));
        }
        let signed = self.sign(SignaturePurpose::Genesis, id.as_bytes(), deadline).await?;
        // A non-founder may still follow a founded federation; its signature is dropped.
        if draft.verify().is_err()
            && !draft.genesis.founders.iter().any(|it| it.identity == signed.public_key)
        {
            return Err(conflict_error(
                "this node's identity is not among the founders in the genesis document",
            ));
        }
        draft.signatures.insert(signed.public_key, signed.signature);
        self.call_driver(deadline, |reply| {
            ConsensusDriverCommand::AdoptGenesis(Box::new(draft.clone()), reply)
        })
        .await??;
        self.status(deadline).await
    }

    pub(super) async fn vote_for_motion(
        &self,
        request: GovernanceChange,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let status = self.status(deadline).await?;
        if !status.is_validator() {
            return Err(conflict_error(status.summary));
        }
        let motion =
            match request {
                GovernanceChange::Constitution => {
                    GovernanceMotion::Constitution(self.gates.constitution().digest())
                }
                GovernanceChange::AddValidator(id) => {
                    // A restored machine appears twice with the same identity; the entry that joined last is the live one.
                    let entries = self
                        .shared
                        .membership
                        .borrow()
                        .as_ref()
                        .map(|membership| membership.roster.entries());
                    let matching = entries.into_iter().flatten().filter(|it| {
                        it.is_member && it.record.public_key.starts_with(&id.to_hex())
                    });
                    let member = matching
                        .max_by_key(|it| it.version)
                        .and_then(|it| it.record.to_validator());
                    GovernanceMotion::Admit(member.ok_or_else(|| {
                        conflict_error("that node is not a member; see: bizra peers")
                    })?)
                }
                GovernanceChange::RemoveValidator(id) => {
                    let validator = status.validators.iter().find(|it| it.node_id == id.to_hex());
                    GovernanceMotion::Expel(
                        validator
                            .ok_or_else(|| {
                                conflict_error(
                                    "that node is not a validator; see: bizra federation vote",
                                )
                            })?
                            .key,
                    )
                }
            };
        self.submit_transaction_and_wait(TransactionPayload::Motion(motion), deadline).await?;
        self.status(deadline).await
    }

    pub(super) async fn resign_as_validator(
        &self,
        deadline: Deadline,
    ) -> Result<(), ConsensusError> {
        let status = self.status(deadline).await?;
        let Some(own_validator) =
            status.validators.iter().find(|it| it.is_self && status.is_validator())
        else {
            return Ok(());
        };
        self.submit_transaction_and_wait(
            TransactionPayload::Motion(GovernanceMotion::Expel(own_validator.key)),
            deadline,
        )
        .await?;
        // Wait for replication: this node may be the only one that has the block.
        let height = Some(self.status(deadline).await?.height);
        while self.status(deadline).await?.validators.iter().all(|it| it.height < height) {
            if deadline.is_expired() {
                return Err(unavailable_error(
                    "timed out replicating this node's resignation to another validator",
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
