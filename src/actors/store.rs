//! Actor that supervises the store's writer thread. Writes go directly to the writer's queue, which survives actor
//! restarts, so they wait during a restart and none is lost. It also serves the saved conversations.

use std::collections::HashMap;
use std::sync::Arc;

use bizra_api::conversations::SavedConversation;
use bizra_cluster::Database;
use bizra_os::clock;
use bizra_store::{Store, WriterThread};
use futures_util::future::OptionFuture;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::store::StoreMsg;

/// Actor name in the supervision tree.
pub const NAME: &str = "store";

/// Actor that owns the database's writer thread.
#[derive(Clone, Debug)]
pub struct StoreActor {
    /// Open database. Readers use it directly and are unaffected when this actor restarts.
    pub store: Arc<Store>,
    /// The replicas' database, which then has the conversations.
    pub database: Option<Database>,
}

/// State of the store actor, recreated at each restart.
#[derive(Debug)]
pub struct StoreState {
    writer: WriterThread,
    searches: ConversationSearchQueue,
}

/// Queue of conversation searches. A search reads all of an account's conversations, so only one runs at a time, and
/// accounts take turns.
#[derive(Debug, Default)]
struct ConversationSearchQueue {
    /// Lock held by the running search. Tokio's mutex is fair, so searches run in order of arrival.
    running: Arc<Mutex<()>>,
    /// Per-account locks that a search acquires before `running`, so that one account cannot fill the queue.
    by_account: HashMap<String, Arc<Mutex<()>>>,
}

impl ConversationSearchQueue {
    /// Returns a future that resolves once `account` may run a search. Other searches wait until the returned guards
    /// are dropped.
    fn acquire_search_locks(
        &mut self,
        account: String,
    ) -> impl Future<Output = [OwnedMutexGuard<()>; 2]> + Send + use<> {
        self.by_account.retain(|_, lock| Arc::strong_count(lock) > 1);
        let account_lock = Arc::clone(self.by_account.entry(account).or_default());
        let running = Arc::clone(&self.running);
        async move { [account_lock.lock_owned().await, running.lock_owned().await] }
    }
}

impl Actor for StoreActor {
    type Msg = StoreMsg;
    type State = StoreState;
    const IS_CRITICAL: bool = true;
    /// Mailbox size: the default `http.requests_max`, since a replica's saves wait for its database.
    const MAILBOX_CAPACITY: usize = 256;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<StoreState, ActorError> {
        Ok(StoreState {
            writer: self.store.restart_writer()?,
            searches: ConversationSearchQueue::default(),
        })
    }

    async fn handle(
        &self,
        message: StoreMsg,
        context: ActorMessageContext,
        state: &mut StoreState,
    ) -> Result<(), ActorError> {
        let (store, database) = (Arc::clone(&self.store), self.database.clone());
        match message {
            // `spawn_reply` keeps a slow read from triggering a restart of this critical actor.
            StoreMsg::ListConversations { owners, search, reply } => {
                let account = owners.first().cloned().unwrap_or_default();
                let acquire_locks = (!search.trim().is_empty())
                    .then(|| state.searches.acquire_search_locks(account));
                let deadline = context.deadline();
                context.spawn_reply(reply, async move {
                    let guards = OptionFuture::from(acquire_locks).await;
                    if let Some(database) = database {
                        store.check_conversations_enabled()?;
                        return database.list_conversations(&owners, &search).await;
                    }
                    // The blocking thread outlives this future, which is dropped when the caller disconnects.
                    let cancellation = CancellationToken::new();
                    let _cancel_on_drop = cancellation.clone().drop_guard();
                    let list = move |store: &Store| {
                        let _guards = guards;
                        let is_cancelled = || cancellation.is_cancelled() || deadline.is_expired();
                        Ok(store.list_conversations(&owners, &search, is_cancelled))
                    };
                    store.run_blocking(list).await?
                })
            }
            StoreMsg::AccountConversations { account, reply } => {
                context.spawn_reply(reply, async move {
                    if let Some(database) = database {
                        return database.list_conversations(&[account], "").await;
                    }
                    let list = move |store: &Store| store.account_conversations(&account);
                    Ok(store.run_blocking(list).await?)
                })
            }
            StoreMsg::ReadConversation { owners, id, reply } => {
                context.spawn_reply(reply, async move {
                    let (revision, content) = match database {
                        Some(database) => database.read_conversation(&owners, &id).await?,
                        None => {
                            store
                                .run_blocking(move |it| Ok(it.read_conversation(&owners, &id)))
                                .await??
                        }
                    };
                    Ok(SavedConversation { revision, content })
                })
            }
            StoreMsg::SaveConversation { owners, id, conversation, reply } => context
                .spawn_uncancellable(async move {
                    let SavedConversation { revision, content } = &*conversation;
                    reply.send(match (database, store.check_conversations_enabled()) {
                        (_, Err(error)) => Err(error),
                        (Some(database), _) => {
                            database
                                .save_conversation(&owners, &id, *revision, content.clone())
                                .await
                        }
                        (None, _) => {
                            store
                                .save_conversation(owners, id, *revision, content, clock::now_ms())
                                .await
                        }
                    })
                }),
            StoreMsg::DeleteConversation { owners, id, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(match database {
                        Some(database) => database.delete_conversation(&owners, &id).await,
                        None => store.delete_conversation(owners, id).await,
                    })
                })
            }
        }
        Ok(())
    }

    async fn check_health(&self, state: &mut StoreState) -> Result<(), ActorError> {
        if state.writer.has_ended() {
            return Err("store writer thread exited".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_search_waits_for_only_one_search_of_another_account() {
        let mut queue = ConversationSearchQueue::default();
        let running = queue.acquire_search_locks("alice".to_owned()).await;
        let mut alice = Box::pin(queue.acquire_search_locks("alice".to_owned()));
        let mut bob = Box::pin(queue.acquire_search_locks("bob".to_owned()));
        assert!(alice.as_mut().now_or_never().is_none() && bob.as_mut().now_or_never().is_none());
        drop(running);
        assert!(alice.as_mut().now_or_never().is_none());
        assert!(bob.as_mut().now_or_never().is_some());
    }
}
