//! The connections through which actors read and write the accounts' data.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_proof::answer::ConversationChainLink;
use bizra_proof::bytes::to_hex;
use bizra_proof::digest::Digest;
use bizra_proof::envelope::EnvelopeSummary;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, Semaphore, watch};
use tokio::time::timeout;

use crate::connection::SHORT_TIMEOUT;
use crate::items::{Deletion, ItemKind, SecretsWrite};
use crate::protocol::{Bytea, StreamPart};
use crate::{ConnectionSettings, DatabaseConnection, DatabaseError};

/// Maximum number of connections. Further calls wait.
const CONNECTIONS_MAX: usize = 4;

/// Maximum number of writes that wait for one collection: half of an actor's mailbox.
const WAITING_WRITES_MAX: usize = 128;

/// Number of deletions that are remembered for a failover.
const DELETIONS_MAX: usize = 4096;

/// Total size of the fingerprints that are remembered for a failover.
const SECRETS_BYTES_MAX: usize = 4 << 20;

type CollectionLocks = HashMap<(ItemKind, String), Arc<AsyncMutex<()>>>;

/// Handle to a pool of connections; cheap to clone. All calls fail at once during an [outage](Self::set_outage).
#[derive(Clone, Debug)]
pub struct Database(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    settings: ConnectionSettings,
    idle: Mutex<Vec<DatabaseConnection>>,
    permits: Semaphore,
    writers: Mutex<CollectionLocks>,
    deletions: Mutex<VecDeque<Deletion>>,
    secrets: Mutex<VecDeque<SecretsWrite>>,
    outage: watch::Sender<Option<DatabaseError>>,
}

impl Database {
    /// Creates a pool that is in an outage until its owner has checked the database.
    pub fn new(settings: ConnectionSettings) -> Self {
        Self(Arc::new(Pool {
            settings,
            idle: Mutex::default(),
            writers: Mutex::default(),
            deletions: Mutex::default(),
            secrets: Mutex::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
            outage: watch::Sender::new(Some(DatabaseError("not connected yet".to_owned()))),
        }))
    }

    /// Returns the settings, for a connection outside the pool.
    pub fn settings(&self) -> &ConnectionSettings {
        &self.0.settings
    }

    /// Makes waiting, running and later calls fail with `reason`; `None` ends that.
    pub fn set_outage(&self, reason: Option<String>) {
        if reason.is_some() {
            self.idle().clear();
        }
        let reason = reason.map(DatabaseError);
        self.0.outage.send_if_modified(|it| std::mem::replace(it, reason.clone()) != reason);
    }

    /// Returns the latest deletions that were made through this handle.
    pub fn recent_deletions(&self) -> Vec<Deletion> {
        self.0.deletions.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    pub(crate) fn remember_deletions(&self, added: impl Iterator<Item = Deletion>) {
        let mut deletions = self.0.deletions.lock().unwrap_or_else(PoisonError::into_inner);
        deletions.extend(added);
        let excess = deletions.len().saturating_sub(DELETIONS_MAX);
        deletions.drain(..excess);
    }

    /// Returns the latest write of each source of secrets that was given to [`Self::remember_secrets`].
    pub fn recent_secrets(&self) -> Vec<SecretsWrite> {
        self.0.secrets.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    /// Remembers `write`, and forgets the oldest beyond 4 MiB.
    pub fn remember_secrets(&self, write: SecretsWrite) {
        let mut writes = self.0.secrets.lock().unwrap_or_else(PoisonError::into_inner);
        let mut bytes = 0;
        writes.retain(|it| (&it.owner, &it.key) != (&write.owner, &write.key));
        writes.push_front(write);
        writes.retain(|it| {
            bytes += size_of_val(it) + it.key.len() + it.head.len();
            bytes <= SECRETS_BYTES_MAX
        });
    }

    /// Waits for this replica's other writers of a collection. They would only overtake each other, on every connection.
    pub(crate) async fn lock_collection(
        &self,
        kind: ItemKind,
        owner: &str,
    ) -> Result<OwnedMutexGuard<()>, DatabaseError> {
        let lock = {
            let mut writers = self.0.writers.lock().unwrap_or_else(PoisonError::into_inner);
            writers.retain(|_, it| Arc::strong_count(it) > 1);
            Arc::clone(writers.entry((kind, owner.to_owned())).or_default())
        };
        if Arc::strong_count(&lock) > WAITING_WRITES_MAX {
            return Err(DatabaseError::contention());
        }
        Ok(lock.lock_owned().await)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<DatabaseConnection>> {
        self.0.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work` on a connection of its own. If it is cancelled the connection is closed, so that nothing queues behind it.
    /// Waits up to `time_limit` for a free one.
    async fn with_connection<T, F>(
        &self,
        time_limit: Duration,
        work: impl FnOnce(DatabaseConnection) -> F,
    ) -> Result<T, DatabaseError>
    where
        F: Future<Output = (Result<T, DatabaseError>, DatabaseConnection)>,
    {
        let mut outages = self.0.outage.subscribe();
        let outage = async { outages.wait_for(Option::is_some).await.ok()?.clone() };
        let work = async {
            let _permit = timeout(time_limit, self.0.permits.acquire())
                .await
                .map_err(|_| DatabaseError("all connections are busy".to_owned()))?;
            let idle = std::iter::from_fn(|| self.idle().pop()).find(|it| !it.is_closed());
            let connection = match idle {
                Some(connection) => connection,
                None => self.0.settings.connect().await?,
            };
            let (result, connection) = work(connection).await;
            self.idle().extend(result.is_ok().then_some(connection));
            result
        };
        tokio::select! {
            biased;
            Some(error) = outage => Err(error),
            result = Box::pin(work) => result,
        }
    }

    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        function: &'static str,
        argument: &impl Serialize,
        time_limit: Duration,
    ) -> Result<T, DatabaseError> {
        self.with_connection(time_limit, |it| async move {
            (it.call(function, argument, time_limit).await, it)
        })
        .await
    }

    pub(crate) async fn call_with_bytes<T: DeserializeOwned>(
        &self,
        function: &'static str,
        argument: &impl Serialize,
        bytes: Option<&[u8]>,
        time_limit: Duration,
    ) -> Result<(T, Vec<u8>), DatabaseError> {
        self.with_connection(time_limit, |it| async move {
            (it.call_with_bytes(function, argument, bytes, time_limit).await, it)
        })
        .await
    }

    /// Returns the link that the answer `envelope` must have in its conversation. If that is `link`, the turn is now its own.
    /// Idempotent.
    pub async fn claim_turn(
        &self,
        link: &ConversationChainLink,
        envelope: &EnvelopeSummary,
    ) -> Result<ConversationChainLink, DatabaseError> {
        let request = json!({
            "conversation": link.id, "turn": link.turn, "previous": link.previous,
            "envelope": Bytea(envelope.id.0), "content_hash": to_hex(&envelope.content_hash),
        });
        self.call("claim_turn", &request, SHORT_TIMEOUT).await
    }

    /// Stores the digest of a code that signs the owner in once, within `lifetime` and until the token is rotated.
    pub async fn put_sign_in_code(
        &self,
        digest: Digest,
        lifetime: Duration,
    ) -> Result<(), DatabaseError> {
        let request = json!({ "digest": digest, "seconds": lifetime.as_secs() });
        self.call("put_sign_in_code", &request, SHORT_TIMEOUT).await
    }

    /// Uses up a sign-in code, and returns whether it was valid.
    pub async fn redeem_sign_in_code(&self, digest: Digest) -> Result<bool, DatabaseError> {
        self.call("redeem_sign_in_code", &digest, SHORT_TIMEOUT).await
    }

    /// Begins a `recording` of the response `id`, in place of any earlier one. Ended ones make room, so that `owner` has at
    /// most `streams_max`.
    pub async fn open_stream(
        &self,
        owner: &str,
        id: &str,
        recording: &str,
        streams_max: usize,
    ) -> Result<(), DatabaseError> {
        let request =
            json!({ "owner": owner, "id": id, "recording": recording, "streams_max": streams_max });
        self.call("open_stream", &request, SHORT_TIMEOUT).await
    }

    /// Adds to a recording, which counts as ended after 15 s without this call. Returns `false` if it was deleted.
    pub async fn append_stream(&self, part: &StreamPart) -> Result<bool, DatabaseError> {
        Ok(self.call_with_bytes("append_stream", part, Some(&part.bytes), SHORT_TIMEOUT).await?.0)
    }

    /// Reads about 1 MiB of a response, from the byte `start`.
    pub async fn read_stream(
        &self,
        owner: &str,
        id: &str,
        start: usize,
    ) -> Result<Option<StreamPart>, DatabaseError> {
        let request = json!({ "owner": owner, "id": id, "start": start });
        let (part, bytes): (Option<StreamPart>, _) =
            self.call_with_bytes("read_stream", &request, None, SHORT_TIMEOUT).await?;
        Ok(part.map(|it| StreamPart { bytes, ..it }))
    }

    /// Deletes the response `id`, or those of a saved `conversation`. Returns whether there was any.
    pub async fn delete_streams(
        &self,
        owner: &str,
        id: Option<&str>,
        conversation: Option<&str>,
    ) -> Result<bool, DatabaseError> {
        let request = json!({ "owner": owner, "id": id, "conversation": conversation });
        self.call("delete_streams", &request, SHORT_TIMEOUT).await
    }
}
