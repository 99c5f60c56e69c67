//! Requests to the actor that keeps the records of inference requests, and the tracker through which the router
//! writes them.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use bizra_api::requests::RequestPage;
use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::request_record::{
    Observer, Phase, RUNNING, RecordedAttempt, RequestFilter, RequestObserver, RequestRecord,
    RequestState,
};
use bizra_os::clock;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::messages::requests::requests;

/// Maximum number of records that wait to be stored: several seconds of the highest load. Beyond it, as on a full disk,
/// the oldest are dropped and counted.
const UNSTORED_MAX: usize = 16_384;

/// Maximum number of attempts in a record. The last one is always kept.
const ATTEMPTS_MAX: usize = 32;

/// The records that a caller may see or cancel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordScope {
    /// All, with the backends' own errors.
    All,
    /// Those of the account with this storage id.
    Account(String),
}

impl RecordScope {
    /// Whether the records of the account with the storage id `owner` are in this scope.
    pub fn includes(&self, owner: &str) -> bool {
        match self {
            Self::All => true,
            Self::Account(id) => id == owner,
        }
    }
}

requests! {
    /// Requests for the records of inference requests.
    RequestRecordsMsg {
        /// Lists the running requests, and at most `limit` that ended before the cursor `before`.
        list => List { scope: RecordScope, filter: Box<RequestFilter>, before: Option<u64>, limit: usize } -> Result<RequestPage, String>;
        /// Cancels the running requests with this id, of `account` if given, and returns their number. Cancels nothing
        /// and returns `None` if they are of several accounts, since a client chooses the id.
        cancel => Cancel { scope: RecordScope, id: String, account: Option<String> } -> Option<usize>;
        /// Deletes the records of a ledger account.
        erase_account => EraseAccount { account: String } -> Result<(), String>;
    }
}

/// A record with what only its account sees.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StoredRecord {
    /// The record as the node's owner sees it.
    pub record: RequestRecord,
    /// The error without addresses and paths, if that differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_error: Option<String>,
}

impl StoredRecord {
    /// Returns the record as a caller with this `scope` sees it.
    pub fn into_view(self, scope: &RecordScope) -> RequestRecord {
        let Self { mut record, client_error } = self;
        if *scope != RecordScope::All {
            record.error = client_error.or(record.error);
            record.attempts.iter_mut().for_each(|it| it.error = None);
        }
        record
    }
}

/// The record of a request that has ended.
#[derive(Debug)]
pub struct EndedRequest {
    /// End of the request in Unix microseconds, raised if needed to be unique.
    pub sequence: u64,
    /// Storage id of its account.
    pub owner: String,
    /// The record.
    pub stored: StoredRecord,
}

/// The running requests, and the ended ones that are not stored yet.
#[derive(Debug, Default)]
pub struct TrackedRequests {
    /// By order of arrival. The router's mailbox limits their number.
    pub running: BTreeMap<u64, Arc<RunningRequest>>,
    /// Oldest first.
    pub unstored: VecDeque<Arc<EndedRequest>>,
    /// Number of records that were dropped unstored and not yet reported.
    pub dropped: u64,
    last_arrival: u64,
    last_sequence: u64,
}

/// Tracker of inference requests. It is shared by all incarnations, since a request outlasts restarts of the router and
/// of the actor that stores the records.
#[derive(Clone, Debug, Default)]
pub struct RequestTracker {
    requests: Arc<Mutex<TrackedRequests>>,
    /// Keyed, so that a conversation's id cannot confirm a guess of its first message.
    hasher: RandomState,
}

impl RequestTracker {
    /// Locks the requests. Do not end one meanwhile.
    pub fn lock(&self) -> MutexGuard<'_, TrackedRequests> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the record of `request`, and becomes its observer. `owner` is the storage id of the account named `account`.
    pub fn track(
        &self,
        id: &str,
        owner: String,
        account: String,
        request: &mut InferenceRequest,
    ) -> TrackedRequest {
        let conversation = match &request.session_id {
            Some(session) => {
                blake3::hash(format!("{owner}\n{session}").as_bytes()).to_hex()[..8].to_owned()
            }
            None => {
                let hash =
                    self.hasher.hash_one((&owner, ConversationPrefixHash::from_request(request)));
                format!("{:08x}", hash >> 32)
            }
        };
        let record = RequestRecord {
            id: id.to_owned(),
            started_ms: clock::now_ms(),
            account,
            client: request.client_program.take(),
            conversation,
            kind: request.kind().as_str().to_owned(),
            model: request.model.clone(),
            ..RequestRecord::default()
        };
        let running = Arc::new(RunningRequest {
            owner,
            progress: Mutex::new((record, Instant::now())),
            cancel_reason: OnceLock::new(),
            cancelled: Notify::new(),
        });
        request.observer = Observer(Some(running.clone()));
        let mut requests = self.lock();
        requests.last_arrival += 1;
        let arrival = requests.last_arrival;
        requests.running.insert(arrival, Arc::clone(&running));
        TrackedRequest { tracker: self.clone(), arrival, running, client_error: None }
    }
}

/// A request that has not ended.
#[derive(Debug)]
pub struct RunningRequest {
    /// Storage id of its account.
    pub owner: String,
    /// The record, and the start of its current phase.
    progress: Mutex<(RequestRecord, Instant)>,
    cancel_reason: OnceLock<&'static str>,
    cancelled: Notify,
}

impl RunningRequest {
    /// Calls `edit` on the record, whose times are up to date.
    pub fn with_record<T>(&self, edit: impl FnOnce(&mut RequestRecord) -> T) -> T {
        let (record, since) = &mut *self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        record.times.add(record.phase, now.duration_since(std::mem::replace(since, now)));
        edit(record)
    }

    /// Has the router end the request with the error `reason`.
    pub fn cancel(&self, reason: &'static str) {
        let _ = self.cancel_reason.set(reason);
        self.cancelled.notify_one();
    }

    /// Waits until the request is cancelled, and returns the reason.
    pub async fn wait_until_cancelled(&self) -> &'static str {
        loop {
            match self.cancel_reason.get() {
                Some(reason) => return reason,
                None => self.cancelled.notified().await,
            }
        }
    }
}

impl RequestObserver for RunningRequest {
    fn enter(&self, phase: Phase) {
        self.with_record(|it| it.phase = phase);
    }

    fn record_attempt(&self, attempt: RecordedAttempt) {
        self.with_record(|it| {
            it.attempts.pop_if(|last| last.outcome == RUNNING && attempt.outcome != RUNNING);
            interrupt_running_attempt(it);
            it.attempts.truncate(ATTEMPTS_MAX - 1);
            it.attempts.push(attempt);
        });
    }
}

fn interrupt_running_attempt(record: &mut RequestRecord) {
    if let Some(last) = record.attempts.last_mut().filter(|it| it.outcome == RUNNING) {
        "interrupted".clone_into(&mut last.outcome);
    }
}

/// Guard that ends a request's record and logs it when dropped. A request that is still running then was cancelled.
#[derive(Debug)]
pub struct TrackedRequest {
    tracker: RequestTracker,
    arrival: u64,
    /// The request.
    pub running: Arc<RunningRequest>,
    /// See [`StoredRecord::client_error`].
    pub client_error: Option<String>,
}

impl Drop for TrackedRequest {
    fn drop(&mut self) {
        let mut record = self.running.with_record(|it| it.clone());
        interrupt_running_attempt(&mut record);
        if record.state == RequestState::Running {
            record.state = RequestState::Cancelled;
            record
                .error
                .get_or_insert_with(|| "the client disconnected or stopped waiting".to_owned());
        }
        // A requested name is the client's text, which stays out of the log.
        let model = record.model.as_deref().filter(|_| record.state == RequestState::Ok);
        let outcome = match record.state {
            RequestState::Ok => "ok",
            _ => record.error_class.as_deref().unwrap_or("cancelled"),
        };
        tracing::info!(
            request_id = record.id,
            account = record.account,
            model,
            outcome,
            prompt_tokens = record.prompt_tokens,
            completion_tokens = record.completion_tokens,
            elapsed_ms = record.times.total_ms(),
            "inference"
        );
        let stored = StoredRecord { record, client_error: self.client_error.take() };
        let owner = self.running.owner.clone();
        let mut requests = self.tracker.lock();
        let sequence = (clock::now_unsigned_ms() * 1000).max(requests.last_sequence + 1);
        requests.last_sequence = sequence;
        requests.running.remove(&self.arrival);
        if requests.unstored.len() >= UNSTORED_MAX {
            requests.unstored.pop_front();
            requests.dropped += 1;
        }
        requests.unstored.push_back(Arc::new(EndedRequest { sequence, owner, stored }));
    }
}
