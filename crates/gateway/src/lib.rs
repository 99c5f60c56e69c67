//! Scheduler of the models that a node runs itself: model memory, engine slots, the KV cache and its saved states.
//!
//! [`Scheduler`] is a pure state machine. Its driver reports what happened, and then reads what to do from
//! [`Scheduler::status`] and [`Scheduler::operation`]. See ADR 0036.
//!
//! ```
//! use bizra_gateway::{
//!     EngineSpec, Interruption, Limits, ModelId, ModelSpec, Prompt, Scheduler, Status, Submission,
//! };
//!
//! let mut scheduler = Scheduler::new(Limits { ram_bytes: 8 << 30, ..Limits::default() });
//! let model = ModelSpec { id: ModelId(1), file: 1, ram_bytes: 4 << 30, gpu_permille: 0 };
//! let request = scheduler.submit(Submission::new("alice", model)).unwrap();
//!
//! // The model has its memory, so load it and tokenize the prompt.
//! assert_eq!(scheduler.status(request), Status::Preparing);
//! let spec = EngineSpec {
//!     slots: 4,
//!     capacity: 4096,
//!     batch_tokens: 512,
//!     state_format: None,
//!     bytes_per_token: 0,
//! };
//! let engine = scheduler.attach_engine(model.id, spec).unwrap();
//! scheduler.enqueue(request, engine, Prompt::new(vec![1, 2, 3], 100, Interruption::Resume));
//! assert!(matches!(scheduler.status(request), Status::Running(start) if start.slot == 0));
//! ```

mod models;
mod scheduler;
mod shares;
mod slots;
mod states;

pub use models::{ExceedsBudget, ModelId, ModelSpec};
pub use scheduler::{
    Limits, Operation, Outcome, Progress, RequestId, Scheduler, Status, Submission,
};
pub use slots::{EngineId, EngineSpec, Interruption, Prompt, RunId, SlotUsage, Start};
pub use states::{CacheLimits, CacheUsage, Conversation, SavedState, StateId, StorageTier};
