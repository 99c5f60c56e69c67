//! Budgets as requests meet them. They are behind a lock and not behind the ledger's mailbox: a reservation must
//! last as long as its request, which goes on when an actor is restarted, and must end when that is dropped.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::clock;
use crate::domain::ledger::{AccessKey, Budgets, Demand, Denial, Posting, Reservation, Usage};
use crate::domain::rate::ClientAddr;
use crate::messages::ledger::KeyStatus;
use crate::metrics::LedgerMeter;

/// The budgets of a node; cheap to clone.
#[derive(Clone)]
pub struct Accounts(Arc<AccountsInner>);

struct AccountsInner {
    budgets: Mutex<Budgets>,
    meter: LedgerMeter,
    charge: Box<dyn Fn(Posting) + Send + Sync>,
}

impl fmt::Debug for Accounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Accounts")
    }
}

impl Default for Accounts {
    /// Without keys and without books.
    fn default() -> Self {
        Self::new(Budgets::default(), LedgerMeter::default(), drop)
    }
}

impl Accounts {
    /// `charge` books what a caller was sent of an answer that was never sealed. It must not wait.
    pub fn new(
        budgets: Budgets,
        meter: LedgerMeter,
        charge: impl Fn(Posting) + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(AccountsInner {
            budgets: Mutex::new(budgets),
            meter,
            charge: Box::new(charge),
        }))
    }

    pub(crate) fn budgets(&self) -> MutexGuard<'_, Budgets> {
        self.0.budgets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Who shows this key.
    ///
    /// # Errors
    /// [`Denial::Key`].
    pub fn identify(&self, secret: &[u8]) -> Result<ClientAddr, Denial> {
        self.budgets().identify(secret, clock::now_ms())
    }

    /// A key with what it has spent.
    pub(crate) fn status(&self, key: AccessKey) -> KeyStatus {
        let now_ms = clock::now_ms();
        let (tokens_today, tokens_reserved) = self.budgets().spending(&key.account(), now_ms);
        KeyStatus {
            expired: key.is_expired(now_ms),
            name: key.name,
            terms: key.terms,
            tokens_today,
            tokens_reserved,
        }
    }

    /// Whether a client may name this model.
    pub fn allows(&self, client: ClientAddr, model: &str) -> bool {
        self.budgets().key_of(client).is_none_or(|key| key.allows(model))
    }

    /// Sets tokens aside for as long as the hold lives.
    ///
    /// # Errors
    /// [`Denial`].
    pub fn reserve(
        &self,
        client: ClientAddr,
        demand: Demand<'_>,
    ) -> Result<Arc<TokenHold>, Denial> {
        let mut budgets = self.budgets();
        let reservation = budgets.reserve(client, demand, clock::now_ms()).inspect_err(|_| {
            budgets
                .account_of(client)
                .iter()
                .for_each(|account| self.0.meter.request(account, "denied"));
        })?;
        Ok(Arc::new(TokenHold {
            accounts: self.clone(),
            client,
            reservation,
            state: Mutex::default(),
        }))
    }
}

/// Tokens that are reserved. Dropped unpaid, it charges what is owed and releases the rest.
#[derive(Debug)]
pub struct TokenHold {
    accounts: Accounts,
    /// Who asks.
    pub client: ClientAddr,
    /// What the request may use.
    pub reservation: Reservation,
    state: Mutex<HoldState>,
}

#[derive(Debug, Default)]
struct HoldState {
    owed: Option<Posting>,
    is_paid: bool,
    has_failed: bool,
}

impl TokenHold {
    fn state(&self) -> MutexGuard<'_, HoldState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The bill for this much work of a machine.
    pub fn bill(self: &Arc<Self>, machine: &str, model: &str, usage: Usage) -> Bill {
        let Reservation { day, account, .. } = &self.reservation;
        // Another member chooses what its model is called.
        let (machine, model) = (machine.to_owned(), format!("{model:.128}"));
        Bill {
            debit: Posting { day: *day, account: account.clone(), machine, model, usage },
            hold: Arc::clone(self),
        }
    }

    /// Notes that the request ends without an answer although its caller waits.
    pub fn fail(&self) {
        self.state().has_failed = true;
    }

    fn settle(&self, usage: Usage, outcome: &'static str) {
        let (meter, account) = (&self.accounts.0.meter, &self.reservation.account);
        self.accounts.budgets().settle(&self.reservation, usage.tokens());
        meter.request(account, outcome);
        meter.tokens(account, usage.tokens());
    }
}

impl Drop for TokenHold {
    fn drop(&mut self) {
        let HoldState { owed, is_paid, has_failed } = std::mem::take(&mut *self.state());
        match owed {
            _ if is_paid => {}
            Some(debit) => {
                let usage = debit.usage;
                (self.accounts.0.charge)(debit);
                self.settle(usage, "begun");
            }
            None => self.settle(Usage::default(), if has_failed { "failed" } else { "abandoned" }),
        }
    }
}

/// What a request costs. It keeps the hold alive, so that nothing else is charged while this is being written.
#[derive(Clone, Debug)]
pub struct Bill {
    /// What to book.
    pub debit: Posting,
    hold: Arc<TokenHold>,
}

impl Bill {
    /// Has it charged unless another bill of the request is paid.
    pub fn owe(self) {
        self.hold.state().owed = Some(self.debit);
    }

    /// Notes that it is on disk.
    pub fn paid(&self) {
        if !std::mem::replace(&mut self.hold.state().is_paid, true) {
            self.hold.settle(self.debit.usage, "answered");
        }
    }
}
