//! Actor that owns the node's identity keys; no other actor sees their secrets. The rules are in
//! `bizra_proof::identity`, the files in `bizra_store::keystore`.
//!
//! A restart reloads the keystore and loses nothing.

use std::sync::Arc;

use bizra_proof::identity::{
    IdentityError, SignaturePurpose, SignatureWithSigner, VerifyError, verify_encoded_signatures,
};
use bizra_store::keystore::{KeyFileError, Keystore, KeystoreError};
use tokio::task::JoinSet;

use crate::actor::{Actor, ActorError, ActorMessageContext, join_in_order, run_blocking};
use crate::messages::addr::{Reply, run_unless_cancelled};
use crate::messages::identity::{BATCH_MAX, IdentityMsg};

/// Actor name in the supervision tree.
pub const NAME: &str = "identity";

/// Number of signatures created or verified per task. A task then takes about 0.3 ms, so a batch spreads over all cores
/// and blocks no thread for long.
const ITEMS_PER_TASK: usize = 8;

/// Size in bytes up to which a single message, such as that of an envelope, is signed without a task of its own.
const INLINE_BYTES_MAX: usize = 16 << 10;

/// Actor that signs, verifies and manages the node's identity keys.
#[derive(Clone, Debug)]
pub struct IdentityActor {
    /// Keystore, shared across actor restarts so that it has only one writer. Its files are reloaded at each restart.
    pub keystore: Arc<Keystore>,
}

impl Actor for IdentityActor {
    type Msg = IdentityMsg;
    const IS_CRITICAL: bool = true;
    /// Maximum number of pending messages: about 5 ms of work, at 20 microseconds per signature.
    const MAILBOX_CAPACITY: usize = 256;
    /// No actor state: everything is in the keystore, including writes that were in flight before a restart.
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        let keystore = Arc::clone(&self.keystore);
        bizra_os::task::spawn_blocking(move || keystore.load_or_generate()).await??;
        Ok(())
    }

    async fn handle(
        &self,
        message: IdentityMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        match message {
            IdentityMsg::Sign { messages, reply, .. } if messages.len() > BATCH_MAX => {
                reply.send(Err(IdentityError::Batch { max: BATCH_MAX }));
            }
            IdentityMsg::Sign { key_use: purpose, messages, reply } if matches!(&messages[..], [only] if only.len() <= INLINE_BYTES_MAX) =>
            {
                sign(&self.keystore, purpose, messages, reply).await;
            }
            IdentityMsg::Sign { key_use: purpose, messages, reply } => {
                let keystore = Arc::clone(&self.keystore);
                context.spawn(async move { sign(&keystore, purpose, messages, reply).await });
            }
            IdentityMsg::Verify { claims, reply } if claims.len() > BATCH_MAX => {
                reply.send(vec![Err(VerifyError::Batch); claims.len()]);
            }
            IdentityMsg::Verify { claims, reply } => {
                context.spawn_reply(reply, map_parallel(claims, verify_encoded_signatures))
            }
            IdentityMsg::Generate { label, activate, reply } => {
                let keystore = Arc::clone(&self.keystore);
                spawn_keystore_write(context, reply, move || {
                    keystore.generate_identity(label, activate)
                });
            }
            IdentityMsg::Activate { id, reply } => {
                let keystore = Arc::clone(&self.keystore);
                spawn_keystore_write(context, reply, move || keystore.activate(id));
            }
            IdentityMsg::Rotate { label, at_ms, reply } => {
                let keystore = Arc::clone(&self.keystore);
                spawn_keystore_write(context, reply, move || keystore.rotate(label, at_ms));
            }
            IdentityMsg::Export { id, passphrase, reply } => {
                let keystore = Arc::clone(&self.keystore);
                spawn_keystore_write(context, reply, move || {
                    keystore.export(id, &passphrase).map(bytes::Bytes::from)
                });
            }
            IdentityMsg::Import { export, passphrase, label, reply } => {
                let keystore = Arc::clone(&self.keystore);
                spawn_keystore_write(context, reply, move || {
                    keystore.import(&export, &passphrase, label)
                });
            }
            IdentityMsg::Active { reply } => {
                let identities = self.keystore.identities();
                // A keystore loads only if it has an active identity.
                let active =
                    identities.first().ok_or("no active identity: the keystore is empty")?;
                reply.send(active.info.clone());
            }
            IdentityMsg::List { reply } => {
                let identities = self.keystore.identities();
                reply.send(identities.iter().map(|identity| identity.info.clone()).collect());
            }
        }
        Ok(())
    }
}

/// Spawns `work`, which writes to the keystore, and replies with its result. The task is never cancelled, because it
/// holds the keystore's file lock.
fn spawn_keystore_write<T: Send + 'static>(
    context: ActorMessageContext,
    reply: Reply<Result<T, IdentityError>>,
    work: impl FnOnce() -> Result<T, KeystoreError> + Send + 'static,
) {
    context.spawn_uncancellable(async move {
        reply.send(run_blocking(work).await.map_err(to_identity_error))
    });
}

async fn sign(
    keystore: &Keystore,
    purpose: SignaturePurpose,
    messages: Vec<bytes::Bytes>,
    mut reply: Reply<Result<Vec<SignatureWithSigner>, IdentityError>>,
) {
    // Use one key for the whole batch, even if another is activated meanwhile.
    let Some(key) = keystore.identities().first().map(|active| Arc::clone(&active.key)) else {
        return;
    };
    let sign = move |messages: &[bytes::Bytes]| {
        messages.iter().map(|message| key.sign(purpose, message)).collect()
    };
    if let Some(signed) = run_unless_cancelled(&mut reply, map_parallel(messages, sign)).await {
        reply.send(Ok(signed));
    }
}

/// Maps a keystore error to the error that callers see. File errors become a generic store error.
fn to_identity_error(error: KeystoreError) -> IdentityError {
    match error {
        KeystoreError::Full { max } => IdentityError::Full { max },
        KeystoreError::InvalidLabel => IdentityError::Label,
        KeystoreError::IdentityNotFound(id) => IdentityError::Unknown(id.to_hex()),
        KeystoreError::Retired { old, new } => IdentityError::Retired { old, new },
        KeystoreError::Exists(id) => IdentityError::Exists(id),
        KeystoreError::Import(KeyFileError::WrongPassphrase) => IdentityError::Passphrase,
        KeystoreError::Import(other) => IdentityError::Export(other.to_string()),
        other => IdentityError::Store(other.to_string()),
    }
}

/// Runs `work` on chunks of `items`, in parallel if there are many, and concatenates the results in order.
async fn map_parallel<I, O>(
    items: Vec<I>,
    work: impl Fn(&[I]) -> Vec<O> + Clone + Send + 'static,
) -> Vec<O>
where
    I: Send + 'static,
    O: Send + 'static,
{
    if items.len() <= ITEMS_PER_TASK {
        return work(&items);
    }
    // Dropping this future when the caller cancels also aborts the tasks.
    let mut tasks = JoinSet::new();
    let mut items = items.into_iter();
    for index in 0.. {
        let chunk: Vec<I> = items.by_ref().take(ITEMS_PER_TASK).collect();
        if chunk.is_empty() {
            break;
        }
        let work = work.clone();
        tasks.spawn(async move { (index, work(&chunk)) });
    }
    join_in_order(tasks).await
}
