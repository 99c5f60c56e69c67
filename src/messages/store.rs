//! The store actor takes no requests: writes go to the queue of [`bizra_store::Store`].

use crate::messages::addr::ActorMessage;

/// Uninhabited message type of the store (database) actor, which accepts no requests.
#[derive(Debug)]
pub enum StoreMsg {}

impl ActorMessage for StoreMsg {
    fn kind(&self) -> &'static str {
        match *self {}
    }

    fn is_idempotent(&self) -> bool {
        match *self {}
    }

    fn is_abandoned(&self) -> bool {
        match *self {}
    }
}
