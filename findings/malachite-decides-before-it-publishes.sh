#!/usr/bin/env bash
# arc-malachitebft-core-consensus 0.8.2 (Rust): a validator's own messages are published after all that follows from them.
#
# Expected: proposal, prevote and precommit are published in that order, and Finalize is the last effect of a height.
# Seen: where the validator's own message completes a quorum (here it is alone), Decide and Finalize come first, then
# the precommit, a timeout for the height that is over, the prevote, and last the proposal.
# Matters: a host that leaves the height at Decide or Finalize never sends the precommit that decided it, which the
# others may need. Send a vote when it is signed and logged, or let the coroutine run to its end.
. "$(dirname "$0")/lib.sh"

rust 'bft = { package = "arc-malachitebft-core-consensus", version = "=0.8.2", default-features = false, features = ["std"] }
types = { package = "arc-malachitebft-core-types", version = "=0.8.2" }' <<'END'
use bft::{Effect, Input, Resume, SignedConsensusMsg};
use types::*;

/// The only validator, height and value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct One;
#[derive(Clone, Debug, PartialEq, Eq)]
struct Cast(VoteType, NilOrVal<One>);

impl std::fmt::Display for One { fn fmt(&self, f: &mut std::fmt::Formatter) -> std::fmt::Result { f.write_str("1") } }
impl Address for One {}
impl Value for One { type Id = One; fn id(&self) -> One { One } }
impl ProposalPart<One> for One { fn is_first(&self) -> bool { true } fn is_last(&self) -> bool { true } }
impl Height for One {
    const ZERO: One = One; const INITIAL: One = One;
    fn increment_by(&self, _: u64) -> One { One } fn decrement_by(&self, _: u64) -> Option<One> { None } fn as_u64(&self) -> u64 { 1 }
}
impl Validator<One> for One { fn address(&self) -> &One { self } fn public_key(&self) -> &() { &() } fn voting_power(&self) -> u64 { 1 } }
impl ValidatorSet<One> for One {
    fn count(&self) -> usize { 1 } fn total_voting_power(&self) -> u64 { 1 }
    fn get_by_address(&self, _: &One) -> Option<&One> { Some(self) } fn get_by_index(&self, at: usize) -> Option<&One> { (at == 0).then_some(self) }
}
impl Proposal<One> for One {
    fn height(&self) -> One { One } fn round(&self) -> Round { Round::ZERO } fn pol_round(&self) -> Round { Round::Nil }
    fn value(&self) -> &One { self } fn take_value(self) -> One { self } fn validator_address(&self) -> &One { self }
}
impl Vote<One> for Cast {
    fn height(&self) -> One { One } fn round(&self) -> Round { Round::ZERO } fn vote_type(&self) -> VoteType { self.0 }
    fn value(&self) -> &NilOrVal<One> { &self.1 } fn take_value(self) -> NilOrVal<One> { self.1 } fn validator_address(&self) -> &One { &One }
    fn extension(&self) -> Option<&SignedExtension<One>> { None } fn take_extension(&mut self) -> Option<SignedExtension<One>> { None }
    fn extend(self, _: SignedExtension<One>) -> Self { self }
}
impl SigningScheme for One {
    type DecodingError = One; type Signature = (); type PublicKey = (); type PrivateKey = ();
    fn decode_signature(_: &[u8]) -> Result<(), One> { Ok(()) } fn encode_signature(_: &()) -> Vec<u8> { vec![] }
    fn decode_public_key(_: &[u8]) -> Result<(), One> { Ok(()) } fn encode_public_key(_: &()) -> Vec<u8> { vec![] }
}
impl Context for One {
    type Address = One; type Height = One; type ProposalPart = One; type Proposal = One; type Validator = One; type ValidatorSet = One;
    type Timeouts = LinearTimeouts; type Value = One; type Vote = Cast; type Extension = (); type SigningScheme = One;
    fn select_proposer<'a>(&self, all: &'a One, _: One, _: Round) -> &'a One { all }
    fn new_proposal(&self, _: One, _: Round, _: One, _: Round, _: One) -> One { One }
    fn new_prevote(&self, _: One, _: Round, id: NilOrVal<One>, _: One) -> Cast { Cast(VoteType::Prevote, id) }
    fn new_precommit(&self, _: One, _: Round, id: NilOrVal<One>, _: One) -> Cast { Cast(VoteType::Precommit, id) }
}

fn perform(effect: Effect<One>, seen: &mut Vec<String>) -> Result<Resume<One>, ()> {
    match effect {
        Effect::SignVote(vote, _) => return Ok(Resume::SignedVote(SignedMessage::new(vote, ()))),
        Effect::SignProposal(proposal, _) => return Ok(Resume::SignedProposal(SignedMessage::new(proposal, ()))),
        Effect::VerifySignature(..) => return Ok(Resume::SignatureValidity(true)),
        Effect::VerifyCommitCertificate(..) => return Ok(Resume::CertificateValidity(Ok(()))),
        Effect::PublishConsensusMsg(SignedConsensusMsg::Vote(vote), _) => seen.push(format!("{:?}", vote.0)),
        Effect::PublishConsensusMsg(..) => seen.push("Proposal".into()),
        Effect::ScheduleTimeout(..) if !seen.is_empty() => seen.push("timeout".into()),
        Effect::Decide(..) => seen.push("Decide".into()),
        Effect::Finalize(..) => seen.push("Finalize".into()),
        _ => {}
    }
    Ok(Resume::Continue)
}

fn main() {
    let params = bft::Params { address: One, threshold_params: Default::default(), value_payload: ValuePayload::ProposalAndParts, enabled: true };
    let (mut state, mut seen) = (bft::State::new(One, One, One, params, 8, 8), Vec::new());
    let propose = Input::Propose(bft::LocallyProposedValue::new(One, Round::ZERO, One));
    for input in [Input::StartHeight(One, One, false, None, Default::default()), propose] {
        let done: Result<(), bft::Error<One>> = bft::process!(input: input, state: &mut state, metrics: &(), with: it => perform(it, &mut seen));
        done.unwrap();
    }
    println!("{seen:?}");
    assert_eq!(seen, ["Decide", "Finalize", "Precommit", "timeout", "Prevote", "timeout", "Proposal"]);
}
END
