//! Actor that supervises the store's writer thread. Writes go directly to the writer's queue, which survives actor
//! restarts, so they wait during a restart and none is lost. It also serves the saved conversations.

use std::sync::Arc;

use bizra_api::conversations::SavedConversation;
use bizra_os::clock;
use bizra_store::{Store, WriterThread};
use tokio::sync::Mutex;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::store::StoreMsg;

/// Actor name in the supervision tree.
pub const NAME: &str = "store";

/// Actor that owns the database's writer thread.
#[derive(Clone, Debug)]
pub struct StoreActor {
    /// Open database. Readers use it directly and are unaffected when this actor restarts.
    pub store: Arc<Store>,
}

/// State of one incarnation of the store actor.
#[derive(Debug)]
pub struct StoreState {
    writer: WriterThread,
    /// Held during a search, which reads all of an account's conversations, so that searches use at most one core.
    searches: Arc<Mutex<()>>,
}

impl Actor for StoreActor {
    type Msg = StoreMsg;
    type State = StoreState;
    const IS_CRITICAL: bool = true;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<StoreState, ActorError> {
        Ok(StoreState { writer: self.store.restart_writer()?, searches: Arc::default() })
    }

    async fn handle(
        &self,
        message: StoreMsg,
        context: ActorMessageContext,
        state: &mut StoreState,
    ) -> Result<(), ActorError> {
        let store = Arc::clone(&self.store);
        match message {
            // With `spawn_reply`, a slow read is no reason to restart this critical actor.
            StoreMsg::ListConversations { owners, search, reply } => {
                let searches = Arc::clone(&state.searches);
                context.spawn_reply(reply, async move {
                    let turn =
                        if search.is_empty() { None } else { Some(searches.lock_owned().await) };
                    let list = move |store: &Store| {
                        let _turn = turn;
                        Ok(store.list_conversations(&owners, &search))
                    };
                    store.run_blocking(list).await?
                })
            }
            StoreMsg::ReadConversation { owners, id, reply } => {
                context.spawn_reply(reply, async move {
                    let read = move |store: &Store| Ok(store.read_conversation(&owners, &id));
                    let (revision, content) = store.run_blocking(read).await??;
                    Ok(SavedConversation { revision, content })
                })
            }
            StoreMsg::SaveConversation { owners, id, conversation, reply } => context
                .spawn_uncancellable(async move {
                    let SavedConversation { revision, content } = &*conversation;
                    let now_ms = clock::now_ms();
                    reply
                        .send(store.save_conversation(owners, id, *revision, content, now_ms).await)
                }),
            StoreMsg::DeleteConversation { owners, id, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(store.delete_conversation(owners, id).await)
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
