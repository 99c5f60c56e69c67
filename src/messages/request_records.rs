//! Requests to the actor that keeps the records of inference requests, and the tracker through which the router
//! writes them.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bizra_api::requests::RequestPage;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::{GenerationResult, InferenceRequest, Tier};
use bizra_domain::ledger::{ApiKeyRegistry, account_from_client_storage_id};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::conversations::{
    ChangeError, ConversationChange, ConversationRules, ConversationSummary, Conversations,
    OpenTurn,
};
use bizra_domain::request_record::repetition::{LoopPolicy, find_loop};
use bizra_domain::request_record::turn::{CacheMiss, PromptFingerprint};
use bizra_domain::request_record::{
    Observer, Phase, RUNNING, RequestEvent, RequestFilter, RequestObserver, RequestRecord,
    RequestState, Wait,
};
use bizra_os::clock;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::Span;

use crate::messages::requests::requests;
use crate::metrics::InferenceMeter;
use crate::trace;

/// Maximum number of records that wait to be stored: several seconds of the highest load. Beyond it, as on a full disk,
/// the oldest are dropped and counted.
const UNSTORED_MAX: usize = 16_384;

/// Maximum number of attempts in a record. The last one is always kept.
const ATTEMPTS_MAX: usize = 32;

/// The `repetition` of an answer that repeats itself.
pub const REPEATED_TEXT: &str = "the answer repeats one passage over and over";

/// The records that a caller may see or cancel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordScope {
    /// All, with the backends' own errors.
    All,
    /// Those of the account with this storage id.
    Account(String),
}

impl RecordScope {
    /// Returns the storage id of the account, unless all records are in this scope.
    pub fn account(&self) -> Option<&str> {
        if let Self::Account(id) = self { Some(id) } else { None }
    }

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
        /// Lists at most `limit` conversations, the latest first. `filter` selects by account, model and conversation.
        conversations => Conversations { scope: RecordScope, filter: Box<RequestFilter>, limit: usize } -> Vec<ConversationSummary>;
        /// Stops, resumes or limits a conversation, and replies once that is on disk. The outer error is the store's;
        /// the change then holds until the node restarts.
        change_conversation => ChangeConversation { scope: RecordScope, id: String, change: ConversationChange }
            -> Result<Result<ConversationSummary, ChangeError>, String>;
        /// Lists the conversations that were stuck at or after `since_ms`, in Unix milliseconds.
        stuck_conversations => StuckConversations { since_ms: i64 } -> Vec<ConversationSummary>;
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
    /// The conversations of these and of earlier requests.
    pub conversations: Conversations,
    /// Whether those of an earlier process have been added.
    pub has_loaded_conversations: bool,
    last_arrival: u64,
    last_sequence: u64,
}

impl TrackedRequests {
    fn push_ended(&mut self, owner: String, stored: StoredRecord) {
        let sequence = (clock::now_unsigned_ms() * 1000).max(self.last_sequence + 1);
        self.last_sequence = sequence;
        if self.unstored.len() >= UNSTORED_MAX {
            self.unstored.pop_front();
            self.dropped += 1;
        }
        self.unstored.push_back(Arc::new(EndedRequest { sequence, owner, stored }));
    }
}

/// The account that makes a request.
#[derive(Clone, Debug)]
pub struct Requester {
    /// Storage id of the account.
    owner: String,
    /// Name of the account in records.
    account: String,
    rules: ConversationRules,
}

/// Tracker of inference requests. It is shared by all incarnations, since a request outlasts restarts of the router and
/// of the actor that stores the records.
#[derive(Clone, Debug, Default)]
pub struct RequestTracker {
    requests: Arc<Mutex<TrackedRequests>>,
    /// Source of conversation ids.
    hasher: RandomState,
    on_loop: LoopPolicy,
}

impl RequestTracker {
    /// Creates a tracker that applies `on_loop` to the accounts without a policy of their own.
    pub fn new(on_loop: LoopPolicy) -> Self {
        Self { on_loop, ..Self::default() }
    }

    /// Locks the requests. Do not end one meanwhile.
    pub fn lock(&self) -> MutexGuard<'_, TrackedRequests> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks up the account of `client`.
    pub fn requester(&self, registry: &ApiKeyRegistry, client: ClientIdentity) -> Requester {
        let owner = registry.storage_id(client).unwrap_or_default();
        let account = match client {
            ClientIdentity::Anonymous => "guest",
            _ => account_from_client_storage_id(&owner),
        };
        let account = account.strip_prefix("key:").unwrap_or(account).to_owned();
        Requester { owner, account, rules: registry.conversation_rules(client, self.on_loop) }
    }

    /// Starts the record of `request`, becomes its observer, and decides whether its conversation may go on.
    pub fn track(
        &self,
        id: &str,
        Requester { owner, account, rules }: Requester,
        request: &mut InferenceRequest,
        meter: InferenceMeter,
    ) -> TrackedRequest {
        let since = Instant::now();
        let mut record = RequestRecord {
            id: id.to_owned(),
            started_ms: clock::now_ms(),
            account,
            client: request.client_program.take(),
            kind: request.kind().as_str().to_owned(),
            model: request.model.clone(),
            ..RequestRecord::default()
        };
        let session = request.session_id.as_deref();
        let prompt = (request.kind() == InferenceRequestKind::Chat || session.is_some())
            .then(|| PromptFingerprint::new(&owner, request));
        let mut requests = self.lock();
        requests.last_arrival += 1;
        let arrival = requests.last_arrival;
        let mut refusal = None;
        let mut turn = prompt.map(|prompt| {
            let (random_id, conversations) =
                (self.hasher.hash_one(arrival), &mut requests.conversations);
            let turn;
            (turn, refusal) =
                conversations.begin_turn(&owner, session, prompt, rules, random_id, &mut record);
            turn
        });
        let running = Arc::new(RunningRequest {
            owner,
            on_loop: rules.on_loop,
            progress: Mutex::new(Progress { record, since, wait: None }),
            cancel_reason: OnceLock::new(),
            cancelled: Notify::new(),
        });
        // Under the same lock, so that a stop of the conversation either refuses the request or finds it.
        requests.running.insert(arrival, Arc::clone(&running));
        drop(requests);
        request.observer = Observer(Some(running.clone()));
        let mut loop_error = None;
        if let Some(turn) = turn.as_mut().filter(|_| refusal.is_none())
            && let Some(repeats) = find_loop(request.task.chat_messages(), turn.rounds_max)
        {
            let finding = format!("the same tool calls got the same results {repeats} times");
            let error = format!(
                "the node stopped this agent, since it is in a loop: {finding}. Send a message that tells it how to go on"
            );
            running.with_record(|it| it.repetition = Some(finding));
            turn.reaction = Some(rules.on_loop);
            match rules.on_loop {
                LoopPolicy::Report => {}
                LoopPolicy::NextModel => loop_error = Some(error),
                LoopPolicy::Stop => refusal = Some(error),
            }
        }
        TrackedRequest {
            tracker: self.clone(),
            arrival,
            turn,
            meter,
            span: Span::current(),
            has_ended: false,
            running,
            refusal,
            loop_error,
            outcome: "cancelled",
            client_error: None,
        }
    }

    /// Adds the `record` of a request that failed in the HTTP layer, unless the router has made one since it began.
    pub fn record_rejection(
        &self,
        Requester { owner, account, .. }: Requester,
        record: RequestRecord,
    ) {
        let mut requests = self.lock();
        let since = record.started_ms.cast_unsigned() * 1000;
        let mut ended = requests.unstored.iter().rev().take_while(|it| it.sequence >= since);
        let mut running = requests.running.values().filter(|it| it.owner == owner);
        let is_same = |it: &RequestRecord| it.id == record.id && it.started_ms >= record.started_ms;
        if !ended.any(|it| it.owner == owner && is_same(&it.stored.record))
            && !running.any(|it| it.with_record(|it| is_same(it)))
        {
            let record = RequestRecord { account, ..record };
            requests.push_ended(owner, StoredRecord { record, client_error: None });
        }
    }
}

#[derive(Debug)]
struct Progress {
    record: RequestRecord,
    /// Time up to which the record's phases are counted.
    since: Instant,
    /// The last report within the current phase.
    wait: Option<Wait>,
}

/// A request that has not ended.
#[derive(Debug)]
pub struct RunningRequest {
    /// Storage id of its account.
    pub owner: String,
    /// The account's reaction to a loop.
    pub on_loop: LoopPolicy,
    progress: Mutex<Progress>,
    cancel_reason: OnceLock<&'static str>,
    cancelled: Notify,
}

impl RunningRequest {
    fn progress(&self) -> MutexGuard<'_, Progress> {
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        let Progress { record, since, .. } = &mut *progress;
        if record.state == RequestState::Running {
            let now = Instant::now();
            record.times.add(record.phase, now.duration_since(std::mem::replace(since, now)));
        }
        progress
    }

    /// Calls `edit` on the record, whose times are up to date.
    pub fn with_record<T>(&self, edit: impl FnOnce(&mut RequestRecord) -> T) -> T {
        edit(&mut self.progress().record)
    }

    /// Returns what the request is waiting for, if that is known.
    pub fn wait(&self) -> Option<Wait> {
        let progress = self.progress();
        match progress.record.phase {
            Phase::Loading => Some(Wait::Loading((progress.record.times.loading_ms / 1e3) as u64)),
            Phase::Restoring => Some(Wait::Restoring),
            _ => progress.wait,
        }
    }

    /// Returns the record so far.
    pub fn to_record(&self) -> RequestRecord {
        let waiting_for = self.wait().map(|it| it.to_string());
        RequestRecord { waiting_for, ..self.with_record(|it| it.clone()) }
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
        let mut progress = self.progress();
        if std::mem::replace(&mut progress.record.phase, phase) != phase {
            progress.wait = None;
        }
    }

    fn report(&self, event: RequestEvent) {
        let Progress { record, wait, .. } = &mut *self.progress();
        match event {
            RequestEvent::Attempt(attempt) => {
                record
                    .attempts
                    .pop_if(|last| last.outcome == RUNNING && attempt.outcome != RUNNING);
                interrupt_running_attempt(record);
                record.attempts.truncate(ATTEMPTS_MAX - 1);
                record.attempts.push(attempt);
            }
            RequestEvent::Waiting(report) => *wait = Some(report),
            RequestEvent::Cost(None) => record.is_cost_incomplete = true,
            RequestEvent::Cost(Some(nanousd)) => {
                record.cost_nanousd =
                    Some(record.cost_nanousd.unwrap_or(0).saturating_add(nanousd));
            }
            RequestEvent::Repetition => {
                record.repetition = Some(REPEATED_TEXT.to_owned());
                if self.on_loop != LoopPolicy::Report {
                    self.cancel(REPEATED_TEXT);
                }
            }
        }
    }
}

fn interrupt_running_attempt(record: &mut RequestRecord) {
    if let Some(last) = record.attempts.last_mut().filter(|it| it.outcome == RUNNING) {
        "interrupted".clone_into(&mut last.outcome);
    }
}

/// Guard that [ends](Self::end) a request's record when dropped.
#[derive(Debug)]
pub struct TrackedRequest {
    tracker: RequestTracker,
    arrival: u64,
    meter: InferenceMeter,
    span: Span,
    has_ended: bool,
    /// The request.
    pub running: Arc<RunningRequest>,
    /// The turn of a conversation, if the request is one.
    pub turn: Option<OpenTurn>,
    /// Reason why its conversation may not go on.
    pub refusal: Option<String>,
    /// Set if it must go to the next model because of a loop: the error if there is none. Taken once it has moved.
    pub loop_error: Option<String>,
    /// Label of its outcome in metrics.
    pub outcome: &'static str,
    /// See [`StoredRecord::client_error`].
    pub client_error: Option<String>,
}

impl TrackedRequest {
    /// Ends the record, unless it has ended, and feeds it to the conversation, the log, the metrics and the trace. A request
    /// that is still running was cancelled.
    pub fn end(&mut self, answer: Option<(&GenerationResult, Tier)>) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        let mut requests = self.tracker.lock();
        let (record, miss) = self.running.with_record(|record| {
            interrupt_running_attempt(record);
            if record.state == RequestState::Running {
                record.state = RequestState::Cancelled;
                record
                    .error
                    .get_or_insert_with(|| "the client disconnected or stopped waiting".to_owned());
            }
            let conversations = &mut requests.conversations;
            let miss = self
                .turn
                .as_ref()
                .and_then(|it| conversations.end_turn(it, record, answer, clock::now_ms()));
            record.cache_miss = miss.map(|it| it.to_string());
            (record.clone(), miss)
        });
        // After a repetition, the retry is meant to go to the next model.
        if let (Some(turn), Some(&reason), None) =
            (&self.turn, self.running.cancel_reason.get(), answer)
            && (reason != REPEATED_TEXT || self.running.on_loop == LoopPolicy::Stop)
        {
            requests.conversations.refuse_retry(turn, reason, clock::now_ms());
        }
        requests.running.remove(&self.arrival);
        let stored = StoredRecord { record, client_error: self.client_error.take() };
        requests.push_ended(self.running.owner.clone(), stored);
        let Some(ended) = requests.unstored.back().cloned() else { return };
        drop(requests);

        let record = &ended.stored.record;
        self.meter.record_request(
            self.outcome,
            miss.map(CacheMiss::label),
            record.repetition.is_some(),
        );
        for (phase, time_ms) in record.times.by_phase().into_iter().filter(|it| it.1 > 0.0) {
            self.meter.record_phase(phase.as_str(), time_ms / 1e3);
        }
        trace::record_request(&self.span, record);
        tracing::info!(
            request_id = record.id,
            account = record.account,
            // A requested name is the client's text, which stays out of the log.
            model = record.model.as_deref().filter(|_| record.state == RequestState::Ok),
            outcome = record.error_class.as_deref().unwrap_or(self.outcome),
            prompt_tokens = record.prompt_tokens,
            completion_tokens = record.completion_tokens,
            cache_miss = record.cache_miss,
            elapsed_ms = record.times.total_ms(),
            "inference"
        );
    }
}

impl Drop for TrackedRequest {
    fn drop(&mut self) {
        self.end(None);
    }
}
