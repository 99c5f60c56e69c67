//! Supervises the thread that writes the store. Writes go straight to its queue, which outlives the incarnations as a
//! mailbox does: they wait during a restart, and none is lost.

use std::sync::Arc;

use bizra_store::{Store, WriterThread};

use crate::actor::{Actor, Failure, MessageContext};
use crate::messages::store::StoreMsg;

/// Actor name in the supervision tree.
pub const NAME: &str = "store";

/// The store actor.
#[derive(Clone, Debug)]
pub struct StoreActor {
    /// The open database. Readers use it directly, and a restart does not disturb them.
    pub store: Arc<Store>,
}

impl Actor for StoreActor {
    type Msg = StoreMsg;
    type State = WriterThread;
    const IS_CRITICAL: bool = true;
    const STARTS_AT_ONCE: bool = true;

    async fn start(&self) -> Result<WriterThread, Failure> {
        Ok(self.store.restart_writer()?)
    }

    async fn handle(
        &self,
        message: StoreMsg,
        _: MessageContext,
        _: &mut WriterThread,
    ) -> Result<(), Failure> {
        match message {}
    }

    async fn check(&self, writer: &mut WriterThread) -> Result<(), Failure> {
        if writer.has_ended() {
            return Err("the thread that writes the store ended".into());
        }
        Ok(())
    }
}
