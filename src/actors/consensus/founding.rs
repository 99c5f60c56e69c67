//! What the owner of a node does to its federation: founds it, backs motions, resigns.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::actors::consensus::driver::ChainOrder;
use crate::actors::consensus::{ConsensusActor, unavailable};
use crate::adapters::p2p::membership::MemberView;
use crate::domain::chain::{
    ChainLimits, Genesis, Motion, Operation, SignedGenesis, Validator, quorum,
};
use crate::domain::digest::Digest;
use crate::domain::identity::KeyUse;
use crate::messages::addr::Deadline;
use crate::messages::consensus::{ChainStatus, ConsensusError, MotionRequest};

const LOOK_PAUSE: Duration = Duration::from_millis(50);

fn conflict(reason: impl ToString) -> ConsensusError {
    ConsensusError::Conflict(reason.to_string())
}

impl ConsensusActor {
    fn members(&self) -> Vec<Validator> {
        self.chain.membership.borrow().iter().flat_map(MemberView::members).collect()
    }

    pub(super) async fn found(
        &self,
        name: String,
        threshold: Option<usize>,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let founders = self.members();
        let new = Genesis {
            name,
            at_ms: (self.now_ms)(),
            threshold: threshold.unwrap_or(quorum(founders.len())),
            founders,
            constitution: self.gates.constitution().digest(),
            limits: ChainLimits::default(),
        };
        // Asked again, here or on another machine, it goes on with the draft that there is.
        let ChainStatus { genesis, drafts, .. } = self.status(deadline).await?;
        let is_same =
            |it: &SignedGenesis| it.genesis == Genesis { at_ms: it.genesis.at_ms, ..new.clone() };
        let known =
            genesis.into_iter().chain(drafts).filter(is_same).min_by_key(|it| it.genesis.at_ms);
        self.countersign(
            known.unwrap_or(SignedGenesis { genesis: new, signatures: BTreeMap::new() }),
            deadline,
        )
        .await
    }

    pub(super) async fn sign_draft(
        &self,
        id: Digest,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let ChainStatus { genesis, drafts, .. } = self.status(deadline).await?;
        let draft = genesis.into_iter().chain(drafts).find(|it| it.genesis.id() == Ok(id));
        let draft = draft.ok_or_else(|| {
            conflict("no member has signed such a document; bizra genesis lists them")
        })?;
        let members = self.members();
        if !draft.genesis.founders.iter().all(|founder| members.contains(founder)) {
            return Err(conflict(
                "it names founders that are no members here, or have other keys by now",
            ));
        }
        self.countersign(draft, deadline).await
    }

    async fn countersign(
        &self,
        mut draft: SignedGenesis,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let id = draft.genesis.id().map_err(conflict)?;
        // No block may be older than it.
        if draft.genesis.at_ms > (self.now_ms)().saturating_add(300_000) {
            return Err(conflict(
                "it is dated in the future; bizra doctor --network compares the clocks",
            ));
        }
        let signed = self.sign(KeyUse::Genesis, id.as_bytes(), deadline).await?;
        if !draft.genesis.founders.iter().any(|it| it.identity == signed.public_key) {
            return Err(conflict("the identity of this node is not among its founders"));
        }
        draft.signatures.insert(signed.public_key, signed.signature);
        self.order(deadline, |reply| ChainOrder::Sign(Box::new(draft.clone()), reply)).await??;
        self.status(deadline).await
    }

    pub(super) async fn back(
        &self,
        request: MotionRequest,
        deadline: Deadline,
    ) -> Result<ChainStatus, ConsensusError> {
        let status = self.status(deadline).await?;
        if !status.has_vote() {
            return Err(conflict(status.summary));
        }
        let motion = match request {
            MotionRequest::Constitution => Motion::Constitution(self.gates.constitution().digest()),
            MotionRequest::Admit(id) => {
                let member = self.members().into_iter().find(|it| it.identity.node_id() == id);
                Motion::Admit(
                    member.ok_or_else(|| conflict("it is no member; bizra peers lists them"))?,
                )
            }
            MotionRequest::Expel(id) => {
                let validator = status.validators.iter().find(|it| it.node_id == id.to_hex());
                Motion::Expel(
                    validator
                        .ok_or_else(|| conflict("it is no validator; bizra vote lists them"))?
                        .key,
                )
            }
        };
        self.submit(Operation::Motion(motion), deadline).await?;
        self.status(deadline).await
    }

    pub(super) async fn resign(&self, deadline: Deadline) -> Result<(), ConsensusError> {
        let status = self.status(deadline).await?;
        let Some(own) = status.validators.iter().find(|it| it.is_self && status.has_vote()) else {
            return Ok(());
        };
        self.submit(Operation::Motion(Motion::Expel(own.key)), deadline).await?;
        // It may be the only one that has the block.
        let height = Some(self.status(deadline).await?.height);
        while self.status(deadline).await?.validators.iter().all(|it| it.height < height) {
            if deadline.is_over() {
                return Err(unavailable("no other validator has the block"));
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        Ok(())
    }
}
