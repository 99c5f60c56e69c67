//! Actor that accepts HTTP connections. Request handling is in `crate::http`.
//!
//! The listeners and connections belong to the [`HttpServer`], which survives actor restarts: while this actor is down,
//! new connections wait in the kernel's accept queue and existing ones are still served. During node shutdown, new
//! connections are refused.

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::http::server::{AcceptLoops, HttpServer};
use crate::messages::http::HttpMsg;

/// Actor name in the supervision tree.
pub const NAME: &str = crate::messages::http::NAME;

/// Actor that runs the HTTP accept loops.
#[derive(Debug)]
pub struct HttpActor {
    /// Server that owns the listeners and connections.
    pub server: HttpServer,
}

impl Actor for HttpActor {
    type Msg = HttpMsg;
    type State = AcceptLoops;
    const IS_CRITICAL: bool = true;

    async fn start(&self) -> Result<AcceptLoops, ActorError> {
        Ok(self.server.spawn_accept_loops())
    }

    async fn handle(
        &self,
        message: HttpMsg,
        _: ActorMessageContext,
        _: &mut AcceptLoops,
    ) -> Result<(), ActorError> {
        match message {}
    }

    async fn check_health(&self, accept_loops: &mut AcceptLoops) -> Result<(), ActorError> {
        if accept_loops.has_exited() {
            return Err("HTTP accept loop exited".into());
        }
        Ok(())
    }

    /// Drains connections only on node shutdown, not on an actor restart: closing a keep-alive connection races with
    /// the client's next request.
    async fn stop(&self, accept_loops: &mut AcceptLoops, is_supervisor_requested: bool) {
        if !is_supervisor_requested {
            return;
        }
        let force_closed = self.server.shutdown(accept_loops).await;
        if force_closed > 0 {
            tracing::warn!(
                connections = force_closed,
                "closed HTTP connections that did not drain before the shutdown timeout"
            );
        }
    }
}
