//! Actor that stores the records of inference requests, lists them, cancels running requests, and stops or limits
//! conversations.
//!
//! A row's key is `SEQUENCE/OWNER`, so rows are in the order in which their requests ended, and those of other accounts
//! are passed over without parsing.

use std::sync::Arc;
use std::time::Duration;

use bizra_api::requests::RequestPage;
use bizra_config::RequestsConfig;
use bizra_domain::ledger::account_from_client_storage_id;
use bizra_domain::request_record::RequestFilter;
use bizra_domain::request_record::conversations::{
    ChangeError, ConversationChange, ConversationSummary,
};
use bizra_os::clock;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::request_records::{
    EndedRequest, RecordScope, RequestRecordsMsg, RequestTracker, StoredRecord,
};

/// Actor name in the supervision tree.
pub const NAME: &str = "requests";

/// Interval between writes. A transaction for each record would cost as much as its request; `kill -9` loses at most this.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a replica stores a record that has not been uploaded, in milliseconds.
const UPLOAD_DELAY_MS_MAX: u64 = 2000;

/// Number of intervals after which an idle node removes expired records: an hour.
const IDLE_INTERVALS_MAX: u32 = 1800;

/// Actor that owns the records of inference requests.
#[derive(Clone, Debug)]
pub struct RequestRecordsActor {
    /// Database of the records.
    pub store: Arc<Store>,
    /// Source of the records.
    pub tracker: RequestTracker,
    /// Retention limits.
    pub config: RequestsConfig,
    /// Whether the cluster actor uploads the records, so that only those that it cannot are stored here.
    pub is_replica: bool,
}

/// State of the actor.
#[derive(Debug)]
pub struct RequestRecordsState {
    /// Held while records are stored, so that an erasure cannot be overtaken by them.
    writing: Arc<Mutex<()>>,
    writer: AbortOnDropHandle<()>,
}

fn key_prefix(sequence: u64) -> String {
    format!("{sequence:020}/")
}

impl RequestRecordsActor {
    /// Stores the ended requests and their conversations, and applies the retention limits. On failure they stay with the tracker.
    async fn store_ended_requests(&self, is_stopping: bool) -> Result<(), StoreError> {
        let delay_ms = if self.is_replica && !is_stopping { UPLOAD_DELAY_MS_MAX } else { 0 };
        let is_due = |it: &&Arc<EndedRequest>| {
            delay_ms == 0 || it.sequence / 1000 + delay_ms < clock::now_unsigned_ms()
        };
        let expired_ms =
            clock::now_unsigned_ms().saturating_sub(self.config.retention_days * 86_400_000);
        let (ended, dropped, conversations) = {
            let mut requests = self.tracker.lock();
            requests.conversations.remove_where(|_, it| it.updated_ms < expired_ms.cast_signed());
            let conversations = requests.conversations.changes();
            (
                Vec::from_iter(requests.unstored.iter().take_while(is_due).cloned()),
                std::mem::take(&mut requests.dropped),
                conversations,
            )
        };
        if dropped > 0 {
            warn!(
                actor = NAME,
                dropped, "records of requests were dropped before they could be stored"
            );
        }
        let mut batch = KeyValueWriteBatch::default();
        for it in &ended {
            batch.put(KeyValueTable::Requests, key_prefix(it.sequence) + &it.owner, &it.stored);
        }
        batch.trim(KeyValueTable::Requests, key_prefix(expired_ms * 1000), self.config.records_max);
        for (id, conversation) in &conversations {
            let (table, key) = (KeyValueTable::RequestConversations, format!("{id:016x}"));
            match conversation {
                Some(conversation) => batch.put(table, key, conversation),
                None => batch.remove(table, key),
            }
        }
        self.store.write_rows(batch).await?;
        self.tracker.lock().conversations.mark_stored();
        let last = ended.last().map_or(0, |it| it.sequence);
        self.tracker.lock().unstored.retain(|it| it.sequence > last);
        Ok(())
    }

    fn has_changes(&self) -> bool {
        let requests = self.tracker.lock();
        !requests.unstored.is_empty() || requests.conversations.has_changes()
    }

    async fn write_periodically(self, writing: Arc<Mutex<()>>) {
        let mut idle_intervals = 0;
        loop {
            tokio::time::sleep(WRITE_INTERVAL).await;
            idle_intervals += 1;
            let is_due = idle_intervals > IDLE_INTERVALS_MAX || self.has_changes();
            // The store reports its own failure, and the records stay listed meanwhile.
            if is_due && self.store.current_write_error().is_none() {
                let _guard = writing.lock().await;
                let _ = self.store_ended_requests(false).await;
                idle_intervals = 0;
            }
        }
    }

    /// Applies `change`, and cancels the running requests of a conversation that is stopped.
    fn change_conversation(
        &self,
        scope: &RecordScope,
        id: &str,
        change: ConversationChange,
    ) -> Result<ConversationSummary, ChangeError> {
        let mut requests = self.tracker.lock();
        let summary = requests.conversations.change(id, scope.account(), change)?;
        for running in requests.running.values().filter(|_| summary.is_stopped) {
            if running.with_record(|it| it.conversation.as_ref() == Some(&summary.id)) {
                running.cancel("this conversation was stopped");
            }
        }
        Ok(summary)
    }

    /// Builds a page from the tracker and the store. Blocking.
    fn read_page(
        &self,
        scope: &RecordScope,
        filter: &RequestFilter,
        before: Option<u64>,
        limit: usize,
    ) -> Result<RequestPage, StoreError> {
        let (running, unstored) = {
            let requests = self.tracker.lock();
            (Vec::from_iter(requests.running.values().cloned()), requests.unstored.clone())
        };
        let running = running.iter().filter(|it| before.is_none() && scope.includes(&it.owner));
        let running = running.map(|it| StoredRecord { record: it.to_record(), client_error: None });
        let running =
            running.map(|it| it.into_view(scope)).filter(|it| filter.matches(it)).collect();
        let before = before.unwrap_or(u64::MAX);
        let is_wanted = |owner: &str, stored: &StoredRecord| {
            scope.includes(owner) && filter.matches(&stored.record)
        };
        // One more than the limit shows whether there is a next page.
        let recent = unstored
            .iter()
            .rev()
            .filter(|it| it.sequence < before && is_wanted(&it.owner, &it.stored));
        let mut ended: Vec<_> =
            recent.take(limit + 1).map(|it| (it.sequence, it.stored.clone())).collect();
        // What has been stored since the copy above is in that copy.
        let end_key = key_prefix(unstored.front().map_or(before, |it| it.sequence.min(before)));
        let values = filter.json_values();
        self.store.visit_rows_backwards(KeyValueTable::Requests, &end_key, &mut |key, json| {
            if let Some((sequence, owner)) = key.split_once('/').filter(|it| scope.includes(it.1))
                && let Ok(json) = str::from_utf8(json)
                && values.iter().all(|it| json.contains(it))
                && let (Ok(sequence), Ok(stored)) = (sequence.parse(), serde_json::from_str(json))
                && is_wanted(owner, &stored)
            {
                ended.push((sequence, stored));
            }
            ended.len() <= limit
        })?;
        let has_more = ended.len() > limit;
        ended.truncate(limit);
        let next = ended.last().map(|it| it.0).filter(|_| has_more);
        Ok(RequestPage {
            running,
            ended: ended.into_iter().map(|it| it.1.into_view(scope)).collect(),
            next,
        })
    }
}

impl Actor for RequestRecordsActor {
    type Msg = RequestRecordsMsg;
    type State = RequestRecordsState;

    async fn start(&self) -> Result<RequestRecordsState, ActorError> {
        if !self.tracker.lock().has_loaded_conversations {
            let read =
                |store: &Store| store.rows_with_prefix(KeyValueTable::RequestConversations, "");
            let stored = self.store.run_blocking(read).await?;
            let mut requests = self.tracker.lock();
            requests.conversations.load(stored);
            requests.has_loaded_conversations = true;
        }
        let writing = Arc::<Mutex<()>>::default();
        let writer = bizra_os::task::spawn(self.clone().write_periodically(Arc::clone(&writing)));
        Ok(RequestRecordsState { writing, writer: AbortOnDropHandle::new(writer) })
    }

    async fn handle(
        &self,
        message: RequestRecordsMsg,
        context: ActorMessageContext,
        state: &mut RequestRecordsState,
    ) -> Result<(), ActorError> {
        let actor = self.clone();
        match message {
            RequestRecordsMsg::List { scope, filter, before, limit, reply } => context
                .spawn_blocking(reply, move || {
                    actor
                        .read_page(&scope, &filter, before, limit)
                        .map_err(|error| error.to_string())
                }),
            RequestRecordsMsg::Cancel { scope, id, account, reply } => {
                let reason = match scope {
                    RecordScope::All => "the node's owner cancelled this request",
                    RecordScope::Account(_) => "this request was cancelled by its account",
                };
                let requests = self.tracker.lock();
                let running = requests.running.values().filter(|it| scope.includes(&it.owner));
                let filter = RequestFilter { id: Some(id), account, ..RequestFilter::default() };
                let named: Vec<_> =
                    running.filter(|it| it.with_record(|it| filter.matches(it))).collect();
                let is_one_account = named.iter().all(|it| it.owner == named[0].owner);
                reply.send(
                    is_one_account.then(|| named.iter().inspect(|it| it.cancel(reason)).count()),
                );
            }
            RequestRecordsMsg::Conversations { scope, filter, limit, reply } => {
                let requests = self.tracker.lock();
                let all = requests.conversations.list(filter.conversation.as_deref());
                let selected = all.filter(|(owner, it)| {
                    scope.includes(owner)
                        && filter.account.as_ref().is_none_or(|name| *name == it.account)
                        && (filter.model.is_none() || filter.model == it.model)
                });
                reply.send(selected.take(limit).map(|it| it.1.clone()).collect());
            }
            RequestRecordsMsg::StuckConversations { since_ms, reply } => {
                let requests = self.tracker.lock();
                let all = requests.conversations.list(None).map(|it| it.1);
                reply.send(all.filter(|it| it.repetition_ms >= Some(since_ms)).cloned().collect());
            }
            RequestRecordsMsg::ChangeConversation { scope, id, change, reply } => {
                let changed = self.change_conversation(&scope, &id, change);
                let writing = Arc::clone(&state.writing);
                context.spawn_uncancellable(async move {
                    if changed.is_err() {
                        return reply.send(Ok(changed));
                    }
                    let _guard = writing.lock().await;
                    let stored = actor.store_ended_requests(false).await;
                    reply.send(stored.map(|()| changed).map_err(|error| error.to_string()));
                });
            }
            RequestRecordsMsg::EraseAccount { account, reply } => {
                let writing = Arc::clone(&state.writing);
                context.spawn_uncancellable(async move {
                    let _guard = writing.lock().await;
                    {
                        let is_erased =
                            |owner: &str| account_from_client_storage_id(owner) == account;
                        let mut requests = actor.tracker.lock();
                        requests.unstored.retain(|it| !is_erased(&it.owner));
                        requests.conversations.remove_where(|owner, _| is_erased(owner));
                    }
                    let mut batch = KeyValueWriteBatch::default();
                    batch.remove_containing(KeyValueTable::Requests, format!("/{account}#"));
                    let erased = actor.store.write_rows(batch).await;
                    let erased = erased.and(actor.store_ended_requests(false).await);
                    reply.send(erased.map_err(|error| error.to_string()));
                });
            }
        }
        Ok(())
    }

    async fn check_health(&self, state: &mut RequestRecordsState) -> Result<(), ActorError> {
        if state.writer.is_finished() {
            return Err("the task that stores the records has ended".into());
        }
        Ok(())
    }

    async fn stop(&self, state: &mut RequestRecordsState, is_supervisor_requested: bool) {
        state.writer.abort();
        if is_supervisor_requested
            && self.has_changes()
            && let Err(error) = self.store_ended_requests(true).await
        {
            warn!(actor = NAME, %error, "failed to store the records of the last requests");
        }
    }
}
