//! Keeps the record of privileged calls: on disk before they take effect. The chain is in
//! `bizra_proof::audit`, the files in `bizra_store::audit`.
//!
//! The writer belongs to the node and outlives every incarnation, so a restart loses nothing that
//! was acknowledged.

use std::sync::Arc;

use bizra_store::audit::AuditLog;

use crate::actor::{Actor, Failure, MessageContext};
use crate::messages::audit::{AuditMsg, NotRecorded};
use crate::metrics::AuditMeter;

/// The actor's name.
pub const NAME: &str = "audit";

/// The audit actor.
#[derive(Clone, Debug)]
pub struct AuditActor {
    /// Shared by all incarnations: one that froze is left behind with what it owns, and of two writers
    /// each would break the other's chain.
    pub log: Arc<AuditLog>,
    /// Counts what was recorded and what was not.
    pub meter: AuditMeter,
}

impl Actor for AuditActor {
    type Msg = AuditMsg;
    const IS_CRITICAL: bool = true;
    /// 50 ms of grouped writes.
    const WAITING_MAX: usize = 256;
    /// The log knows everything.
    type State = ();

    async fn start(&self) -> Result<(), Failure> {
        let log = Arc::clone(&self.log);
        tokio::task::spawn_blocking(move || log.start()).await??;
        Ok(())
    }

    async fn handle(
        &self,
        message: AuditMsg,
        context: MessageContext,
        (): &mut (),
    ) -> Result<(), Failure> {
        match message {
            AuditMsg::Record { call, reply } => {
                let (log, meter) = (Arc::clone(&self.log), self.meter.clone());
                context.spawn_durable(async move {
                    let recorded = log.append(call).await;
                    meter.ended(recorded.is_ok());
                    reply.send(recorded.map_err(|error| NotRecorded(error.to_string())));
                });
            }
        }
        Ok(())
    }

    async fn check(&self, (): &mut ()) -> Result<(), Failure> {
        if self.log.has_ended() {
            return Err("the writer of the audit record ended".into());
        }
        Ok(())
    }

    /// What was recorded is on disk already.
    async fn stop(&self, (): &mut (), is_ordered: bool) {
        if is_ordered {
            let log = Arc::clone(&self.log);
            let _ = tokio::task::spawn_blocking(move || log.close()).await;
        }
    }
}
