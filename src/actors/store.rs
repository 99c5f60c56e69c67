//! Actor that supervises the store's writer thread. Writes go directly to the writer's queue, which survives actor
//! restarts, so they wait during a restart and none is lost.

use std::sync::Arc;

use bizra_store::{Store, WriterThread};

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

impl Actor for StoreActor {
    type Msg = StoreMsg;
    type State = WriterThread;
    const IS_CRITICAL: bool = true;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<WriterThread, ActorError> {
        Ok(self.store.restart_writer()?)
    }

    async fn handle(
        &self,
        message: StoreMsg,
        _: ActorMessageContext,
        _: &mut WriterThread,
    ) -> Result<(), ActorError> {
        match message {}
    }

    async fn check_health(&self, writer: &mut WriterThread) -> Result<(), ActorError> {
        if writer.has_ended() {
            return Err("store writer thread exited".into());
        }
        Ok(())
    }
}
