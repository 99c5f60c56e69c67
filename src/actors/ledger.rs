//! Actor that manages API keys and reports usage. The rules are in `bizra_domain::ledger`. Answers are charged together
//! with their envelopes and reservations live in [`ClientAccounts`], so requests are served and billed even while this actor
//! is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::chain::Validator;
use bizra_domain::ledger::{
    Account, AccountLookup, ApiKeyManagementError, INVITATION_PREFIX, KEY_PREFIX, KeyChange,
    KeyName, LedgerEntry, MEMBER_PREFIX, RETENTION_DAYS, SUPPLY_ACCOUNT, UsageCounters,
    UsageReceipt, format_day, member_account_name, parent_account, utc_days_since_epoch,
};
use bizra_domain::rate::ClientIdentity;
use bizra_os::clock;
use bizra_p2p::membership::{MembershipSnapshot, MembershipWatchSender};
use bizra_proof::bytes::to_hex;
use bizra_proof::digest::domain_separated_digest;
use bizra_store::{KeyValueWriteBatch, Store, StoreError};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::cluster::{ClusterError, ClusterMsg};
use crate::messages::ledger::{
    ApiKeyList, CreatedApiKey, DailyUsage, KeyUsageReport, LedgerMsg, MemberBalance,
    UsageLedgerError, UsageReport, UsageReportRow,
};

/// Actor name in the supervision tree.
pub const NAME: &str = "ledger";

/// Maximum attempts at a change that other replicas' changes of the same account keep overtaking.
const CHANGE_ATTEMPTS_MAX: usize = 16;

/// Longest wait for the write that marks a revocation as unconfirmed, which stays queued afterwards.
const MARK_TIMEOUT: Duration = Duration::from_secs(1);

/// Entries of the usage ledger, read a part at a time.
type LedgerBatches<'b> = &'b mut dyn Iterator<Item = Result<Vec<LedgerEntry>, StoreError>>;

/// Actor that manages API keys and reads the stored token usage records.
#[derive(Clone, Debug)]
pub struct LedgerActor {
    /// Active API keys and their token budgets.
    pub accounts: ClientAccounts,
    /// Database that holds the API keys and the token usage records.
    pub store: Arc<Store>,
    /// Current federation membership, used to look up the names and public keys of peer nodes.
    pub membership: MembershipWatchSender,
    /// Actor that accesses the cluster's shared database of API keys and usage; `None` unless this node is a replica.
    pub cluster: Option<Addr<ClusterMsg>>,
    /// Serializes changes to API keys, also across actor restarts, so that disk and memory stay consistent.
    pub write_lock: Arc<Mutex<()>>,
}

impl Actor for LedgerActor {
    type Msg = LedgerMsg;
    /// Empty, because the API keys live in the shared [`ClientAccounts`], whose accounts are read again each time the
    /// actor starts.
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        if self.cluster.is_some() {
            // The local copy can lag behind a revocation. The cluster actor loads the keys.
            return Ok(());
        }
        let _write_guard = self.write_lock.lock().await;
        let loaded = Vec::from_iter(self.accounts.lock_key_registry().accounts().cloned());
        let read = move |store: &Store| {
            let (revoked, mut changes) = (store.revoked_keys()?, Vec::new());
            for account in loaded {
                let mut stored = store.find_account(&AccountLookup::Name(account.name.clone()))?;
                stored
                    .iter_mut()
                    .for_each(|it| it.keys.retain(|key| !revoked.contains(&key.digest)));
                changes
                    .extend((stored.as_ref() != Some(&account)).then_some((account.name, stored)));
            }
            Ok(changes)
        };
        for (name, stored) in self.store.run_blocking(read).await? {
            self.accounts.apply(&name, stored);
        }
        Ok(())
    }

    async fn handle(
        &self,
        message: LedgerMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let (ledger, deadline) = (self.clone(), context.deadline());
        match message {
            LedgerMsg::ChangeKey { caller, name, change, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(match ledger.change_key(caller, &name, &change, deadline).await {
                        Err(UsageLedgerError::Cluster(error)) if change == KeyChange::Revoke => {
                            ledger.revoke_on_this_replica(caller, &name, error).await
                        }
                        result => result,
                    })
                })
            }
            LedgerMsg::RemoveAccount { name, reply } => context.spawn_uncancellable(async move {
                reply.send(ledger.remove_account(&name, deadline).await)
            }),
            LedgerMsg::Keys { first, limit, reply } => context.spawn_blocking(reply, move || {
                ledger.list_accounts(&first, limit).map_err(ledger_unavailable_error)
            }),
            LedgerMsg::Pay { charge, reply } => context.spawn_uncancellable(async move {
                let result = ledger.store.record_usage(charge.debit.clone()).await;
                reply.send(
                    result
                        .map(|()| charge.mark_charge_persisted())
                        .map_err(ledger_unavailable_error),
                );
            }),
            LedgerMsg::Usage { days, reply } => {
                context.spawn_reply(reply, ledger.usage(days, None, deadline))
            }
            LedgerMsg::AccountUsage { account, days, reply } => {
                context.spawn_reply(reply, async move {
                    let UsageReport { usage, daily, mut budgets, .. } =
                        ledger.usage(days, Some(account.clone()), deadline).await?;
                    budgets.retain(|it| parent_account(&it.scope).unwrap_or(&it.scope) == account);
                    Ok(KeyUsageReport { usage, daily, budgets })
                })
            }
            LedgerMsg::UsageCsv { days, reply } => context.spawn_reply(reply, async move {
                let format = |_: &Self, _, batches: LedgerBatches<'_>| format_usage_csv(batches);
                ledger.read_usage(days, None, deadline, format).await
            }),
            LedgerMsg::Balances { reply } => context.spawn_blocking(reply, move || {
                ledger.member_usage_balances().map_err(ledger_unavailable_error)
            }),
        }
        Ok(())
    }
}

impl LedgerActor {
    /// Loads the account `name`, with the changes that other replicas have made.
    async fn refresh_account(
        &self,
        name: &str,
        deadline: Deadline,
    ) -> Result<(), UsageLedgerError> {
        if let Some(cluster) = &self.cluster {
            cluster.sync(deadline).await.map_err(ClusterError::from)??;
        }
        self.load_account(name).await
    }

    async fn load_account(&self, name: &str) -> Result<(), UsageLedgerError> {
        let lookup = AccountLookup::Name(name.to_owned());
        self.accounts.load_from_store(&lookup).await.map(drop).map_err(ledger_unavailable_error)
    }

    /// Lists up to `limit` accounts from the name `first`. Blocks on disk I/O.
    fn list_accounts(&self, first: &str, limit: usize) -> Result<ApiKeyList, StoreError> {
        let is_partial = self.accounts.lock_key_registry().is_partial();
        let mut page = if is_partial {
            let stored = self.store.list_accounts(first, limit + 1)?;
            let last = stored.get(limit).map(|it| it.name.clone());
            self.accounts.lock_key_registry().update_page(first, last.as_deref(), stored)
        } else {
            // The store may be unreadable, and the owner may be looking for a key to revoke.
            let registry = self.accounts.lock_key_registry();
            registry.accounts().filter(|it| *it.name >= *first).cloned().collect()
        };
        page.sort_by(|a, b| a.name.cmp(&b.name));
        let next = page.get(limit).map(|it| it.name.clone());
        Ok(ApiKeyList {
            keys: page.iter().take(limit).map(|it| self.accounts.account_status(it)).collect(),
            next,
        })
    }

    async fn change_key(
        &self,
        caller: ClientIdentity,
        name: &KeyName,
        change: &KeyChange,
        deadline: Deadline,
    ) -> Result<CreatedApiKey, UsageLedgerError> {
        let mut random_bytes = [0; 24];
        getrandom::fill(&mut random_bytes).map_err(ledger_unavailable_error)?;
        let prefix = if *change == KeyChange::Invite { INVITATION_PREFIX } else { KEY_PREFIX };
        let secret = format!("{prefix}{}", to_hex(&random_bytes));
        let digest = domain_separated_digest(secret.as_bytes());
        let _write_guard = self.write_lock.lock().await;
        for _ in 0..CHANGE_ATTEMPTS_MAX {
            self.refresh_account(&name.account, deadline).await?;
            let (before, after, admitted_guests) = {
                let registry = self.accounts.lock_key_registry();
                let after = registry.plan_change(caller, name, change, digest, clock::now_ms())?;
                (registry.account(&name.account).ok().cloned(), after, registry.admits_guests())
            };
            let revoked = before.filter(|_| *change == KeyChange::Revoke);
            match self.commit_account(&after, revoked.as_ref(), deadline).await {
                Err(UsageLedgerError::Key(ApiKeyManagementError::Conflict)) => continue,
                result => result?,
            }
            let is_client = after.limits.member.is_none();
            return Ok(CreatedApiKey {
                secret: (is_client && change.issues_secret()).then_some(secret),
                key: self.accounts.account_status(&after),
                is_first_account: is_client && admitted_guests,
            });
        }
        Err(ApiKeyManagementError::Conflict.into())
    }

    /// Revokes keys although the replicas' database failed with `error`. The next sync writes the revocation to it.
    async fn revoke_on_this_replica(
        &self,
        caller: ClientIdentity,
        name: &KeyName,
        error: ClusterError,
    ) -> Result<CreatedApiKey, UsageLedgerError> {
        let _write_guard = self.write_lock.lock().await;
        self.load_account(&name.account).await?;
        let (digests, account) = {
            let mut registry = self.accounts.lock_key_registry();
            // Another replica may know the key. Removing a member's limits only allows more, and can wait.
            let before = registry
                .account(&name.account)
                .ok()
                .filter(|it| it.limits.member.is_none())
                .ok_or(error.clone())?;
            let after = registry
                .plan_change(caller, name, &KeyChange::Revoke, before.id, clock::now_ms())
                .map_err(|it| match it {
                    ApiKeyManagementError::Unknown => UsageLedgerError::from(error),
                    other => other.into(),
                })?;
            // Only the database assigns versions.
            let account = Account { keys: after.keys, ..before.clone() };
            let digests = before.revoked_digests(Some(&account));
            // Under the same lock, so that a sync cannot come in between.
            registry.record_unconfirmed_revocation(account.name.clone(), digests.clone());
            registry.apply(&account.name, Some(account.clone()));
            (digests, account)
        };
        self.accounts.notify_revocation();
        self.accounts.cluster_sync_notifier().notify_one();
        let mut batch = KeyValueWriteBatch::default();
        batch.set_unconfirmed_revocation(&account.name, true);
        // Without this mark the revocation still holds, but a key that has replaced the revoked one would go unnoticed.
        if self.store.current_write_error().is_none() {
            let _ = timeout(MARK_TIMEOUT, self.store.write_rows(batch)).await;
        }
        let written = self.store.persist_api_key_revocation(digests, &account).await;
        written.map_err(ledger_unavailable_error)?;
        let key = self.accounts.account_status(&account);
        Ok(CreatedApiKey { secret: None, key, is_first_account: false })
    }

    /// Persists an account and applies it to requests. If the change only revokes keys, `before_revocation` is the account
    /// with them.
    async fn commit_account(
        &self,
        account: &Account,
        before_revocation: Option<&Account>,
        deadline: Deadline,
    ) -> Result<(), UsageLedgerError> {
        if let Some(cluster) = &self.cluster {
            let outcome =
                cluster.put_key(deadline, Box::new(account.clone()), account.is_obsolete());
            return Ok(outcome.await.map_err(ClusterError::from).flatten()??);
        }
        let written = match before_revocation {
            Some(before) => {
                let digests = before.revoked_digests(Some(account));
                self.store.persist_api_key_revocation(digests, account).await
            }
            None => self.store.write_account(account).await,
        };
        written.map_err(ledger_unavailable_error)?;
        self.accounts.apply(&account.name, Some(account.clone()));
        Ok(())
    }

    async fn remove_account(&self, name: &str, deadline: Deadline) -> Result<(), UsageLedgerError> {
        let _write_guard = self.write_lock.lock().await;
        self.refresh_account(name, deadline).await?;
        let account = self.accounts.lock_key_registry().account(name)?.clone();
        if let Some(cluster) = &self.cluster {
            let outcome = cluster.put_key(deadline, Box::new(account), true).await;
            return Ok(outcome.map_err(ClusterError::from).flatten()??);
        }
        let mut batch = KeyValueWriteBatch::default();
        batch.put_account(name, None);
        self.store.write_rows(batch).await.map_err(ledger_unavailable_error)?;
        self.accounts.apply(name, None);
        Ok(())
    }

    fn federation_members(&self) -> Vec<Validator> {
        self.membership.borrow().iter().flat_map(MembershipSnapshot::member_validators).collect()
    }

    /// Reports the usage of one account, or of all, in the last `days` days.
    async fn usage(
        self,
        days: u32,
        account: Option<String>,
        deadline: Deadline,
    ) -> Result<UsageReport, UsageLedgerError> {
        self.read_usage(days, account, deadline, Self::sum_usage).await
    }

    /// Passes today's number and the entries of the last `days` days to `summarize`.
    async fn read_usage<T: Send + 'static>(
        self,
        days: u32,
        account: Option<String>,
        deadline: Deadline,
        summarize: fn(&Self, u32, LedgerBatches<'_>) -> Result<T, StoreError>,
    ) -> Result<T, UsageLedgerError> {
        let today = utc_days_since_epoch(clock::now_ms());
        let days = today + 1 - days.min(RETENTION_DAYS).min(today)..=today;
        let report = if let Some(cluster) = &self.cluster {
            let entries =
                cluster.usage(deadline, days, account).await.map_err(ClusterError::from)??;
            run_blocking(move || summarize(&self, today, &mut [Ok(entries)].into_iter())).await
        } else {
            run_blocking(move || {
                let read_day = |day| match &account {
                    Some(account) => self.store.account_usage_totals(day, account),
                    None => self.store.usage_totals(day),
                };
                summarize(&self, today, &mut days.map(read_day))
            })
            .await
        };
        report.map_err(ledger_unavailable_error)
    }

    fn sum_usage(&self, today: u32, batches: LedgerBatches<'_>) -> Result<UsageReport, StoreError> {
        let (mut sums, mut total) = (BTreeMap::<_, UsageCounters>::new(), UsageCounters::default());
        let mut daily = BTreeMap::<u32, UsageCounters>::new();
        for entries in batches {
            for LedgerEntry { day, account, machine, model, usage } in entries? {
                total += usage;
                // Its budget in money is listed below. If it cannot be loaded, that has been logged.
                let name = parent_account(&account).unwrap_or(&account).strip_prefix("key:");
                if let Some(name) = name.filter(|_| usage.cost_nanousd > 0) {
                    let _ = self.accounts.load_blocking(&AccountLookup::Name(name.to_owned()));
                }
                // A released reservation leaves an empty entry.
                if account != SUPPLY_ACCOUNT && usage != UsageCounters::default() {
                    *sums.entry((account, machine, model)).or_default() += usage;
                    *daily.entry(today - day).or_default() += usage;
                }
            }
        }
        let to_name_entry =
            |it: Validator| (member_account_name(it.key.node_id()), format!("{MEMBER_PREFIX}{it}"));
        let names: BTreeMap<_, _> =
            self.federation_members().into_iter().map(to_name_entry).collect();
        let display_name = |account: String| names.get(&account).cloned().unwrap_or(account);
        let to_row = |((account, machine, model), usage)| UsageReportRow {
            account: display_name(account),
            machine: display_name(machine),
            model,
            usage,
        };
        Ok(UsageReport {
            usage: sums.into_iter().map(to_row).collect(),
            daily: daily
                .into_iter()
                .map(|(days_ago, usage)| DailyUsage { days_ago, usage })
                .collect(),
            budgets: self.accounts.lock_key_registry().budget_statuses(clock::now_ms()),
            balanced: total == UsageCounters::default(),
        })
    }

    fn member_usage_balances(&self) -> Result<Vec<MemberBalance>, StoreError> {
        let Some(own_key) =
            self.membership.borrow().as_ref().map(|membership| *membership.key.public_key())
        else {
            return Ok(Vec::new());
        };
        let tokens = |receipt: &Option<UsageReceipt>| {
            receipt.as_ref().map_or(0, |it| it.usage.total_tokens())
        };
        let balance = |Validator { key, identity, name }| {
            let (provided, consumed) =
                (self.store.usage_receipt(key, own_key)?, self.store.usage_receipt(own_key, key)?);
            Ok(MemberBalance {
                name,
                node_id: identity.node_id().to_hex(),
                tokens_served_by_member: tokens(&provided),
                tokens_served_to_member: tokens(&consumed),
                unsigned: self
                    .store
                    .usage_provided_and_consumed(key)?
                    .0
                    .total_tokens()
                    .saturating_sub(tokens(&consumed)),
                receipts: provided.into_iter().chain(consumed).collect(),
            })
        };
        self.federation_members()
            .into_iter()
            .filter(|member| member.key != own_key)
            .map(balance)
            .collect()
    }
}

/// Formats the debits as CSV (RFC 4180), one line for each day, account, machine and model.
fn format_usage_csv(batches: LedgerBatches<'_>) -> Result<String, StoreError> {
    // Members and providers choose the names of models, and a spreadsheet would run one that looks like a formula.
    let quote = |text: &str| {
        let guard =
            if text.starts_with(char::is_alphanumeric) || text.is_empty() { "" } else { "'" };
        format!("\"{guard}{}\"", text.replace('"', "\"\""))
    };
    let mut lines = Vec::new();
    for entries in batches {
        for LedgerEntry { day, account, machine, model, usage } in entries? {
            if account == SUPPLY_ACCOUNT || usage == UsageCounters::default() {
                continue;
            }
            let names = [&account, &machine, &model].map(|it| quote(it)).join(",");
            let counts = [
                usage.requests,
                usage.input_tokens,
                usage.cached_tokens,
                usage.output_tokens,
                usage.unpriced_requests,
            ];
            let counts = counts.map(|it| it.to_string()).join(",");
            lines.push(format!(
                "{},{names},{counts},{:.9}\r\n",
                format_day(day),
                usage.cost_nanousd as f64 / 1e9
            ));
        }
    }
    lines.sort();
    let header = "date,account,machine,model,requests,input_tokens,cached_tokens,output_tokens,unpriced_requests,cost_usd";
    Ok(format!("{header}\r\n{}", lines.concat()))
}

fn ledger_unavailable_error(error: impl ToString) -> UsageLedgerError {
    UsageLedgerError::Unavailable(error.to_string())
}
