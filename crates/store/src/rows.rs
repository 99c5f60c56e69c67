//! Generic key-value tables: string keys and JSON values.

use bizra_domain::ledger::Account;
use redb::{ReadableTableMetadata, TableDefinition, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::copy::TableCopier;
use super::writer::WriteOp;
use super::{Store, StoreError, ledger, missing_table_as_none};

/// Identifier of a key-value table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyValueTable {
    /// State of WebAssembly agents and of their moves between nodes. Excluded from backups, since a restore would
    /// duplicate agents.
    Agents,
    /// WebAssembly components of agents.
    AgentCode,
    /// This node's consensus state. Excluded from backups, like the federation membership state.
    Chain,
    /// Blocks decided by the federation's consensus.
    Blocks,
    /// Accounts with their API keys, by name. Written with [`KeyValueWriteBatch::put_account`].
    Keys,
    /// Name of the account of each API key, by the key's digest.
    KeyDigests,
    /// Usage ledger: daily usage totals, and the usage receipts signed with peers.
    Ledger,
    /// Alerts raised by anomaly detection (`hunter`), and the rules that silence them.
    Findings,
    /// Latest model list of each model server.
    Servers,
    /// Fingerprints of each account's secrets. Excluded from backups, like the key that they were made with.
    Secrets,
    /// Records of inference requests, oldest first.
    Requests,
    /// Totals and limits of the conversations that those requests belong to.
    RequestConversations,
    /// Folders of documents that accounts share with each other.
    FolderShares,
}

impl KeyValueTable {
    const ALL: &[Self] = &[
        Self::Agents,
        Self::AgentCode,
        Self::Chain,
        Self::Blocks,
        Self::Keys,
        Self::KeyDigests,
        Self::Ledger,
        Self::Findings,
        Self::Servers,
        Self::Secrets,
        Self::Requests,
        Self::RequestConversations,
        Self::FolderShares,
    ];

    pub(super) fn redb_definition(self) -> TableDefinition<'static, &'static str, &'static [u8]> {
        TableDefinition::new(match self {
            Self::Agents => "agents",
            Self::AgentCode => "agent_code",
            Self::Chain => "chain",
            Self::Blocks => "blocks",
            Self::Keys => "keys",
            Self::KeyDigests => "key_digests",
            Self::Ledger => "ledger",
            Self::Findings => "findings",
            Self::Servers => "servers",
            Self::Secrets => "secrets",
            Self::Requests => "requests",
            Self::RequestConversations => "request_conversations",
            Self::FolderShares => "folder_shares",
        })
    }
}

/// Ordered batch of changes to the key-value tables, applied atomically.
#[derive(Debug, Default)]
pub struct KeyValueWriteBatch(Vec<(KeyValueTable, String, KeyValueChange)>);

#[derive(Debug)]
enum KeyValueChange {
    Put(Vec<u8>),
    Account(Option<Box<Account>>),
    Remove,
    RemovePrefix,
    RemoveContaining,
    Trim { rows_max: u64 },
}

impl KeyValueWriteBatch {
    /// Writes a row. Maps in `value` must have string keys, as JSON requires.
    pub fn put(&mut self, table: KeyValueTable, key: impl Into<String>, value: &impl Serialize) {
        self.0.push((
            table,
            key.into(),
            KeyValueChange::Put(serde_json::to_vec(value).unwrap_or_default()),
        ));
    }

    /// Writes the account `name` and indexes its keys. Removes it if it is `None` or obsolete.
    pub fn put_account(&mut self, name: &str, account: Option<&Account>) {
        let account = account.filter(|it| !it.is_obsolete()).cloned().map(Box::new);
        self.0.push((KeyValueTable::Keys, name.to_owned(), KeyValueChange::Account(account)));
    }

    /// Removes a row if it exists.
    pub fn remove(&mut self, table: KeyValueTable, key: impl Into<String>) {
        self.0.push((table, key.into(), KeyValueChange::Remove));
    }

    /// Removes the rows whose keys begin with `prefix`.
    pub fn remove_prefix(&mut self, table: KeyValueTable, prefix: impl Into<String>) {
        self.0.push((table, prefix.into(), KeyValueChange::RemovePrefix));
    }

    /// Removes every row whose key contains `part`. Reads the whole table.
    pub fn remove_containing(&mut self, table: KeyValueTable, part: impl Into<String>) {
        self.0.push((table, part.into(), KeyValueChange::RemoveContaining));
    }

    /// Removes the rows whose keys sort before `first_key`, and then the first ones until at most `rows_max` are left.
    pub fn trim(&mut self, table: KeyValueTable, first_key: impl Into<String>, rows_max: u64) {
        self.0.push((table, first_key.into(), KeyValueChange::Trim { rows_max }));
    }

    pub(super) fn size_bytes(&self) -> usize {
        let change_size = |change: &KeyValueChange| {
            if let KeyValueChange::Put(json) = change { json.len() } else { 0 }
        };
        self.0.iter().map(|(_, _, change)| change_size(change)).sum()
    }

    pub(super) fn write(&self, txn: &WriteTransaction) -> Result<(), redb::Error> {
        for changes in self.0.chunk_by(|a, b| a.0 == b.0) {
            let mut table = txn.open_table(changes[0].0.redb_definition())?;
            for (_, key, change) in changes {
                match change {
                    KeyValueChange::Put(json) => drop(table.insert(key.as_str(), json.as_slice())?),
                    KeyValueChange::Account(account) => {
                        ledger::write_account(txn, &mut table, key, account.as_deref())?
                    }
                    KeyValueChange::Remove => drop(table.remove(key.as_str())?),
                    KeyValueChange::RemoveContaining => {
                        table.retain(|it, _| !it.contains(key.as_str()))?
                    }
                    KeyValueChange::Trim { rows_max } => {
                        table.retain_in(..key.as_str(), |_, _| false)?;
                        while table.len()? > *rows_max {
                            table.pop_first()?;
                        }
                    }
                    KeyValueChange::RemovePrefix => table
                        .retain_in(key.as_str()..prefix_upper_bound(key).as_str(), |_, _| false)?,
                }
            }
        }
        Ok(())
    }
}

/// Returns the exclusive upper bound for a scan of `prefix`.
pub(super) fn prefix_upper_bound(prefix: &str) -> String {
    format!("{prefix}{}", char::MAX)
}

pub(super) fn parse_json_row<T: DeserializeOwned>(
    key: &str,
    json: &[u8],
) -> Result<T, redb::Error> {
    serde_json::from_slice(json)
        .map_err(|error| redb::Error::Corrupted(format!("row {key}: {error}")))
}

impl Store {
    /// Applies the batch. Returns once the write is durable, or immediately if the batch is empty.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn write_rows(&self, batch: KeyValueWriteBatch) -> Result<(), StoreError> {
        self.queue_rows(batch).await
    }

    /// Like [`Self::write_rows`], but queues the batch at once, so that batches are written in the order of the calls.
    pub fn queue_rows(
        &self,
        batch: KeyValueWriteBatch,
    ) -> impl Future<Output = Result<(), StoreError>> + use<> {
        let reply = (!batch.0.is_empty()).then(|| self.enqueue(WriteOp::Rows(batch)));
        async move {
            let Some(reply) = reply else { return Ok(()) };
            reply?.await.map_err(|_| StoreError::Closed)?.map(drop)
        }
    }

    /// Stores `value` as JSON under `key`, replacing any existing row.
    ///
    /// # Errors
    /// As [`Store::write_rows`].
    pub async fn write_row(
        &self,
        table: KeyValueTable,
        key: &str,
        value: &impl Serialize,
    ) -> Result<(), StoreError> {
        let mut batch = KeyValueWriteBatch::default();
        batch.put(table, key, value);
        self.write_rows(batch).await
    }

    /// Looks up a row. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if the row does not deserialize as `T`.
    pub fn read_row<T: DeserializeOwned>(
        &self,
        table: KeyValueTable,
        key: &str,
    ) -> Result<Option<T>, StoreError> {
        self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(table.redb_definition()))?
            else {
                return Ok(None);
            };
            table.get(key)?.map(|json| parse_json_row(key, json.value())).transpose()
        })
    }

    /// Calls `visit` with the key and the JSON of each row before `end_key`, last first, until it returns `false`. Blocking.
    ///
    /// # Errors
    /// If the database cannot be read.
    pub fn visit_rows_backwards(
        &self,
        table: KeyValueTable,
        end_key: &str,
        visit: &mut dyn FnMut(&str, &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(table.redb_definition()))?
            else {
                return Ok(());
            };
            for row in table.range(..end_key)?.rev() {
                let (key, json) = row?;
                if !visit(key.value(), json.value()) {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Reads the keys and the JSON of up to `limit` rows from the key `first`, in key order. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn rows_from(
        &self,
        table: KeyValueTable,
        first: &str,
        limit: usize,
    ) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
        self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(table.redb_definition()))?
            else {
                return Ok(Vec::new());
            };
            let rows = table.range(first..)?.take(limit);
            rows.map(|row| Ok(row.map(|it| (it.0.value().to_owned(), it.1.value().to_vec()))?))
                .collect()
        })
    }

    /// Reads the rows whose keys begin with `prefix`, in key order. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::read_row`].
    pub fn rows_with_prefix<T: DeserializeOwned>(
        &self,
        table: KeyValueTable,
        prefix: &str,
    ) -> Result<Vec<T>, StoreError> {
        self.read_row_page(table, prefix, prefix, usize::MAX)
    }

    /// Reads the rows whose keys begin with `prefix`, starting at key `start_key`, until their values exceed `bytes_max`.
    pub(super) fn read_row_page<T: DeserializeOwned>(
        &self,
        table: KeyValueTable,
        prefix: &str,
        start_key: &str,
        bytes_max: usize,
    ) -> Result<Vec<T>, StoreError> {
        self.read(|txn| {
            let (mut rows, mut bytes) = (Vec::new(), 0);
            let Some(table) = missing_table_as_none(txn.open_table(table.redb_definition()))?
            else {
                return Ok(rows);
            };
            for row in table.range(start_key..prefix_upper_bound(prefix).as_str())? {
                let (key, json) = row?;
                rows.push(parse_json_row(key.value(), json.value())?);
                bytes += json.value().len();
                if bytes > bytes_max {
                    break;
                }
            }
            Ok(rows)
        })
    }
}

pub(super) fn copy_row_tables(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    KeyValueTable::ALL.iter().try_for_each(|table| tables.copy(table.redb_definition()))
}
