//! Tokio's functions for spawning, with boxed work. Tokio's own compile the whole task machinery again for each caller.

use std::any::Any;
use std::pin::Pin;

use tokio::task::{JoinError, JoinHandle};

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(Box::pin(work) as Pin<Box<dyn Future<Output = T> + Send>>)
}

/// Like [`tokio::task::spawn_blocking`]: starts `work` at once, and it runs on if the future is dropped.
///
/// # Errors
/// If `work` panics, or the runtime shuts down before it starts.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send {
    let task = spawn_blocking_boxed(Box::new(|| Box::new(work())));
    async { Ok(*task.await?.downcast().unwrap_or_else(|_| unreachable!("the task returns a T"))) }
}

type AnyOutput = Box<dyn Any + Send>;

fn spawn_blocking_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}
