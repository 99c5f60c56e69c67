//! Accepts HTTP connections. What happens on them is in `crate::http`.
//!
//! The listeners and the connections belong to the [`HttpServer`], which outlives every incarnation:
//! while this actor is down, new connections wait in the kernel's queue, and those already made
//! are served. When the node goes down new ones are refused.

use crate::actor::{Actor, Failure, MessageContext};
use crate::http::server::{Accepting, HttpServer};
use crate::messages::http::HttpMsg;

/// The actor's name.
pub const NAME: &str = crate::messages::http::NAME;

/// Accepts connections for as long as it lives.
#[derive(Debug)]
pub struct HttpActor {
    /// What the connections are made to.
    pub server: HttpServer,
}

impl Actor for HttpActor {
    type Msg = HttpMsg;
    type State = Accepting;
    const IS_CRITICAL: bool = true;

    async fn start(&self) -> Result<Accepting, Failure> {
        Ok(self.server.accept())
    }

    async fn handle(
        &self,
        message: HttpMsg,
        _: MessageContext,
        _: &mut Accepting,
    ) -> Result<(), Failure> {
        match message {}
    }

    async fn check(&self, accepting: &mut Accepting) -> Result<(), Failure> {
        if accepting.is_over() {
            return Err("an accept loop ended".into());
        }
        Ok(())
    }

    /// Connections are asked to end only when the node goes down, not when a next incarnation will
    /// accept again: closing a kept-alive connection races with the client's next request.
    async fn stop(&self, accepting: &mut Accepting, is_ordered: bool) {
        if !is_ordered {
            return;
        }
        let cut = self.server.finish(accepting).await;
        if cut > 0 {
            tracing::warn!(connections = cut, "cut connections that did not end in time");
        }
    }
}
