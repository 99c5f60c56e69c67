//! The children of a supervisor, which can be added and removed while it runs.

use std::sync::{Arc, Weak};

use tokio::sync::watch;

use super::ChildSpec;

/// The children that a supervisor should run, in start order. It starts and stops actors to match, and a restarted
/// supervisor finds the set as it is then. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ChildSet(Arc<watch::Sender<Vec<ChildSpec>>>);

/// Keeps a child in its [`ChildSet`]. Dropping it stops the child.
#[derive(Debug)]
pub struct ChildGuard {
    /// Weak, because other children may hold this guard.
    set: Weak<watch::Sender<Vec<ChildSpec>>>,
    spec: ChildSpec,
}

impl From<Vec<ChildSpec>> for ChildSet {
    fn from(children: Vec<ChildSpec>) -> Self {
        Self(Arc::new(watch::Sender::new(children)))
    }
}

impl ChildSet {
    /// Adds a child for as long as the supervisor runs.
    pub fn push(&self, spec: ChildSpec) {
        self.0.send_modify(|children| children.push(spec));
    }

    /// Adds a child until the returned guard is dropped.
    pub fn push_guarded(&self, spec: ChildSpec) -> ChildGuard {
        self.push(spec.clone());
        ChildGuard { set: Arc::downgrade(&self.0), spec }
    }

    /// Returns the children.
    pub fn specs(&self) -> Vec<ChildSpec> {
        self.0.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<ChildSpec>> {
        self.0.subscribe()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(set) = self.set.upgrade() {
            set.send_modify(|children| children.retain(|it| !it.is_same_child(&self.spec)));
        }
    }
}
