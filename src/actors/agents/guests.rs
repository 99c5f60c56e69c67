//! The threads on which guests are compiled and run. They have a low priority, so that a guest that computes
//! gets only the time that the rest of the node leaves.

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bizra_agents::agent::AgentError;
use bizra_agents::place::CODES_MAX;
use bizra_agents::sandbox::{Code, code_digest};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use super::unavailable;
use crate::actor::joined;

/// How long code is kept that no agent here needs: one may be on its way.
const UNUSED_TIME: Duration = Duration::from_secs(300);

/// Compiled components and when they were used, the latest at the back.
#[derive(Debug, Default)]
struct CodeCache(Mutex<VecDeque<(Arc<Code>, Instant)>>);

impl CodeCache {
    fn find(&self, digest: &str) -> Option<Arc<Code>> {
        let mut codes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let at = codes.iter().position(|(code, _)| code.digest() == digest)?;
        let (code, _) = codes.remove(at)?;
        codes.push_back((Arc::clone(&code), Instant::now()));
        Some(code)
    }

    fn compile(&self, bytes: Vec<u8>) -> Result<Arc<Code>, AgentError> {
        if let Some(code) = self.find(&code_digest(&bytes)) {
            return Ok(code);
        }
        let code = Arc::new(Code::compile(bytes)?);
        let mut codes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if codes.len() == CODES_MAX {
            codes.pop_front();
        }
        codes.push_back((Arc::clone(&code), Instant::now()));
        Ok(code)
    }
}

#[derive(Debug, Default)]
pub(super) struct Guests {
    runtime: OnceCell<Runtime>,
    codes: Arc<CodeCache>,
    compiler: Arc<tokio::sync::Mutex<()>>,
}

impl Guests {
    async fn runtime(&self) -> Result<&Runtime, AgentError> {
        let lower_priority = || {
            // Only on Linux is that the priority of one thread.
            if cfg!(target_os = "linux") {
                let _ = rustix::process::nice(19);
            }
        };
        let build = async || {
            Builder::new_multi_thread()
                .thread_name("agent")
                .on_thread_start(lower_priority)
                .enable_all()
                .build()
        };
        self.runtime.get_or_try_init(build).await.map_err(unavailable)
    }

    /// Dropping this stops the turn.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        turn: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, AgentError> {
        let mut turn = Box::pin(turn);
        let turn = async move {
            run_when_idle();
            // An engine's threads yield while they wait for each other, and a guest would keep the core for a whole time slice.
            poll_fn(|context| {
                let polled = turn.as_mut().poll(context);
                if polled.is_pending() {
                    std::thread::yield_now();
                }
                polled
            })
            .await
        };
        Ok(joined(AbortOnDropHandle::new(self.runtime().await?.spawn(turn)).await).await)
    }

    pub(super) fn find(&self, digest: &str) -> Option<Arc<Code>> {
        self.codes.find(digest)
    }

    /// Frees compiled code whose digest is not `needed`.
    pub(super) fn retain(&self, needed: &BTreeSet<&str>) {
        let mut codes = self.codes.0.lock().unwrap_or_else(PoisonError::into_inner);
        codes.retain(|(code, used)| needed.contains(code.digest()) || used.elapsed() < UNUSED_TIME);
    }

    /// One at a time. A compilation cannot be stopped, so its result is kept also when the caller has left.
    pub(super) async fn compile(&self, bytes: Vec<u8>) -> Result<Arc<Code>, AgentError> {
        let (alone, codes) =
            (Arc::clone(&self.compiler).lock_owned().await, Arc::clone(&self.codes));
        let compiled = self.runtime().await?.spawn_blocking(move || {
            let _alone = alone;
            codes.compile(bytes)
        });
        compiled
            .await
            .map_err(|_| AgentError::Invalid("the compiler failed on this code".into()))?
    }
}

/// Gives this thread the policy `SCHED_IDLE` (sched(7)). With a low priority alone its core counts as busy, and the
/// threads of an engine are woken on one core together.
fn run_when_idle() {
    #[cfg(target_os = "linux")]
    {
        use thread_priority::{NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy};
        let idle = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Idle);
        let _ = thread_priority::set_thread_priority_and_policy(
            thread_priority::thread_native_id(),
            ThreadPriority::Min,
            idle,
        );
    }
}

impl Drop for Guests {
    fn drop(&mut self) {
        // A plain drop would wait for the threads, which a task must not do.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
