//! Tries backends in order until one answers: each of a tier once, then some again, then the next
//! tier. Whether and when is decided in `bizra_domain::inference`.

use std::sync::Arc;
use std::time::Duration;

use bizra_domain::inference::route::RouteStep;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{
    AnswerPiece, Attempt, BackendError, Blame, Generated, InferenceError, InferenceRequest, Tier,
    WaitStage, estimate,
};
use bizra_domain::ledger::Usage;
use bizra_os::clock;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{Instrument, debug};

use crate::actors::inference_router::listing::ModelLists;
use crate::actors::inference_router::pool::{BackendPool, CallPermit, NotAdmitted};
use crate::actors::inference_router::{BackendAddr, InferenceRouterActor, NAME};
use crate::messages::accounts::{Bill, TokenHold};
use crate::messages::addr::{CallError, Deadline};
use crate::messages::inference_router::Progress;
use crate::trace;

/// What a caller is told to wait when nobody has room and nobody knows for how long.
pub(super) const BUSY_WAIT: Duration = Duration::from_secs(1);

/// Pieces of text between a backend and a slow caller. Then the backend waits.
const PIECES_MAX: usize = 32;

/// Limit for the canary request that decides whether a breaker opens.
const CANARY_TIMEOUT: Duration = Duration::from_secs(30);

/// Attempts at one request.
#[derive(Debug)]
pub(super) struct Attempts<'r> {
    pool: &'r BackendPool,
    listing: &'r ModelLists,
    request: &'r InferenceRequest,
    hold: &'r Arc<TokenHold>,
    /// Who was asked last, as the ledger names it.
    machine: String,
    progress: Option<mpsc::Sender<Progress>>,
    /// When generating ends.
    until: Deadline,
    /// When nobody waits any more.
    deadline: Deadline,
    done: Vec<Attempt>,
    /// What each failed attempt said and in which tier, for the one who has to mend it.
    said: Vec<(Tier, String)>,
    /// Backends that were asked and may be asked again, with what they said.
    passing: Vec<(usize, BackendError)>,
    /// Time spent in queues.
    queued: Duration,
    /// The shortest time that anybody who is busy asks to wait.
    wait: Option<Duration>,
    /// The shortest time until an open breaker admits a request.
    open_for: Option<Duration>,
    /// Whether a model cannot be loaded.
    has_unusable: bool,
    /// Who answered.
    answered: Option<usize>,
    /// Whether the caller has seen text. Then no other backend may begin anew.
    has_shown: bool,
    /// The pool was asked for and nobody serves it.
    has_missed_pool: bool,
    /// The prompt was too long for a model; another may have room for it.
    too_long: Option<InferenceError>,
    /// What backends said that cannot do what the request needs.
    unable: Vec<(&'static str, String)>,
    /// An answer broke off before anything of it was shown; another may become whole.
    broken_off: Option<InferenceError>,
}

impl<'r> Attempts<'r> {
    pub(super) fn new(
        router: &'r InferenceRouterActor,
        request: &'r InferenceRequest,
        hold: &'r Arc<TokenHold>,
        progress: Option<mpsc::Sender<Progress>>,
        until: Deadline,
        deadline: Deadline,
    ) -> Self {
        Self {
            pool: &router.pool,
            listing: &router.listing,
            request,
            hold,
            machine: String::new(),
            progress,
            until,
            deadline,
            done: Vec::new(),
            said: Vec::new(),
            passing: Vec::new(),
            queued: Duration::ZERO,
            wait: None,
            open_for: None,
            has_unusable: false,
            answered: None,
            has_shown: false,
            has_missed_pool: false,
            too_long: None,
            broken_off: None,
            unable: Vec::new(),
        }
    }

    /// Who answered.
    pub(super) fn answered(&self) -> Option<usize> {
        self.answered
    }

    /// What the answer costs.
    pub(super) fn bill(&self, generated: &Generated) -> Bill {
        let usage = Usage::of_request(
            generated.prompt_tokens,
            generated.cached_tokens.unwrap_or(0),
            generated.completion_tokens,
            generated.duration,
        );
        self.hold.bill(&self.machine, &generated.model, usage)
    }

    /// Every attempt made, and the time spent in queues.
    pub(super) fn into_done(self) -> (Vec<Attempt>, Duration) {
        (self.done, self.queued)
    }

    /// Goes through `steps` until a backend answers or a failure is one that others would share.
    pub(super) async fn run(
        &mut self,
        steps: &[RouteStep],
    ) -> Result<(Tier, Generated), InferenceError> {
        let pool = self.pool;
        let tier = |step: &RouteStep| match step {
            RouteStep::Try(index) => pool.backends()[*index].tier,
            RouteStep::Absent(tier) => *tier,
        };
        for group in steps.chunk_by(|a, b| tier(a) == tier(b)) {
            if let Some(answer) = self.run_tier(group).await? {
                return Ok(answer);
            }
        }
        Err(self.exhausted())
    }

    /// The backends of one tier: each once, then again those whose failure may have passed.
    async fn run_tier(
        &mut self,
        group: &[RouteStep],
    ) -> Result<Option<(Tier, Generated)>, InferenceError> {
        self.passing.clear();
        for step in group {
            match step {
                RouteStep::Absent(tier) => self.absent(*tier),
                RouteStep::Try(index) => {
                    let answer = self.attempt(*index).await?;
                    if answer.is_some() {
                        return Ok(answer);
                    }
                }
            }
        }
        for repeats in 0.. {
            let Some((index, pause)) = self.repeat(repeats) else { break };
            if !self.pool.may_repeat(index) {
                break;
            }
            self.pause(pause).await?;
            self.passing.retain(|(known, _)| *known != index);
            let answer = self.attempt(index).await?;
            if answer.is_some() {
                return Ok(answer);
            }
        }
        Ok(None)
    }

    /// Whom to ask again, and after which pause.
    fn repeat(&self, repeats: u32) -> Option<(usize, Duration)> {
        let (rules, remaining) = (self.pool.rules().retry, self.until.remaining());
        let pauses = self.passing.iter().filter_map(|(index, error)| {
            Some((*index, rules.pause(error, repeats, clock::random_fraction(), remaining)?))
        });
        pauses.min_by_key(|(_, pause)| *pause)
    }

    async fn pause(&self, pause: Duration) -> Result<(), InferenceError> {
        tokio::select! {
            () = gone(self.progress.as_ref()) => Err(InferenceError::Cancelled),
            () = tokio::time::sleep(pause) => Ok(()),
        }
    }

    /// Waits for the backend at `index` and asks it.
    async fn attempt(&mut self, index: usize) -> Result<Option<(Tier, Generated)>, InferenceError> {
        if self.until.is_over() {
            return Err(InferenceError::Timeout);
        }
        let began = Instant::now();
        let model = self.request.model.as_deref();
        let (pool, progress) = (self.pool, self.progress.clone());
        let on_wait = |ahead| {
            if let Some(progress) = &progress {
                // To a reader that is slow it is no news.
                let _ = progress.try_send(Progress::Queued(ahead));
            }
        };
        let admitted = tokio::select! {
            biased;
            () = gone(progress.as_ref()) => return Err(InferenceError::Cancelled),
            admitted = pool.admit(index, self.hold, model, self.until, on_wait) => admitted,
        };
        let slot = match admitted {
            Ok(slot) => slot,
            Err(refusal) => {
                self.refused(index, refusal, began.elapsed());
                return Ok(None);
            }
        };
        self.queued += slot.waited();
        let outcome = tokio::select! {
            biased;
            () = gone(progress.as_ref()) => return Err(InferenceError::Cancelled),
            outcome = self.call(index, slot) => outcome,
        };
        match outcome {
            Ok(generated) => {
                self.answered = Some(index);
                Ok(Some((pool.backends()[index].tier, generated)))
            }
            Err(error) => self.failed(index, error).map(|()| None),
        }
    }

    /// Asks a backend and shows its text to the caller as it comes. Without a listener it is asked
    /// again when its actor dies. Dropping the future cancels the work.
    async fn call(&mut self, index: usize, slot: CallPermit) -> Result<Generated, BackendError> {
        let began = Instant::now();
        let (pool, request, until) = (self.pool, self.request, self.until);
        let backend = &pool.backends()[index];
        // While the request waited, the place of a member that left may have gone to another.
        if matches!(&backend.addr, BackendAddr::Peer(place) if place.link().is_some())
            && !backend.addr.may_answer(
                request,
                pool.rules(),
                self.hold.allowed_members().as_deref(),
            )
        {
            return Err(BackendError::Unavailable("the member has left".to_owned()));
        }
        let (sender, mut pieces) = mpsc::channel(PIECES_MAX);
        let sender = self.progress.is_some().then_some(sender);
        // Owns the sender, so that the pieces end with the call.
        let span = trace::attempt(backend.addr.name(), request);
        let answer = backend
            .addr
            .generate(
                self.deadline,
                Box::new(request.clone()),
                sender,
                until,
                pool.rules().member_silence,
            )
            .instrument(span.clone());
        self.machine = backend.addr.machine();
        let (mut model, mut output) = (request.model.clone().unwrap_or_default(), 0);
        let mut input = match Task::of(request) {
            Some(task) => estimate::task_tokens(
                &task,
                self.listing.context_length(index, &model).unwrap_or(usize::MAX),
            ),
            None => estimate::prompt_tokens(request),
        };
        // Or whoever hangs up before the last token would never pay.
        let owe = |model: &str, input, output| {
            self.hold
                .bill(&self.machine, model, Usage::of_request(input, 0, output, began.elapsed()))
                .owe()
        };
        owe(&model, input, output);
        let show = async {
            while let Some(piece) = pieces.recv().await {
                match &piece {
                    AnswerPiece::Begun { model: name, prompt_tokens } => {
                        (model, input) = (name.clone(), *prompt_tokens)
                    }
                    AnswerPiece::Text(text) | AnswerPiece::Thought(text) => {
                        self.has_shown = true;
                        self.hold.sent();
                        output =
                            (output + estimate::answer_tokens(text, 1)).min(request.max_tokens);
                    }
                }
                owe(&model, input, output);
                if let Some(progress) = &self.progress {
                    // That nobody listens any more is noticed by the caller of this.
                    let _ = progress.send(Progress::Piece(piece)).await;
                }
            }
        };
        let (answer, ()) = tokio::join!(answer, show);
        let outcome = answer.unwrap_or_else(|error| Err(unanswered(error)));
        let word = outcome.as_ref().map_or_else(BackendError::word, |_| "ok");
        self.record(index, word, began.elapsed());
        trace::attempted(&span, word, outcome.as_ref().ok());
        let blame = match &outcome {
            Ok(_) => Blame::Works,
            // A member whose proof does not hold is at fault whatever it was asked.
            Err(BackendError::PeerFailed(_)) => Blame::Fails,
            Err(error) if error.blame() == Blame::Fails && slot.would_open() => {
                Box::pin(self.canary(index)).await
            }
            Err(error) => error.blame(),
        };
        slot.end(outcome.as_ref(), blame);
        outcome
    }

    /// The health of a backend, by a request of the node's own. No status tells a broken server from a prompt that
    /// breaks it, and one user's prompts must not open the breaker for everybody.
    async fn canary(&self, index: usize) -> Blame {
        let Ok(request) = InferenceRequest::canary(self.request.model.clone(), self.request.form)
        else {
            return Blame::None;
        };
        // Not the caller's deadline, which the caller could make too short for any answer.
        let (addr, until) = (&self.pool.backends()[index].addr, Deadline::after(CANARY_TIMEOUT));
        let answer = addr
            .generate(until, Box::new(request), None, until, self.pool.rules().member_silence)
            .await;
        match answer.unwrap_or_else(|error| Err(unanswered(error))) {
            Ok(_) => Blame::Works,
            Err(BackendError::Timeout { .. } | BackendError::Unavailable(_)) => Blame::Fails,
            Err(error) => error.blame(),
        }
    }

    /// A tier that was asked for and that nobody serves.
    fn absent(&mut self, tier: Tier) {
        self.has_missed_pool |= tier == Tier::Pool;
        self.said.push((tier, format!("{tier}: no backend of this node serves this tier")));
        let (backend, elapsed) = ("none".to_owned(), Duration::ZERO);
        self.done.push(Attempt { tier, backend, outcome: "unavailable", elapsed });
    }

    /// A backend that was not asked.
    fn refused(&mut self, index: usize, refusal: NotAdmitted, elapsed: Duration) {
        let name = self.pool.name(index);
        let (word, reason) = match refusal {
            NotAdmitted::Open(_) => {
                ("open", "it failed too often, and its circuit breaker is open")
            }
            NotAdmitted::Shed(_) => ("busy", "it has too much to do to answer in time"),
            NotAdmitted::Late => ("timeout", "its turn did not come in time"),
        };
        self.said.push((self.pool.backends()[index].tier, format!("{name}: {reason}")));
        if let NotAdmitted::Shed(wait) = refusal {
            self.is_busy_for(wait.unwrap_or(BUSY_WAIT));
        }
        if let NotAdmitted::Open(wait) = refusal {
            self.open_for = Some(self.open_for.map_or(wait, |known| known.min(wait)));
        }
        if refusal == NotAdmitted::Late {
            self.queued += elapsed;
        }
        self.pool.tried(index, word);
        self.record(index, word, elapsed);
    }

    fn record(&mut self, index: usize, outcome: &'static str, elapsed: Duration) {
        let backend = self.pool.name(index).to_owned();
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        debug!(actor = NAME, backend, outcome, elapsed_ms, "backend tried");
        let tier = self.pool.backends()[index].tier;
        self.done.push(Attempt { tier, backend, outcome, elapsed });
    }

    fn is_busy_for(&mut self, wait: Duration) {
        self.wait = Some(self.wait.map_or(wait, |known| known.min(wait)));
    }

    /// Notes a failure; returns it when the next backend must not be tried.
    fn failed(&mut self, index: usize, error: BackendError) -> Result<(), InferenceError> {
        let said = format!("{}: {error}", self.pool.name(index));
        self.said.push((self.pool.backends()[index].tier, said));
        if self.has_shown {
            return Err(match error {
                BackendError::Cancelled => InferenceError::Cancelled,
                BackendError::Timeout { .. } => InferenceError::Timeout,
                BackendError::PeerFailed(reason) => InferenceError::PeerFailed(reason),
                error => InferenceError::Failed(format!("the answer broke off: {error}")),
            });
        }
        if error.is_passing() {
            self.passing.push((index, error.clone()));
        }
        match error {
            BackendError::Unavailable(_)
            | BackendError::Unreachable(_)
            | BackendError::Timeout { .. } => Ok(()),
            BackendError::Unusable(_) => {
                self.has_unusable = true;
                Ok(())
            }
            BackendError::Unable { field, reason } => {
                self.unable.push((field, reason));
                Ok(())
            }
            BackendError::Busy { .. } => {
                self.is_busy_for(BUSY_WAIT);
                Ok(())
            }
            BackendError::TurnedAway { status, retry_after, .. } => {
                if matches!(status, 429 | 503) {
                    self.is_busy_for(retry_after.unwrap_or(BUSY_WAIT));
                }
                Ok(())
            }
            BackendError::TooLong { tokens, context } => {
                let error = InferenceError::TooLong { tokens, context };
                self.too_long.get_or_insert(error);
                Ok(())
            }
            BackendError::PeerFailed(reason) => {
                self.broken_off.get_or_insert(InferenceError::PeerFailed(reason));
                Ok(())
            }
            BackendError::BrokenOff { .. } => {
                self.broken_off.get_or_insert(InferenceError::Failed(error.to_string()));
                Ok(())
            }
            BackendError::UnknownModel { model, available } => {
                // It was listed and is gone, or its backend would not have been tried.
                Err(InferenceError::UnknownModel { model, tier: self.request.tier, available })
            }
            BackendError::Cancelled => Err(InferenceError::Cancelled),
            // Of the caller's making; 401 or 404 are of the operator's.
            BackendError::Rejected { status: 400 | 413 | 422, reason, .. } => {
                Err(InferenceError::Rejected(reason))
            }
            BackendError::Rejected { .. } | BackendError::Failed { .. } => {
                Err(InferenceError::Failed(error.to_string()))
            }
        }
    }

    /// No backend is left.
    fn exhausted(&self) -> InferenceError {
        if let Some(error) = &self.too_long {
            return error.clone();
        }
        let outcomes = || self.done.iter().map(|attempt| attempt.outcome);
        if self.until.is_over() || outcomes().next_back() == Some("timeout") {
            return InferenceError::Timeout;
        }
        if let Some(error) = &self.broken_off {
            return error.clone();
        }
        if let Some(wait) = self.wait {
            return InferenceError::Busy { wait };
        }
        if let Some(&(field, _)) = self.unable.first() {
            let reasons: Vec<&str> = self.unable.iter().map(|(_, reason)| &**reason).collect();
            return InferenceError::Unable { field, reason: reasons.join("; ") };
        }
        // Whoever asked for a tier is told nothing of those that stood in for it.
        let said =
            self.said.iter().filter(|(tier, _)| self.request.tier.is_none_or(|it| it == *tier));
        let said: Vec<_> = said.map(|(_, said)| said.as_str()).collect();
        if self.has_missed_pool && outcomes().all(|outcome| outcome != "timeout") {
            return InferenceError::PoolUnavailable(said.join("; "));
        }
        if said.is_empty() {
            return InferenceError::Unavailable("this node has no backend".into());
        }
        if self.open_for.is_some() || self.has_unusable {
            return InferenceError::OutOfService {
                reason: said.join("; "),
                retry_after: self.open_for,
            };
        }
        InferenceError::Unavailable(said.join("; "))
    }
}

/// A backend's actor gave no answer: the next attempt may get one.
fn unanswered(error: CallError) -> BackendError {
    match error {
        CallError::Busy { actor, .. } => BackendError::Busy { backend: actor.to_string() },
        CallError::Late { actor } => {
            BackendError::Timeout { backend: actor.to_string(), stage: WaitStage::Total }
        }
        CallError::Down { .. } => BackendError::Unreachable(error.to_string()),
    }
}

/// Resolves when nobody listens to a stream any more; never if there is none.
async fn gone(progress: Option<&mpsc::Sender<Progress>>) {
    match progress {
        Some(progress) => progress.closed().await,
        None => std::future::pending().await,
    }
}
