//! Uploads this replica's records of requests, and lists, cancels and stops those of all replicas.

use bizra_api::requests::{ConversationChangeRequest, RequestPage};
use bizra_cluster::protocol::{Order, OrderAction, RequestRow, RequestRows};
use bizra_domain::request_record::conversations::ConversationSummary;
use bizra_domain::request_record::{RequestFilter, RequestRecord};
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};

use super::ClusterActor;
use super::archive::ArchiveReader;
use crate::actor::run_blocking;
use crate::messages::cluster::ClusterError;
use crate::messages::request_records::{RecordScope, RequestTracker, StoredRecord};

/// Maximum number of ended requests per upload, from the tracker and from the store each.
const BATCH_MAX: usize = 2000;

/// The records that an upload has taken. They stay where they are until it has succeeded.
#[derive(Debug, Default)]
pub(super) struct RecordBatch {
    last_tracked: u64,
    /// The store has records only from an outage, or from before the node was a replica.
    last_stored_key: Option<String>,
    pub(super) is_last: bool,
}

impl RecordBatch {
    /// Takes the oldest records. Blocks on disk I/O.
    pub(super) fn read(
        tracker: &RequestTracker,
        store: &Store,
    ) -> Result<(Self, RequestRows), StoreError> {
        // The tracker first: a record that moves to the store meanwhile is then seen twice, and not missed.
        let (running, tracked) = {
            let requests = tracker.lock();
            (
                Vec::from_iter(requests.running.values().cloned()),
                Vec::from_iter(requests.unstored.iter().take(BATCH_MAX).cloned()),
            )
        };
        let stored = store.rows_from(KeyValueTable::Requests, "", BATCH_MAX)?;
        let batch = Self {
            last_tracked: tracked.last().map_or(0, |it| it.sequence),
            last_stored_key: stored.last().map(|it| it.0.clone()),
            is_last: tracked.len().max(stored.len()) < BATCH_MAX,
        };
        let to_row = |sequence, owner: &str, record: &StoredRecord| RequestRow {
            sequence,
            owner: owner.to_owned(),
            record: serde_json::to_string(record).unwrap_or_default(),
        };
        let running = running.iter().map(|it| {
            to_row(0, &it.owner, &StoredRecord { record: it.to_record(), client_error: None })
        });
        let stored = stored.into_iter().filter_map(|(key, json)| {
            let (sequence, owner) = key.split_once('/')?;
            Some(RequestRow {
                sequence: sequence.parse().ok()?,
                owner: owner.to_owned(),
                record: String::from_utf8(json).ok()?,
            })
        });
        let ended = tracked
            .iter()
            .map(|it| to_row(it.sequence, &it.owner, &it.stored))
            .chain(stored)
            .collect();
        Ok((batch, RequestRows { running: running.collect(), ended }))
    }

    /// Deletes the records on this replica, since the database has them.
    pub(super) async fn delete(self, actor: &ClusterActor) -> Result<(), StoreError> {
        actor.tracker.lock().unstored.retain(|it| it.sequence > self.last_tracked);
        let mut batch = KeyValueWriteBatch::default();
        if let Some(key) = self.last_stored_key {
            batch.trim(KeyValueTable::Requests, key + "\0", u64::MAX);
        }
        actor.store.write_rows(batch).await
    }
}

/// Parses the rows that match `filter`. Those of a later release that cannot be read are left out.
async fn parse(
    rows: Vec<RequestRow>,
    scope: &RecordScope,
    filter: &RequestFilter,
) -> Vec<(u64, String, RequestRecord)> {
    let (scope, filter) = (scope.clone(), filter.clone());
    let parse = move |row: RequestRow| {
        let stored = serde_json::from_str::<StoredRecord>(&row.record).ok()?;
        filter.matches(&stored.record).then(|| (row.sequence, row.owner, stored.into_view(&scope)))
    };
    run_blocking(move || rows.into_iter().filter_map(parse).collect()).await
}

impl ArchiveReader {
    pub(super) async fn list_requests(
        &self,
        scope: &RecordScope,
        filter: &RequestFilter,
        mut before: Option<u64>,
        limit: usize,
    ) -> Result<RequestPage, ClusterError> {
        let connection = match before {
            None => self.read_your_writes_connection().await?,
            Some(_) => self.connection().await?,
        };
        let (parts, mut running, mut ended) = (filter.json_values(), Vec::new(), Vec::new());
        // One more than the limit shows whether there is a next page.
        while ended.len() <= limit {
            let rows = connection.list_requests(scope.account(), &parts, before, limit + 1).await?;
            let is_last = rows.ended.len() <= limit;
            before = rows.ended.last().map(|it| it.sequence);
            running.extend(parse(rows.running, scope, filter).await.into_iter().map(|it| it.2));
            ended.extend(parse(rows.ended, scope, filter).await);
            if is_last {
                break;
            }
        }
        running.sort_by_key(|it| it.started_ms);
        let mut next = None;
        if let Some(&(omitted, ..)) = ended.get(limit) {
            // Requests that ended at the same time on different replicas share a cursor, and so a page.
            let first = ended[0].0;
            ended.retain(|it| it.0 > omitted || it.0 == first);
            next = ended.last().map(|it| it.0);
        }
        Ok(RequestPage { running, ended: ended.into_iter().map(|it| it.2).collect(), next })
    }

    pub(super) async fn cancel_requests(
        &self,
        scope: &RecordScope,
        id: String,
        account: Option<String>,
    ) -> Result<Option<usize>, ClusterError> {
        let connection = self.read_your_writes_connection().await?;
        let filter = RequestFilter { id: Some(id), account, ..RequestFilter::default() };
        let running = parse(
            connection.list_requests(scope.account(), &[], None, 0).await?.running,
            scope,
            &filter,
        )
        .await;
        let Some((_, owner, RequestRecord { id, account, .. })) = running.first().cloned() else {
            return Ok(Some(0));
        };
        if running.iter().any(|it| it.1 != owner) {
            return Ok(None);
        }
        let caller = scope.account().map(str::to_owned);
        connection.send_order(&Order { caller, id, action: OrderAction::Cancel(account) }).await?;
        Ok(Some(running.len()))
    }

    pub(super) async fn change_conversation(
        &self,
        scope: &RecordScope,
        id: String,
        change: ConversationChangeRequest,
    ) -> Result<Option<ConversationSummary>, ClusterError> {
        let filter = RequestFilter { conversation: Some(id.clone()), ..RequestFilter::default() };
        let RequestPage { running, ended, .. } =
            self.list_requests(scope, &filter, None, BATCH_MAX).await?;
        let order = Order {
            caller: scope.account().map(str::to_owned),
            id,
            action: OrderAction::ChangeConversation(serde_json::json!(change)),
        };
        self.connection().await?.send_order(&order).await?;
        let summary = ConversationSummary::from_records(ended.iter().rev().chain(&running));
        Ok(summary.map(|it| it.with_change(change.into())))
    }
}
