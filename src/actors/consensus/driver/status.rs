//! Builds the human-readable status of the federation's consensus.

use std::time::Duration;

use bizra_domain::chain::{
    BlockchainState, GovernanceMotion, PendingGovernanceMotion, SignedGenesis, Validator,
    max_faulty_validators, quorum,
};
use bizra_proof::identity::PublicKey;
use bizra_proof::tlog::{Checkpoint, Witness};

use super::ConsensusDriver;
use crate::messages::consensus::{ChainStatus, GovernanceMotionStatus, ValidatorStatus};

/// Time without messages from a validator after which it is reported as offline.
const OFFLINE_AFTER: Duration = Duration::from_secs(3);

impl ConsensusDriver {
    pub(super) fn status(&self) -> ChainStatus {
        let mut drafts: Vec<SignedGenesis> = Vec::new();
        for draft in self.drafts.values().filter(|draft| !self.matches_adopted_genesis(draft)) {
            match drafts.iter_mut().find(|existing| existing.genesis == draft.genesis) {
                Some(existing) => existing.merge(draft),
                None => drafts.push(draft.clone()),
            }
        }
        let summary = if self.persisted.genesis.is_some() || !drafts.is_empty() {
            "This node decides alone until its owner and enough founders have signed the genesis document; bizra federation genesis lists the signers."
        } else {
            "This node decides alone, and no fault is tolerated. To start consensus with other nodes, run: bizra federation genesis found NAME"
        };
        let standalone_status = ChainStatus {
            summary: summary.to_owned(),
            genesis: self.persisted.genesis.clone(),
            drafts,
            quorum: 1,
            ..ChainStatus::default()
        };
        let Some(state) = &self.persisted.state else { return standalone_status };
        let members = self.actor.members_as_validators();
        let validator_status = |admitted: &Validator| {
            let Validator { key, identity, name } =
                members.iter().find(|it| it.key == admitted.key).unwrap_or(admitted);
            let is_self = Some(*key) == self.own_public_key();
            let recent_height =
                self.heights.get(key).filter(|(_, at)| at.elapsed() < OFFLINE_AFTER);
            ValidatorStatus {
                name: name.clone(),
                node_id: identity.node_id().to_hex(),
                key: *key,
                witness_key: Witness(*key).to_string(),
                is_self,
                height: if is_self {
                    Some(state.height)
                } else {
                    recent_height.map(|(height, _)| *height)
                },
                evidence: self.persisted.evidence.iter().find(|it| it.validator() == *key).cloned(),
            }
        };
        let name_of = |key: &PublicKey| {
            members
                .iter()
                .find(|it| it.key == *key)
                .or(state.validator(key))
                .map(Validator::to_string)
                .unwrap_or_default()
        };
        let motions = state.motions.iter().map(|PendingGovernanceMotion { motion, backers }| {
            GovernanceMotionStatus {
                motion: match motion {
                    GovernanceMotion::Admit(candidate) => format!("admit {candidate}"),
                    GovernanceMotion::Expel(key) => format!("expel {}", name_of(key)),
                    GovernanceMotion::Constitution(digest) => format!("constitution {digest}"),
                },
                backers: backers.iter().map(name_of).collect(),
                needed: state.votes_needed_to_pass_motion(),
            }
        });
        let validators: Vec<_> = state.validators.iter().map(validator_status).collect();
        ChainStatus {
            summary: self.status_summary(state, &validators),
            federation: Some(state.federation),
            constitution: Some(state.constitution),
            height: state.height,
            quorum: quorum(validators.len()),
            fault_tolerance: max_faulty_validators(validators.len()),
            pending: self.submissions.len(),
            witnessed_entries: self
                .persisted
                .witnessed
                .as_deref()
                .and_then(Checkpoint::from_note)
                .map_or(0, |it| it.size),
            motions: motions.collect(),
            validators,
            ..standalone_status
        }
    }

    fn status_summary(&self, state: &BlockchainState, validators: &[ValidatorStatus]) -> String {
        let (count, online_count) =
            (validators.len(), validators.iter().filter(|it| it.height.is_some()).count());
        let mut sentences = vec![match max_faulty_validators(count) {
            _ if count < 2 => return "Too few validators are left, so this node decides alone. To found a new federation, first run: bizra federation leave".to_owned(),
            0 => format!("{count} validators decide. With fewer than four, no fault is tolerated: all must be online."),
            tolerated => format!("{count} validators decide; {tolerated} of them may be faulty or offline."),
        }];
        if self.actor.store.database_copy_detected_ms().is_some() {
            sentences.push(
                "This node does not participate because its store is a copy; see: bizra restore --help"
                    .to_owned(),
            );
        } else if online_count < quorum(count) {
            sentences.push(format!(
                "The quorum is {}, but this node currently reaches {online_count}; if this persists, run bizra doctor --network.",
                quorum(count)
            ));
        }
        for validator in self.off_chain_members.iter().filter_map(|key| state.validator(key)) {
            sentences.push(format!(
                "{validator} has not signed this genesis document; run bizra federation genesis on that node. If it follows a different one, it must leave and join again."
            ));
        }
        if !validators.iter().any(|it| it.is_self) {
            let members = self.actor.members_as_validators();
            let own_member = members.iter().find(|it| Some(it.key) == self.own_public_key());
            let command = own_member
                .map(|it| format!(": bizra federation vote admit {}", it.identity.node_id()));
            sentences.push(format!(
                "This node has no vote until more than half of the validators admit it{}",
                command.as_deref().unwrap_or(".")
            ));
        }
        if let Some(reason) = self.replica.as_ref().and_then(|replica| replica.abstention_reason())
        {
            sentences
                .push(format!("This node abstains from block {}: {reason}.", state.height + 1));
        }
        if let Some(reason) = &self.witnessing.last_error {
            sentences.push(format!("This node's transparency log is not witnessed: {reason}."));
        }
        if self.actor.gates.constitution().digest() != state.constitution {
            sentences.push("This node's constitution differs from the federation's, so it cannot propose patterns; see: bizra federation vote constitution".to_owned());
        }
        sentences.join(" ")
    }
}
