//! Actor that appends privileged calls to the audit log before they take effect. The hash chain is in
//! `bizra_proof::audit`, the files in `bizra_store::audit`.
//!
//! The writer belongs to the node and outlives the actor, so an actor restart loses no acknowledged entry.

use std::sync::Arc;

use bizra_store::audit::AuditLog;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::audit::{AuditMsg, AuditWriteError};
use crate::metrics::AuditMeter;

/// Actor name in the supervision tree.
pub const NAME: &str = "audit";

/// Actor that durably records privileged calls in the audit log.
#[derive(Clone, Debug)]
pub struct AuditActor {
    /// Audit log, shared across actor restarts so that it has only one writer. A hung actor may still be writing, and
    /// two writers would break the log's hash chain.
    pub log: Arc<AuditLog>,
    /// Counts successful and failed appends.
    pub meter: AuditMeter,
}

impl Actor for AuditActor {
    type Msg = AuditMsg;
    const IS_CRITICAL: bool = true;
    /// Maximum number of pending messages: as many as the audit log can write in about 50 ms.
    const MAILBOX_CAPACITY: usize = 256;
    /// No actor state: everything is in the audit log.
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        let log = Arc::clone(&self.log);
        bizra_os::task::spawn_blocking(move || log.start()).await??;
        Ok(())
    }

    async fn handle(
        &self,
        message: AuditMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        match message {
            AuditMsg::Record { event, reply } => {
                let (log, meter) = (Arc::clone(&self.log), self.meter.clone());
                context.spawn_uncancellable(async move {
                    let result = log.append(event).await;
                    meter.record_write(result.is_ok());
                    reply.send(result.map_err(|error| AuditWriteError(error.to_string())));
                });
            }
        }
        Ok(())
    }

    async fn check_health(&self, (): &mut ()) -> Result<(), ActorError> {
        if self.log.has_writer_exited() {
            return Err("audit log writer exited".into());
        }
        Ok(())
    }

    /// Closes the audit log if the supervisor requested the stop. Recorded entries are already on disk.
    async fn stop(&self, (): &mut (), is_supervisor_requested: bool) {
        if is_supervisor_requested {
            let log = Arc::clone(&self.log);
            let _ = bizra_os::task::spawn_blocking(move || log.close()).await;
        }
    }
}
