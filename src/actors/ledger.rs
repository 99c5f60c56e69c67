//! Actor that manages API keys and reports usage. The rules are in `bizra_domain::ledger`. Answers are charged together
//! with their envelopes and reservations live in [`ClientAccounts`], so requests are served and billed even while this actor
//! is down.

use std::collections::BTreeMap;
use std::sync::Arc;

use bizra_domain::chain::Validator;
use bizra_domain::ledger::{
    ApiKeyLimits, KEY_PREFIX, LedgerEntry, MEMBER, RETENTION_DAYS, SUPPLY, StoredApiKey,
    UsageCounters, UsageReceipt, member_account_name, utc_days_since_epoch,
};
use bizra_os::clock;
use bizra_p2p::membership::{MembershipSnapshot, MembershipWatchSender};
use bizra_proof::bytes::to_hex;
use bizra_proof::digest::domain_separated_digest;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};
use tokio::sync::Mutex;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::accounts::ClientAccounts;
use crate::messages::ledger::{
    ApiKeyStatus, CreatedApiKey, DailyUsage, KeyUsageReport, LedgerMsg, MemberBalance,
    UsageLedgerError, UsageReport, UsageReportRow,
};
use crate::metrics::UsageLedgerMeter;

/// Actor name in the supervision tree.
pub const NAME: &str = "ledger";

/// Actor that manages API keys and reads the stored token usage records.
#[derive(Clone, Debug)]
pub struct LedgerActor {
    /// Active API keys and their token budgets.
    pub accounts: ClientAccounts,
    /// Database that holds the API keys and the token usage records.
    pub store: Arc<Store>,
    /// Current federation membership, used to look up the names and public keys of peer nodes.
    pub membership: MembershipWatchSender,
    /// Usage metrics per API key or member.
    pub meter: UsageLedgerMeter,
    /// Serializes changes to API keys, also across actor restarts, so that disk and memory stay consistent.
    pub write_lock: Arc<Mutex<()>>,
}

impl Actor for LedgerActor {
    type Msg = LedgerMsg;
    /// Empty, because the API keys live in the shared [`ClientAccounts`], which is reloaded from the database each time
    /// the actor starts.
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        let _changing = self.write_lock.lock().await;
        let stored =
            self.store.run_blocking(|store| store.load_api_key_registry(clock::now_ms())).await?;
        self.accounts.budgets().replace_keys(stored);
        Ok(())
    }

    async fn handle(
        &self,
        message: LedgerMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let ledger = self.clone();
        match message {
            LedgerMsg::CreateKey { name, terms, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(ledger.generate_and_persist_api_key(name, terms).await)
                })
            }
            LedgerMsg::ChangeKey { name, terms, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(ledger.update_api_key(&name, |key| key.terms = terms).await)
                })
            }
            LedgerMsg::ConfirmKey { name, reply } => context.spawn_uncancellable(async move {
                reply.send(ledger.update_api_key(&name, |key| key.is_suspended = false).await)
            }),
            LedgerMsg::RevokeKey { name, reply } => context.spawn_uncancellable(async move {
                reply.send(ledger.revoke_api_key_by_name(&name).await)
            }),
            LedgerMsg::Keys { reply } => context.spawn_blocking(reply, move || {
                let keys: Vec<_> = ledger.accounts.budgets().keys().cloned().collect();
                keys.into_iter().map(|key| ledger.accounts.key_status(key)).collect()
            }),
            LedgerMsg::Pay { bill, reply } => context.spawn_uncancellable(async move {
                let booked = ledger.store.record_usage(bill.debit.clone()).await;
                reply.send(
                    booked.map(|()| bill.mark_charge_persisted()).map_err(ledger_unavailable_error),
                );
            }),
            LedgerMsg::Usage { days, reply } => context.spawn_blocking(reply, move || {
                ledger.usage(days, Store::usage_totals).map_err(ledger_unavailable_error)
            }),
            LedgerMsg::AccountUsage { account, days, reply } => {
                context.spawn_blocking(reply, move || {
                    let UsageReport { usage, daily, .. } = ledger
                        .usage(days, |store, day| store.account_usage_totals(day, &account))
                        .map_err(ledger_unavailable_error)?;
                    Ok(KeyUsageReport { usage, daily })
                })
            }
            LedgerMsg::Balances { reply } => context.spawn_blocking(reply, move || {
                ledger.token_usage_exchanged_with_peers().map_err(ledger_unavailable_error)
            }),
        }
        Ok(())
    }
}

impl LedgerActor {
    async fn generate_and_persist_api_key(
        &self,
        name: String,
        limits: ApiKeyLimits,
    ) -> Result<CreatedApiKey, UsageLedgerError> {
        let mut drawn = [0; 24];
        getrandom::fill(&mut drawn).map_err(ledger_unavailable_error)?;
        let secret = format!("{KEY_PREFIX}{}", to_hex(&drawn));
        let _changing = self.write_lock.lock().await;
        let key = self
            .persist_api_key(StoredApiKey {
                name,
                digest: domain_separated_digest(secret.as_bytes()),
                terms: limits,
                is_suspended: false,
            })
            .await?;
        Ok(CreatedApiKey { secret: key.terms.member.is_none().then_some(secret), key })
    }

    async fn update_api_key(
        &self,
        name: &str,
        edit: impl FnOnce(&mut StoredApiKey),
    ) -> Result<ApiKeyStatus, UsageLedgerError> {
        let _changing = self.write_lock.lock().await;
        let mut key = self.accounts.budgets().key(name)?.clone();
        edit(&mut key);
        self.persist_api_key(key).await
    }

    async fn persist_api_key(&self, key: StoredApiKey) -> Result<ApiKeyStatus, UsageLedgerError> {
        self.accounts.budgets().validate_key(&key)?;
        let mut batch = KeyValueWriteBatch::default();
        batch.put(KeyValueTable::Keys, &key.name, &key);
        self.store.write_rows(batch).await.map_err(ledger_unavailable_error)?;
        self.accounts.budgets().insert(key.clone());
        Ok(self.accounts.key_status(key))
    }

    async fn revoke_api_key_by_name(&self, name: &str) -> Result<ApiKeyStatus, UsageLedgerError> {
        let _changing = self.write_lock.lock().await;
        let key = self.accounts.budgets().key(name)?.clone();
        self.store.persist_api_key_revocation(&key).await.map_err(ledger_unavailable_error)?;
        self.accounts.budgets().remove(&key);
        self.meter.remove_account(&key.ledger_account());
        Ok(self.accounts.key_status(key))
    }

    fn members(&self) -> Vec<Validator> {
        self.membership.borrow().iter().flat_map(MembershipSnapshot::member_validators).collect()
    }

    /// Sums the entries that `read_day` returns for each of the last `days` days.
    fn usage(
        &self,
        days: u32,
        read_day: impl Fn(&Store, u32) -> Result<Vec<LedgerEntry>, StoreError>,
    ) -> Result<UsageReport, StoreError> {
        let (mut sums, mut total) = (BTreeMap::<_, UsageCounters>::new(), UsageCounters::default());
        let mut daily = BTreeMap::<u32, UsageCounters>::new();
        let today = utc_days_since_epoch(clock::now_ms());
        for days_ago in 0..days.min(RETENTION_DAYS).min(today) {
            for LedgerEntry { account, machine, model, usage, .. } in
                read_day(&self.store, today - days_ago)?
            {
                total += usage;
                if account != SUPPLY {
                    *sums.entry((account, machine, model)).or_default() += usage;
                    *daily.entry(days_ago).or_default() += usage;
                }
            }
        }
        let name = |it: Validator| (member_account_name(it.key.node_id()), format!("{MEMBER}{it}"));
        let names: BTreeMap<_, _> = self.members().into_iter().map(name).collect();
        let named = |account: String| names.get(&account).cloned().unwrap_or(account);
        let line = |((account, machine, model), usage)| UsageReportRow {
            account: named(account),
            machine: named(machine),
            model,
            usage,
        };
        Ok(UsageReport {
            usage: sums.into_iter().map(line).collect(),
            daily: daily
                .into_iter()
                .map(|(days_ago, usage)| DailyUsage { days_ago, usage })
                .collect(),
            balanced: total == UsageCounters::default(),
        })
    }

    fn token_usage_exchanged_with_peers(&self) -> Result<Vec<MemberBalance>, StoreError> {
        let Some(own) = self.membership.borrow().as_ref().map(|view| *view.key.public_key()) else {
            return Ok(Vec::new());
        };
        let tokens = |receipt: &Option<UsageReceipt>| {
            receipt.as_ref().map_or(0, |it| it.usage.total_tokens())
        };
        let balance = |Validator { key, identity, name }| {
            let (gave, took) =
                (self.store.usage_receipt(key, own)?, self.store.usage_receipt(own, key)?);
            Ok(MemberBalance {
                name,
                node_id: identity.node_id().to_hex(),
                gave: tokens(&gave),
                took: tokens(&took),
                unsigned: self
                    .store
                    .usage_provided_and_consumed(key)?
                    .0
                    .total_tokens()
                    .saturating_sub(tokens(&took)),
                receipts: gave.into_iter().chain(took).collect(),
            })
        };
        self.members().into_iter().filter(|member| member.key != own).map(balance).collect()
    }
}

fn ledger_unavailable_error(error: impl ToString) -> UsageLedgerError {
    UsageLedgerError::Unavailable(error.to_string())
}
