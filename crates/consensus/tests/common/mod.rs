//! A federation for tests and benchmarks.

use std::sync::Arc;

use bizra_domain::chain::{
    ChainLimits, Genesis, GovernanceMotion, SignedGenesis, TransactionPayload, Validator, quorum,
};
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::{NodeKey, SignaturePurpose};

/// Returns the voting keys of `count` founders, and a genesis document signed by just enough of them.
pub(crate) fn federation(count: usize) -> (Vec<Arc<NodeKey>>, SignedGenesis) {
    let keys =
        |first: u8| (first..).take(count).map(|it| Arc::new(NodeKey::from_secret(&[it; 32])));
    let founders = keys(1).zip(keys(101)).map(|(key, identity)| Validator {
        key: *key.public_key(),
        identity: *identity.public_key(),
        name: "machine".to_owned(),
    });
    let genesis = Genesis {
        name: "home".to_owned(),
        at_ms: 0,
        founders: founders.collect(),
        threshold: quorum(count),
        constitution: [0; 32].into(),
        limits: ChainLimits::default(),
    };
    let id = genesis.id().unwrap();
    let signed =
        keys(101).take(quorum(count)).map(|key| key.sign(SignaturePurpose::Genesis, id.as_bytes()));
    let signatures = signed.map(|it| (it.public_key, it.signature)).collect();
    (keys(1).collect(), SignedGenesis { genesis, signatures })
}

/// An operation that is always allowed.
pub(crate) fn sample_operation(seed: u64) -> TransactionPayload {
    TransactionPayload::Motion(GovernanceMotion::Constitution(domain_separated_digest(
        &seed.to_le_bytes(),
    )))
}
