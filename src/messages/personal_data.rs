//! Steps of removing an account that a single node and every replica have in common.

use std::time::Duration;

use bizra_os::clock;
use tokio::time::{sleep, timeout};

use crate::messages::accounts::ClientAccounts;
use crate::messages::backend::ConversationsToErase;

/// Longest wait for the requests of a revoked account to end, which normally takes milliseconds.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(5);

/// Interval for polling whether those requests have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits up to 5 s until the ledger account `account` has no running request.
///
/// A revocation does not interrupt an answer that is already being sealed, and an erasure must not overtake that write.
/// The request holds its token reservation until the write is durable.
pub(crate) async fn wait_for_running_requests(accounts: &ClientAccounts, account: &str) {
    let reserved_tokens =
        || accounts.lock_key_registry().spent_and_reserved_tokens(account, clock::now_ms()).1;
    let idle = async {
        while reserved_tokens() > 0 {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout(REQUEST_WAIT_MAX, idle).await;
}

/// Returns the cached conversations of a removed account. Those of a key from before accounts have no storage id to
/// find them by, so then all go.
pub(crate) fn cached_conversations_of(storage_id: Option<&str>) -> ConversationsToErase {
    let salt = storage_id.map(ClientAccounts::cache_salt_of_storage_id);
    salt.map_or(ConversationsToErase::All, |salt| ConversationsToErase::Account(Some(salt)))
}
