//! Tracking of a node's pulls: running, queued and recently finished.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model_store::listing::ModelStoreOperationError;
use crate::model_store::{ModelName, PullProgress, PullStage};

/// Maximum number of concurrent pulls; more would only compete for network and disk bandwidth.
pub const RUNNING_MAX: usize = 2;
/// Maximum number of queued and running pulls.
pub const UNFINISHED_MAX: usize = 16;
/// Maximum number of tracked pulls, finished ones included.
const TRACKED_MAX: usize = 64;
/// Minimum interval between download progress events within one stage, in milliseconds.
const PROGRESS_INTERVAL_MS: u64 = 1000;

/// State of a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullState {
    /// Queued until earlier model downloads finish.
    Queued,
    /// In progress.
    Running,
    /// The model is installed.
    Done,
    /// The pull failed; `reason` holds the error.
    Failed,
    /// Cancelled on request.
    Cancelled,
}

impl PullState {
    /// Returns the lower-case name of the download state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the pull is queued or running.
    pub fn is_unfinished(self) -> bool {
        matches!(self, Self::Queued | Self::Running)
    }
}

/// Status and progress of a model download (pull).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelPull)]
pub struct PullInfo {
    /// Pull id.
    pub id: String,
    /// Model name.
    pub name: ModelName,
    /// Current state.
    pub state: PullState,
    /// Current stage, while the pull is running.
    #[schema(required)]
    pub stage: Option<PullStage>,
    /// Bytes completed.
    pub bytes: u64,
    /// Total size of the download, in bytes.
    pub total: u64,
    /// Reason for a backoff or a failure.
    #[schema(required)]
    pub reason: Option<String>,
    /// Time at which the pull was requested, in Unix milliseconds.
    pub started_ms: u64,
    /// End time, in Unix milliseconds.
    #[schema(required)]
    pub ended_ms: Option<u64>,
}

#[derive(Clone, Debug)]
struct TrackedPull {
    info: PullInfo,
    last_reported_ms: u64,
}

/// Result of registering a model download with [`PullTracker::register_pull`]: a new one, or one that is already in
/// progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NewOrExistingPull {
    /// A new pull, which the caller must start.
    New(PullInfo),
    /// The model is being pulled already.
    Existing(PullInfo),
}

/// Tracker of a node's running and recent model downloads (pulls), oldest first.
#[derive(Clone, Debug, Default)]
pub struct PullTracker {
    pulls: VecDeque<TrackedPull>,
    registered_count: u64,
}

impl PullTracker {
    /// Registers a pull of `name` with `total_bytes` bytes, or returns the unfinished pull of that model.
    ///
    /// # Errors
    /// [`ModelStoreOperationError::TooManyPulls`] when [`UNFINISHED_MAX`] pulls are unfinished.
    pub fn register_pull(
        &mut self,
        name: &ModelName,
        total_bytes: u64,
        now_ms: u64,
    ) -> Result<NewOrExistingPull, ModelStoreOperationError> {
        let mut unfinished = self.pulls.iter().filter(|pull| pull.info.state.is_unfinished());
        if let Some(existing) = unfinished.clone().find(|pull| pull.info.name.eq_ignore_case(name))
        {
            return Ok(NewOrExistingPull::Existing(existing.info.clone()));
        }
        if unfinished.by_ref().count() >= UNFINISHED_MAX {
            return Err(ModelStoreOperationError::TooManyPulls { waiting_max: UNFINISHED_MAX });
        }
        while self.pulls.len() >= TRACKED_MAX {
            // A finished pull exists, because `UNFINISHED_MAX` is less than `TRACKED_MAX`.
            let oldest = self.pulls.iter().position(|pull| !pull.info.state.is_unfinished());
            let Some(oldest) = oldest else { break };
            self.pulls.remove(oldest);
        }
        self.registered_count += 1;
        let info = PullInfo {
            id: format!("pull_{now_ms:x}_{}", self.registered_count),
            name: name.clone(),
            state: PullState::Queued,
            stage: None,
            bytes: 0,
            total: total_bytes,
            reason: None,
            started_ms: now_ms,
            ended_ms: None,
        };
        self.pulls.push_back(TrackedPull { info: info.clone(), last_reported_ms: now_ms });
        Ok(NewOrExistingPull::New(info))
    }

    /// Records a download's progress. Returns its status if a progress event is due: when the stage changes, and
    /// otherwise at most once per second.
    pub fn record_progress(
        &mut self,
        id: &str,
        progress: PullProgress,
        now_ms: u64,
    ) -> Option<PullInfo> {
        let pull = self.unfinished_mut(id)?;
        let should_report = pull.info.state != PullState::Running
            || pull.info.stage != Some(progress.stage)
            || now_ms.saturating_sub(pull.last_reported_ms) >= PROGRESS_INTERVAL_MS;
        pull.info.state = PullState::Running;
        pull.info.stage = Some(progress.stage);
        (pull.info.bytes, pull.info.total) = (progress.bytes, progress.total);
        pull.info.reason = progress.reason;
        if !should_report {
            return None;
        }
        pull.last_reported_ms = now_ms;
        Some(pull.info.clone())
    }

    /// Records the outcome of a pull. Only the first call counts; later ones return `None`.
    pub fn finish_pull(
        &mut self,
        id: &str,
        state: PullState,
        reason: Option<String>,
        now_ms: u64,
    ) -> Option<PullInfo> {
        let pull = self.unfinished_mut(id)?;
        pull.info.state = state;
        pull.info.stage = None;
        pull.info.reason = reason;
        pull.info.ended_ms = Some(now_ms);
        if state == PullState::Done {
            pull.info.bytes = pull.info.total;
        }
        Some(pull.info.clone())
    }

    /// Looks up a pull by id.
    pub fn find(&self, id: &str) -> Option<PullInfo> {
        self.pulls.iter().find(|pull| pull.info.id == id).map(|pull| pull.info.clone())
    }

    /// All tracked pulls, newest first.
    pub fn all(&self) -> Vec<PullInfo> {
        self.pulls.iter().rev().map(|pull| pull.info.clone()).collect()
    }

    fn unfinished_mut(&mut self, id: &str) -> Option<&mut TrackedPull> {
        self.pulls.iter_mut().find(|pull| pull.info.id == id && pull.info.state.is_unfinished())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: usize) -> ModelName {
        ModelName::parse(&format!("m{n}")).unwrap()
    }

    fn register(pulls: &mut PullTracker, n: usize) -> String {
        match pulls.register_pull(&name(n), 100, 0) {
            Ok(NewOrExistingPull::New(info)) => info.id,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_model_is_pulled_once_at_a_time() {
        let mut pulls = PullTracker::default();
        let id = register(&mut pulls, 1);
        let again = pulls.register_pull(&name(1), 100, 5).unwrap();
        assert!(matches!(again, NewOrExistingPull::Existing(info) if info.id == id));
        pulls.finish_pull(&id, PullState::Failed, Some("x".into()), 6);
        assert_ne!(register(&mut pulls, 1), id);
    }

    #[test]
    fn pending_pulls_are_bounded_and_finished_pulls_are_evicted() {
        let mut pulls = PullTracker::default();
        let initial_ids: Vec<String> =
            (0..UNFINISHED_MAX).map(|n| register(&mut pulls, n)).collect();
        assert_eq!(
            pulls.register_pull(&name(99), 1, 0),
            Err(ModelStoreOperationError::TooManyPulls { waiting_max: UNFINISHED_MAX })
        );
        pulls.finish_pull(&initial_ids[0], PullState::Done, None, 1);
        for n in 100..1000 {
            let id = register(&mut pulls, n);
            pulls.finish_pull(&id, PullState::Done, None, 1);
        }
        assert_eq!(pulls.all().len(), TRACKED_MAX);
        assert!(pulls.find(&initial_ids[0]).is_none(), "the oldest finished pull is evicted");
        assert!(pulls.find(&initial_ids[1]).is_some(), "an unfinished pull is kept");
    }

    #[test]
    fn progress_events_are_throttled() {
        let mut pulls = PullTracker::default();
        let id = register(&mut pulls, 1);
        let mut emits_event = |bytes, stage, now| {
            pulls.record_progress(&id, PullProgress::new(stage, bytes, 100), now).is_some()
        };
        assert!(emits_event(0, PullStage::Downloading, 0));
        assert!(!emits_event(1, PullStage::Downloading, 999));
        assert!(emits_event(2, PullStage::Downloading, 1000));
        assert!(!emits_event(3, PullStage::Downloading, 1001));
        assert!(emits_event(3, PullStage::Pausing, 1002));
        assert_eq!(pulls.find(&id).unwrap().bytes, 3);
    }

    #[test]
    fn only_the_first_outcome_is_recorded() {
        let mut pulls = PullTracker::default();
        let id = register(&mut pulls, 1);
        assert!(pulls.finish_pull(&id, PullState::Cancelled, None, 7).is_some());
        assert!(pulls.finish_pull(&id, PullState::Done, None, 8).is_none());
        assert!(
            pulls.record_progress(&id, PullProgress::new(PullStage::Checking, 1, 1), 9).is_none()
        );
        let info = pulls.find(&id).unwrap();
        assert_eq!((info.state, info.ended_ms), (PullState::Cancelled, Some(7)));
        assert!(pulls.finish_pull("pull_0_0", PullState::Done, None, 1).is_none());
    }
}
