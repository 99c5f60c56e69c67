//! Actor that runs the gates on prompts, answers and envelopes, penalizes senders, and reloads the constitution. The
//! gates are in `bizra_gates::gate`, the reputation rules in `bizra_gates::trust`.
//!
//! Reputations are persisted in the store. The active constitution is kept across actor restarts, so that a restart
//! does not activate an edited file.

use std::path::PathBuf;
use std::sync::Arc;

use bizra_gates::constitution::Constitution;
use bizra_gates::gate::{GateCheckReceipt, GateContext, GateInput};
use bizra_gates::profile::GateProfile;
use bizra_gates::trust::Reputation;
use bizra_proof::reject::RejectCode;
use bizra_store::{Store, StoreError};
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::adapters::constitution_file::{self, ConstitutionFileError};
use crate::gate_runner::GateRunner;
use crate::messages::addr::run_unless_cancelled;
use crate::messages::gate_chain::{ConstitutionReloadError, GateBatchResult, GateChainMsg};

/// Actor name in the supervision tree.
pub const NAME: &str = "gate-chain";

/// Actor that runs the gates and maintains sender reputations.
#[derive(Clone, Debug)]
pub struct GateChainActor {
    /// Runner of the content checks (gates), configured by the current constitution (policy file).
    pub gates: GateRunner,
    /// Path from which the constitution is reloaded; `None` for the built-in constitution.
    pub constitution_path: Option<PathBuf>,
    /// Persists sender reputations.
    pub store: Arc<Store>,
    /// The wall clock, in milliseconds since the Unix epoch: [`bizra_os::clock::now_ms`] outside tests.
    pub now_ms: fn() -> i64,
}

impl Actor for GateChainActor {
    type Msg = GateChainMsg;
    /// Copy of the actor, with a fresh limit on concurrent gate checks.
    type State = Arc<Self>;
    const IS_CRITICAL: bool = true;
    /// Maximum number of pending messages: about 1 ms of work, at half a microsecond per content check.
    const MAILBOX_CAPACITY: usize = 2048;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<Arc<Self>, ActorError> {
        Ok(Arc::new(Self { gates: self.gates.clone_with_own_semaphore(), ..self.clone() }))
    }

    async fn handle(
        &self,
        message: GateChainMsg,
        context: ActorMessageContext,
        chain: &mut Arc<Self>,
    ) -> Result<(), ActorError> {
        match message {
            GateChainMsg::Constitution { reply } => reply.send(self.gates.constitution()),
            GateChainMsg::Check { profile, inputs, reply } => {
                let evaluator = chain.gates.evaluator(profile, GateContext::default());
                let is_inline = evaluator.is_small_batch(&inputs);
                let check = async move {
                    let receipts = evaluator.run_gates_on_batch(inputs).await;
                    GateBatchResult { constitution: Arc::clone(evaluator.constitution()), receipts }
                };
                if is_inline { reply.send(check.await) } else { context.spawn_reply(reply, check) }
            }
            GateChainMsg::Admit { profile, input, mut reply } => {
                let chain = Arc::clone(chain);
                context.spawn_uncancellable(async move {
                    let admit = chain.run_gates_and_penalize_sender(profile, *input);
                    if let Some(receipt) = run_unless_cancelled(&mut reply, admit).await {
                        reply.send(receipt);
                    }
                });
            }
            GateChainMsg::Reload { reply } => {
                let chain = Arc::clone(chain);
                context.spawn(async move { reply.send(chain.reload_constitution().await) });
            }
        }
        Ok(())
    }
}

impl GateChainActor {
    /// Runs the gates on a sender's input and applies the constitution's penalties for failed gates.
    async fn run_gates_and_penalize_sender(
        &self,
        profile: GateProfile,
        input: GateInput,
    ) -> GateCheckReceipt {
        let now_ms = (self.now_ms)();
        let sender = input.metadata.as_ref().and_then(|metadata| metadata.sender);
        let sender = sender.map(|key| *key.as_bytes());
        let reputation = match sender {
            Some(sender) => self.store.run_blocking(move |store| store.reputation(&sender)).await,
            None => Ok(Reputation::FULL),
        };
        let gate_context = |reputation| GateContext { now_ms, reputation };
        let evaluator = match reputation {
            Ok(reputation) => self.gates.evaluator(profile, gate_context(reputation)),
            Err(error) => return self.reject_on_reputation_read_error(profile, input, &error),
        };
        let receipt = evaluator.check_one(input).await;
        let Some(sender) = sender else { return receipt };
        let constitution = evaluator.constitution();
        let failed = receipt.verdicts().iter().filter(|verdict| verdict.code.is_some());
        let penalties = failed.flat_map(|verdict| constitution.penalties(profile, verdict.gate));
        let trust_policy = constitution.document().trust;
        let result = self.store.penalize(sender, penalties.collect(), trust_policy, now_ms).await;
        if let Err(error) = result {
            // The rejection stands even if the penalty is lost.
            warn!(actor = NAME, %error, "failed to store the sender's reputation penalty");
        }
        receipt
    }

    /// Rejects the input of a sender whose reputation cannot be read (fail closed).
    fn reject_on_reputation_read_error(
        &self,
        profile: GateProfile,
        input: GateInput,
        error: &StoreError,
    ) -> GateCheckReceipt {
        warn!(actor = NAME, %error, "failed to read sender reputation from the store; rejecting the message");
        let evaluator = self.gates.evaluator(profile, GateContext::default());
        evaluator.rejection_receipt(
            input,
            RejectCode::RejectInternal,
            "the sender's reputation cannot be read",
        )
    }

    async fn reload_constitution(&self) -> Result<Arc<Constitution>, ConstitutionReloadError> {
        let path = self.constitution_path.as_ref().ok_or(ConstitutionReloadError::BuiltIn)?;
        // Only the read runs on the blocking pool, so that a thread orphaned by a restart cannot activate a stale file.
        let file = path.clone();
        let result = run_blocking(move || constitution_file::read(&file)).await;
        let constitution = result.map_err(|error| match error {
            ConstitutionFileError::Read { .. } => ConstitutionReloadError::File(error.to_string()),
            ConstitutionFileError::Document(error) => ConstitutionReloadError::Document(error),
        })?;
        let active = self.gates.set_constitution(constitution, &path.display().to_string())?;
        let (version, digest) = (active.version(), active.digest());
        info!(actor = NAME, version, %digest, "constitution reloaded");
        Ok(active)
    }
}
