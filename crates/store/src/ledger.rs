//! Usage ledger: one total per day, account, machine and model.
//!
//! The charge for an answer is written atomically with its envelope, and only if the envelope is new. It therefore
//! needs no extra fsync, and each answer is charged exactly once, even across crashes.

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::RangeInclusive;

use bizra_domain::ledger::{
    ALL_TIME, Account, AccountLookup, ApiKeyRegistry, LOCAL_MACHINE, LedgerEntry, OWNER_ACCOUNT,
    PRELOADED_ACCOUNTS_MAX, RETENTION_DAYS, UsageCounters, UsageReceipt, days_of_month,
    member_account_name, parent_account, utc_days_since_epoch,
};
use bizra_proof::digest::Digest;
use bizra_proof::identity::PublicKey;
use redb::{ReadableTable, Table, WriteTransaction};

use super::revoked::{RevokedKeys, append_revoked_key};
use super::rows::{parse_json_row, prefix_upper_bound};
use super::writer::WriteOp;
use super::{KeyValueTable, KeyValueWriteBatch, Store, StoreError, log, missing_table_as_none};

pub(super) fn daily_usage_key_prefix(day: u32) -> String {
    format!("day/{day:010}/")
}

fn daily_usage_key(day: u32, account: &str, machine: &str, model: &str) -> String {
    format!("{}{account}/{machine}/{model}", daily_usage_key_prefix(day))
}

fn usage_receipt_row_key(provider: PublicKey, consumer: PublicKey) -> String {
    format!("receipt/{provider}/{consumer}")
}

/// Sums usage ledger entries by day, account, machine and model.
fn aggregate_daily_usage(
    entries: impl Iterator<Item = LedgerEntry>,
) -> BTreeMap<String, LedgerEntry> {
    let mut sums = BTreeMap::<String, LedgerEntry>::new();
    for it in entries {
        let key = daily_usage_key(it.day, &it.account, &it.machine, &it.model);
        sums.entry(key).and_modify(|sum| sum.usage += it.usage).or_insert(it);
    }
    sums
}

/// Adds token usage to the daily totals of the usage ledger. Each debit also gets a matching credit (double entry).
pub(super) fn add_to_daily_totals(
    txn: &WriteTransaction,
    debits: &[&LedgerEntry],
) -> Result<(), redb::Error> {
    let Some(first) = debits.first() else { return Ok(()) };
    let sums = aggregate_daily_usage(debits.iter().flat_map(|debit| debit.to_double_entries()));
    let mut table = txn.open_table(KeyValueTable::Ledger.redb_definition())?;
    let mut has_new_row = false;
    for (key, mut sum) in sums {
        match table.get(key.as_str())? {
            Some(existing) => {
                sum.usage += parse_json_row::<LedgerEntry>(&key, existing.value())?.usage
            }
            None => has_new_row = true,
        }
        table.insert(key.as_str(), serde_json::to_vec(&sum).unwrap_or_default().as_slice())?;
    }
    // Prune only the month before the retention window, so that a clock briefly years ahead deletes nothing.
    if has_new_row && first.day > RETENTION_DAYS + 31 {
        let (from, to) = (
            daily_usage_key_prefix(first.day - RETENTION_DAYS - 31),
            daily_usage_key_prefix(first.day - RETENTION_DAYS),
        );
        table.retain_in(from.as_str()..to.as_str(), |_, _| false)?;
    }
    Ok(())
}

/// Replaces the account `name` in `table`, and its keys in their index.
pub(super) fn write_account(
    txn: &WriteTransaction,
    table: &mut Table<'_, &'static str, &'static [u8]>,
    name: &str,
    account: Option<&Account>,
) -> Result<(), redb::Error> {
    let before = match account {
        Some(it) => table.insert(name, serde_json::to_vec(it).unwrap_or_default().as_slice())?,
        None => table.remove(name)?,
    };
    let before = before.and_then(|it| Account::from_json(it.value()).ok());
    let mut index = txn.open_table(KeyValueTable::KeyDigests.redb_definition())?;
    for key in before.iter().flat_map(|it| &it.keys) {
        index.remove(key.digest.to_hex().as_str())?;
    }
    let name = serde_json::to_vec(name).unwrap_or_default();
    for key in account.iter().flat_map(|it| &it.keys) {
        index.insert(key.digest.to_hex().as_str(), name.as_slice())?;
    }
    Ok(())
}

fn parse_account(name: &str, json: &[u8]) -> Result<Account, redb::Error> {
    Account::from_json(json).map_err(|error| redb::Error::Corrupted(format!("row {name}: {error}")))
}

/// Suspends all client API keys after a backup is restored. The accounts of federation peers stay active.
pub(super) fn suspend_all_api_keys(txn: &WriteTransaction) -> Result<(), redb::Error> {
    let mut batch = KeyValueWriteBatch::default();
    for row in txn.open_table(KeyValueTable::Keys.redb_definition())?.iter()? {
        let (name, json) = row?;
        let mut account = parse_account(name.value(), json.value())?;
        account.suspend_keys();
        batch.put_account(&account.name, Some(&account));
    }
    batch.write(txn)
}

impl Store {
    /// Records the token usage of a request for which no signed answer is stored. The write is queued at once, and is
    /// durable when the returned future resolves.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub fn record_usage(
        &self,
        debit: LedgerEntry,
    ) -> impl Future<Output = Result<(), StoreError>> + use<> {
        let queued = self.enqueue(WriteOp::Charge(debit));
        async { queued?.await.map_err(|_| StoreError::Closed)?.map(drop) }
    }

    /// Reads this month's usage, and the accounts that are needed from the start. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn load_api_key_registry(&self, now_ms: i64) -> Result<ApiKeyRegistry, StoreError> {
        let today = utc_days_since_epoch(now_ms);
        let days = days_of_month(today).filter(|it| *it != ALL_TIME);
        let usage = days.map(|day| self.usage_totals(day)).collect::<Result<Vec<_>, _>>()?.concat();
        let used_today = usage.iter().filter(|it| it.day == today);
        let used_today: HashSet<_> =
            used_today.map(|it| parent_account(&it.account).unwrap_or(&it.account)).collect();
        let (revoked, mut repairs) = (self.revoked_keys()?, KeyValueWriteBatch::default());
        let mut is_partial = false;
        let accounts = self.read(|txn| {
            let open =
                |it: KeyValueTable| missing_table_as_none(txn.open_table(it.redb_definition()));
            let mut accounts = Vec::new();
            let Some(table) = open(KeyValueTable::Keys)? else { return Ok(accounts) };
            let index = open(KeyValueTable::KeyDigests)?;
            for row in table.iter()? {
                let (name, json) = row?;
                let mut account = parse_account(name.value(), json.value())?;
                // Keys may have been revoked on a full disk, or added by a version without the index.
                let mut needs_repair =
                    account.keys.extract_if(.., |key| revoked.contains(&key.digest)).count() > 0;
                for key in &account.keys {
                    let entry = index.as_ref().map(|it| it.get(key.digest.to_hex().as_str()));
                    needs_repair |= entry.transpose()?.flatten().is_none();
                }
                if needs_repair {
                    repairs.put_account(&account.name, Some(&account));
                }
                if needs_repair
                    || accounts.len() < PRELOADED_ACCOUNTS_MAX
                    || account.must_be_loaded()
                    || used_today.contains(account.ledger_account().as_str())
                {
                    accounts.push(account);
                } else {
                    is_partial = true;
                }
            }
            Ok(accounts)
        })?;
        // If this fails, the next start tries again.
        self.enqueue_unless_read_only(repairs);
        let mut registry = ApiKeyRegistry::new(accounts, &usage, now_ms);
        if is_partial {
            registry.expect_more_accounts();
        }
        Ok(registry)
    }

    /// Looks up an account. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn find_account(&self, lookup: &AccountLookup) -> Result<Option<Account>, StoreError> {
        let name = match lookup {
            AccountLookup::Name(name) => Some(name.clone()),
            AccountLookup::Key(digest) => {
                self.read_row(KeyValueTable::KeyDigests, &digest.to_hex())?
            }
        };
        name.map_or(Ok(None), |name| self.read_row(KeyValueTable::Keys, &name))
    }

    /// Lists up to `limit` accounts from the name `first`, by name. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn list_accounts(&self, first: &str, limit: usize) -> Result<Vec<Account>, StoreError> {
        let rows = self.rows_from(KeyValueTable::Keys, first, limit)?;
        let accounts: Result<_, _> =
            rows.iter().map(|(name, json)| parse_account(name, json)).collect();
        accounts.map_err(|error| StoreError::Read(error.to_string()))
    }

    /// Reads the latest revocations. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn revoked_keys(&self) -> Result<RevokedKeys, StoreError> {
        let read = self.shared.data_dir.as_deref().map(RevokedKeys::read).transpose();
        Ok(read.map_err(|error| StoreError::Read(error.to_string()))?.unwrap_or_default())
    }

    /// Queues a write without waiting for it, since a compaction would delay it. Does nothing on a full disk, where the
    /// write would fail and leave the store unreadable.
    fn enqueue_unless_read_only(&self, batch: KeyValueWriteBatch) {
        if self.current_write_error().is_none() {
            drop(self.queue_rows(batch));
        }
    }

    /// Stores a new or changed account, and returns once it is durable.
    ///
    /// # Errors
    /// As [`Store::write_rows`].
    pub async fn write_account(&self, account: &Account) -> Result<(), StoreError> {
        let mut batch = KeyValueWriteBatch::default();
        batch.put_account(&account.name, Some(account));
        self.write_rows(batch).await
    }

    /// Revokes the API keys with these digests; `remaining` is their account without them. Returns once the revocation
    /// is durable; needs no free disk space.
    ///
    /// # Errors
    /// As [`Store::write_rows`], if `revoked-keys` cannot be written either.
    pub async fn persist_api_key_revocation(
        &self,
        digests: Vec<Digest>,
        remaining: &Account,
    ) -> Result<(), StoreError> {
        if self.remember_revoked_keys(digests).await.is_err() {
            return self.write_account(remaining).await;
        }
        let mut batch = KeyValueWriteBatch::default();
        batch.put_account(&remaining.name, Some(remaining));
        self.enqueue_unless_read_only(batch);
        Ok(())
    }

    /// Adds `digests` to the [latest revocations](Store::revoked_keys). Needs no free disk space.
    ///
    /// # Errors
    /// If `revoked-keys` cannot be written, or the store has no directory.
    pub async fn remember_revoked_keys(&self, digests: Vec<Digest>) -> io::Result<()> {
        let dir = self.shared.data_dir.clone().ok_or(io::ErrorKind::NotFound)?;
        tokio::task::spawn_blocking(move || {
            digests.iter().try_for_each(|it| append_revoked_key(&dir, it))
        })
        .await?
    }

    /// Reads one day's usage totals per account, machine and model. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn usage_totals(&self, day: u32) -> Result<Vec<LedgerEntry>, StoreError> {
        self.usage_totals_with_key_prefix(day, &daily_usage_key_prefix(day))
    }

    /// Like [`Store::usage_totals`], but reads only the rows of one account and its subaccounts.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn account_usage_totals(
        &self,
        day: u32,
        account: &str,
    ) -> Result<Vec<LedgerEntry>, StoreError> {
        self.usage_totals_with_key_prefix(
            day,
            &format!("{}{account}/", daily_usage_key_prefix(day)),
        )
    }

    /// Reads one day's token usage totals whose database keys start with `prefix`, including usage that is so far only
    /// in the write-ahead log.
    fn usage_totals_with_key_prefix(
        &self,
        day: u32,
        prefix: &str,
    ) -> Result<Vec<LedgerEntry>, StoreError> {
        // Read the WAL before the tables: any record removed from the WAL by then is already in the tables.
        let mut wal_entries = Vec::new();
        for record in self.shared.unapplied_wal_records().iter() {
            let debits = record.attribution.iter().map(|it| &it.debit);
            let entries = debits.filter(|it| day == it.day || day == ALL_TIME);
            wal_entries.extend(
                entries.flat_map(LedgerEntry::to_double_entries).map(|it| (record.seq, it)),
            );
        }
        self.read(|txn| {
            let applied_count = log::appended_envelope_count(txn)?;
            let unapplied = wal_entries.into_iter().filter(|(seq, _)| *seq >= applied_count);
            let mut all: Vec<LedgerEntry> = unapplied.map(|(_, it)| it).collect();
            if let Some(table) =
                missing_table_as_none(txn.open_table(KeyValueTable::Ledger.redb_definition()))?
            {
                for row in table.range(prefix..prefix_upper_bound(prefix).as_str())? {
                    let (key, json) = row?;
                    all.push(parse_json_row(key.value(), json.value())?);
                }
            }
            let sums = aggregate_daily_usage(all.into_iter()).into_iter();
            Ok(sums.filter(|(key, _)| key.starts_with(prefix)).map(|(_, sum)| sum).collect())
        })
    }

    /// Returns the inference usage that this node provided to the peer `member` and consumed from it, according to the
    /// local ledger. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn usage_provided_and_consumed(
        &self,
        member: PublicKey,
    ) -> Result<(UsageCounters, UsageCounters), StoreError> {
        let member = member_account_name(member.node_id());
        let total = |account: &str, machine: &str| {
            let sums = self.usage_totals_with_key_prefix(
                ALL_TIME,
                &daily_usage_key(ALL_TIME, account, machine, ""),
            );
            sums.map(|sums| sums.first().map(|it| it.usage).unwrap_or_default())
        };
        Ok((total(&member, LOCAL_MACHINE)?, total(OWNER_ACCOUNT, &member)?))
    }

    /// Reads the latest usage receipt signed by `provider` and `consumer`. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn usage_receipt(
        &self,
        provider: PublicKey,
        consumer: PublicKey,
    ) -> Result<Option<UsageReceipt>, StoreError> {
        self.read_row(KeyValueTable::Ledger, &usage_receipt_row_key(provider, consumer))
    }

    /// Stores a usage receipt (two peers' signed total of the inference that one served the other), replacing their
    /// previous one.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_usage_receipt(&self, receipt: &UsageReceipt) -> Result<(), StoreError> {
        let key = usage_receipt_row_key(receipt.provider, receipt.consumer);
        self.write_row(KeyValueTable::Ledger, &key, receipt).await
    }

    /// Reads the daily token usage totals in `days` that have changed since the last call with this `cache`. Usage that
    /// is still only in the write-ahead log is not included. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn export_changed_usage(
        &self,
        days: RangeInclusive<u32>,
        cache: &mut UsageExportCache,
    ) -> Result<Vec<LedgerEntry>, StoreError> {
        let (from, to) = (
            daily_usage_key_prefix(*days.start().max(&(ALL_TIME + 1))),
            daily_usage_key_prefix(days.end() + 1),
        );
        cache.0 = cache.0.split_off(&from);
        self.read(|txn| {
            let mut changed = Vec::new();
            let Some(table) =
                missing_table_as_none(txn.open_table(KeyValueTable::Ledger.redb_definition()))?
            else {
                return Ok(changed);
            };
            for row in table.range(from.as_str()..to.as_str())? {
                let (key, json) = row?;
                let (key, json) = (key.value(), json.value());
                if cache.0.get(key).is_none_or(|cached| cached != json) {
                    changed.push(parse_json_row(key, json)?);
                    cache.0.insert(key.to_owned(), json.to_vec());
                }
            }
            Ok(changed)
        })
    }
}

/// Token usage totals that [`Store::export_changed_usage`] last read, kept so that it can skip unchanged ones.
#[derive(Debug, Default)]
pub struct UsageExportCache(BTreeMap<String, Vec<u8>>);
