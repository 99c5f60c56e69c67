//! Malachite trait implementations for this project's types. Consensus runs on block ids; the replica holds the blocks.

use std::fmt;

use bizra_domain::chain::{RoundStep, SignedVoteOrProposal, VoteOrProposal};
use bizra_proof::digest::Digest;
use bizra_proof::identity::{PublicKey, Signature};
use malachite_types as types;
use malachite_types::{NilOrVal, Round, SignedExtension, SignedMessage, VoteType};

/// Type-level configuration of Malachite, the consensus library: selects the types for heights, votes and validators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BftContext;

/// Newtype for implementing Malachite's traits on foreign types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MalachiteNewtype<T>(pub T);

impl<T: fmt::Display> fmt::Display for MalachiteNewtype<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Adapter that implements Malachite's `Vote` and `Proposal` traits for a ballot (a consensus vote or block proposal).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MalachiteVoteOrProposal {
    /// Wrapped consensus vote or block proposal.
    pub ballot: VoteOrProposal,
    address: MalachiteNewtype<PublicKey>,
    vote: NilOrVal<Digest>,
    value: MalachiteNewtype<Digest>,
}

impl From<VoteOrProposal> for MalachiteVoteOrProposal {
    fn from(ballot: VoteOrProposal) -> Self {
        let vote = ballot.block.map_or(NilOrVal::Nil, NilOrVal::Val);
        // Read only for proposals, which always name a block.
        let value = MalachiteNewtype(ballot.block.unwrap_or([0; 32].into()));
        Self { ballot, address: MalachiteNewtype(ballot.validator), vote, value }
    }
}

/// Converts a signed vote or block proposal to the message type of Malachite, the consensus library.
pub fn to_malachite(
    signed: &SignedVoteOrProposal,
) -> SignedMessage<BftContext, MalachiteVoteOrProposal> {
    SignedMessage::new(signed.ballot.into(), signed.signature)
}

/// Converts a signed message of Malachite, the consensus library, back to a vote or block proposal.
pub fn from_malachite(
    signed: SignedMessage<BftContext, MalachiteVoteOrProposal>,
) -> SignedVoteOrProposal {
    SignedVoteOrProposal { ballot: signed.ballot, signature: signed.signature }
}

fn new_vote_or_proposal(
    step: RoundStep,
    MalachiteNewtype(height): MalachiteNewtype<u64>,
    round: Round,
    value: NilOrVal<Digest>,
    MalachiteNewtype(validator): MalachiteNewtype<PublicKey>,
) -> VoteOrProposal {
    let (round, block) = (round.as_u32().unwrap_or_default(), value.map(Some).value_or_default());
    VoteOrProposal { height, round, step, block, valid_round: None, validator }
}

impl types::Context for BftContext {
    type Address = MalachiteNewtype<PublicKey>;
    type Height = MalachiteNewtype<u64>;
    type ProposalPart = Self;
    type Proposal = MalachiteVoteOrProposal;
    type Validator = MalachiteNewtype<PublicKey>;
    type ValidatorSet = MalachiteNewtype<Vec<MalachiteNewtype<PublicKey>>>;
    type Timeouts = types::LinearTimeouts;
    type Value = MalachiteNewtype<Digest>;
    type Vote = MalachiteVoteOrProposal;
    type Extension = ();
    type SigningScheme = Self;

    /// Selects the validator that proposes a block: round-robin by height plus round.
    fn select_proposer<'a>(
        &self,
        MalachiteNewtype(validators): &'a Self::ValidatorSet,
        height: MalachiteNewtype<u64>,
        round: Round,
    ) -> &'a MalachiteNewtype<PublicKey> {
        let turn = height.0 + u64::from(round.as_u32().unwrap_or_default());
        &validators[(turn % validators.len() as u64) as usize]
    }

    fn new_proposal(
        &self,
        height: MalachiteNewtype<u64>,
        round: Round,
        value: MalachiteNewtype<Digest>,
        valid_round: Round,
        validator: MalachiteNewtype<PublicKey>,
    ) -> MalachiteVoteOrProposal {
        let ballot = new_vote_or_proposal(
            RoundStep::Propose,
            height,
            round,
            NilOrVal::Val(value.0),
            validator,
        );
        VoteOrProposal { valid_round: valid_round.as_u32(), ..ballot }.into()
    }

    fn new_prevote(
        &self,
        height: MalachiteNewtype<u64>,
        round: Round,
        block_id: NilOrVal<Digest>,
        validator: MalachiteNewtype<PublicKey>,
    ) -> MalachiteVoteOrProposal {
        new_vote_or_proposal(RoundStep::Prevote, height, round, block_id, validator).into()
    }

    fn new_precommit(
        &self,
        height: MalachiteNewtype<u64>,
        round: Round,
        block_id: NilOrVal<Digest>,
        validator: MalachiteNewtype<PublicKey>,
    ) -> MalachiteVoteOrProposal {
        new_vote_or_proposal(RoundStep::Precommit, height, round, block_id, validator).into()
    }
}

impl types::Address for MalachiteNewtype<PublicKey> {}

impl types::Height for MalachiteNewtype<u64> {
    const ZERO: Self = Self(0);
    const INITIAL: Self = Self(1);
    fn increment_by(&self, n: u64) -> Self {
        Self(self.0 + n)
    }
    fn decrement_by(&self, n: u64) -> Option<Self> {
        self.0.checked_sub(n).map(Self)
    }
    fn as_u64(&self) -> u64 {
        self.0
    }
}

impl types::Value for MalachiteNewtype<Digest> {
    type Id = Digest;
    fn id(&self) -> Digest {
        self.0
    }
}

impl types::Validator<BftContext> for MalachiteNewtype<PublicKey> {
    fn address(&self) -> &Self {
        self
    }
    fn public_key(&self) -> &PublicKey {
        &self.0
    }
    fn voting_power(&self) -> u64 {
        1
    }
}

impl types::ValidatorSet<BftContext> for MalachiteNewtype<Vec<MalachiteNewtype<PublicKey>>> {
    fn count(&self) -> usize {
        self.0.len()
    }
    fn total_voting_power(&self) -> u64 {
        self.0.len() as u64
    }
    fn get_by_address(
        &self,
        address: &MalachiteNewtype<PublicKey>,
    ) -> Option<&MalachiteNewtype<PublicKey>> {
        self.0.iter().find(|key| *key == address)
    }
    fn get_by_index(&self, index: usize) -> Option<&MalachiteNewtype<PublicKey>> {
        self.0.get(index)
    }
}

impl types::Proposal<BftContext> for MalachiteVoteOrProposal {
    fn height(&self) -> MalachiteNewtype<u64> {
        MalachiteNewtype(self.ballot.height)
    }
    fn round(&self) -> Round {
        self.ballot.round.into()
    }
    fn value(&self) -> &MalachiteNewtype<Digest> {
        &self.value
    }
    fn take_value(self) -> MalachiteNewtype<Digest> {
        self.value
    }
    fn pol_round(&self) -> Round {
        self.ballot.valid_round.into()
    }
    fn validator_address(&self) -> &MalachiteNewtype<PublicKey> {
        &self.address
    }
}

impl types::Vote<BftContext> for MalachiteVoteOrProposal {
    fn height(&self) -> MalachiteNewtype<u64> {
        MalachiteNewtype(self.ballot.height)
    }
    fn round(&self) -> Round {
        self.ballot.round.into()
    }
    fn value(&self) -> &NilOrVal<Digest> {
        &self.vote
    }
    fn take_value(self) -> NilOrVal<Digest> {
        self.vote
    }
    fn vote_type(&self) -> VoteType {
        if self.ballot.step == RoundStep::Prevote { VoteType::Prevote } else { VoteType::Precommit }
    }
    fn validator_address(&self) -> &MalachiteNewtype<PublicKey> {
        &self.address
    }
    fn extension(&self) -> Option<&SignedExtension<BftContext>> {
        None
    }
    fn take_extension(&mut self) -> Option<SignedExtension<BftContext>> {
        None
    }
    fn extend(self, _: SignedExtension<BftContext>) -> Self {
        self
    }
}

/// Implements Malachite's `ProposalPart` trivially, because a block is sent whole rather than streamed in parts.
impl types::ProposalPart<Self> for BftContext {
    fn is_first(&self) -> bool {
        true
    }
    fn is_last(&self) -> bool {
        true
    }
}

impl types::SigningScheme for BftContext {
    type DecodingError = &'static str;
    type Signature = Signature;
    type PublicKey = PublicKey;
    type PrivateKey = ();
    fn decode_signature(bytes: &[u8]) -> Result<Signature, &'static str> {
        bytes.try_into().map(Signature).map_err(|_| "invalid signature")
    }
    fn encode_signature(signature: &Signature) -> Vec<u8> {
        signature.0.to_vec()
    }
    fn decode_public_key(bytes: &[u8]) -> Result<PublicKey, &'static str> {
        bytes
            .try_into()
            .ok()
            .and_then(|bytes| PublicKey::from_bytes(bytes).ok())
            .ok_or("invalid validator public key")
    }
    fn encode_public_key(key: &PublicKey) -> Vec<u8> {
        key.as_bytes().to_vec()
    }
}

/// Creates the Malachite state of validator `own_key` at `height`, and the input that starts that height.
pub fn initial_state(
    own_key: PublicKey,
    validators: &[PublicKey],
    height: u64,
) -> (malachite::State<BftContext>, malachite::Input<BftContext>) {
    let validators =
        MalachiteNewtype(validators.iter().copied().map(MalachiteNewtype).collect::<Vec<_>>());
    let params = malachite::Params {
        address: MalachiteNewtype(own_key),
        threshold_params: types::ThresholdParams::default(),
        // In proposal-only mode Malachite treats every value as valid.
        value_payload: types::ValuePayload::ProposalAndParts,
        enabled: true,
    };
    // No input for later heights is ever fed, so Malachite's queue for them stays empty.
    let state = malachite::State::new(
        BftContext,
        MalachiteNewtype(height),
        validators.clone(),
        params,
        1,
        1,
    );
    let extensions = types::VoteExtensionPolicy::Disabled;
    (
        state,
        malachite::Input::StartHeight(
            MalachiteNewtype(height),
            validators,
            false,
            None,
            extensions,
        ),
    )
}
