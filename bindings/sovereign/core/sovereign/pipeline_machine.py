"""Pipeline scheduler: queue, tasks, counters and state. Subclasses implement the processing."""

from __future__ import annotations

import asyncio
import inspect
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Mapping
from typing import Any

from core.sovereign.data_dir import PathLike
from core.sovereign.errors import PipelineStateError
from core.sovereign.filters import ConstitutionalFilter, RateLimitFilter
from core.sovereign.opportunity import (
    OpportunityStatus,
    PipelineOpportunity,
    PipelineStage,
)
from core.sovereign.pipeline_state import (
    Counters,
    PipelineState,
    interrupted,
    read_state,
    unique,
    write_state,
)

__all__ = ["COMPLETED_MAX", "QUEUE_MAX", "PipelineMachine", "about"]

logger = logging.getLogger(__name__)

#: Default queue size, and the maximum number of pending approvals.
QUEUE_MAX = 1000
#: Maximum completed opportunities that are retained.
COMPLETED_MAX = 1000
#: Grace period in seconds for a cancelled callback to exit.
_CANCEL_WAIT = 1.0


class PipelineMachine(ABC):
    """Processes queued opportunities with bounded concurrency, without losing any."""

    def __init__(
        self,
        event_bus: Any | None,
        filters: list[ConstitutionalFilter],
        max_concurrent: int,
        queue_size: int,
    ) -> None:
        if max_concurrent < 1 or queue_size < 1:
            raise ValueError("max_concurrent and queue_size must be positive")
        self.event_bus = event_bus
        self.max_concurrent = max_concurrent
        self._filters = filters
        self._queue_size = queue_size
        self._queue: deque[PipelineOpportunity] = deque()
        self._active: dict[str, PipelineOpportunity] = {}
        self._pending: dict[str, PipelineOpportunity] = {}
        self._completed: deque[PipelineOpportunity] = deque(maxlen=COMPLETED_MAX)
        self._counters = Counters()
        self._running = False
        self._dispatcher: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        # Created in start(), because they are bound to its event loop.
        self._wakeup: asyncio.Event | None = None
        self._idle: asyncio.Event | None = None

    @abstractmethod
    async def _process(self, opportunity: PipelineOpportunity) -> None:
        """Processes one opportunity until it is completed or awaits human approval."""

    async def start(self) -> None:
        """Starts processing the queue. Does nothing if already running."""
        if self._running:
            return
        self._running = True
        self._wakeup, self._idle = asyncio.Event(), asyncio.Event()
        self._dispatcher = asyncio.ensure_future(self._dispatch(self._wakeup))
        await self._publish("pipeline.started", {})

    async def stop(self, timeout: float = 5.0) -> None:
        """Stops dispatching and gives in-flight opportunities ``timeout`` seconds to finish.

        After that, those not yet executing return to the queue, for the next start or the saved
        state; those that are executing fail. Pending approvals are retained.
        """
        if not self._running:
            return
        self._running = False
        dispatcher, self._dispatcher = self._dispatcher, None
        if dispatcher is not None:
            dispatcher.cancel()
            await asyncio.wait([dispatcher])
        if self._tasks:
            _, unfinished = await asyncio.wait(self._tasks, timeout=timeout)
            for task in unfinished:
                task.cancel()
            if unfinished:
                _, still_running = await asyncio.wait(unfinished, timeout=_CANCEL_WAIT)
                for task in still_running:
                    logger.error("a callback did not exit after cancellation: %r", task)
        if self._idle is not None:
            self._idle.set()
        await self._publish("pipeline.stopped", {"queue_size": len(self._queue)})

    async def join(self) -> None:
        """Waits until nothing is queued or in flight, or until the pipeline is stopped.

        Does not wait for pending approvals.
        """
        while self._running and self._idle is not None and (self._queue or self._tasks):
            self._idle.clear()
            await self._idle.wait()

    async def submit(self, opportunity: PipelineOpportunity) -> str:
        """Queues an opportunity and returns its id.

        Raises:
            asyncio.QueueFull: The queue is full; ``dropped_opportunities`` counts it.
            ValueError: One with this id is in the pipeline already.
            TypeError: The argument is not a PipelineOpportunity.
        """
        if not isinstance(opportunity, PipelineOpportunity):
            raise TypeError("a PipelineOpportunity is required")
        if self.holds(opportunity.id):
            raise ValueError(f"{opportunity.id} is in the pipeline already")
        if len(self._queue) >= self._queue_size:
            self._counters.dropped_opportunities += 1
            raise asyncio.QueueFull(f"the queue is full (limit {self._queue_size})")
        # Reset the stage and status, whatever the caller set.
        opportunity.stage = PipelineStage.DETECTION
        opportunity.status = OpportunityStatus.PENDING
        self._counters.total_received += 1
        self._counters.count_domain(opportunity.domain)
        self._queue.append(opportunity)
        self._wake_dispatcher()
        await self._publish("pipeline.opportunity.received", about(opportunity))
        return opportunity.id

    async def submit_from_muraqabah(
        self,
        domain: str,
        description: str,
        source: str,
        snr_score: float,
        urgency: float = 0.5,
        estimated_value: float = 0.0,
        context: Mapping[str, Any] | None = None,
    ) -> str:
        """Submits an observation from a monitor, at level OBSERVER and without an Ihsan score."""
        return await self.submit(
            PipelineOpportunity(
                domain=domain,
                description=description,
                source=source,
                snr_score=snr_score,
                urgency=urgency,
                estimated_value=estimated_value,
                context=dict(context or {}),
            )
        )

    def holds(self, opportunity_id: str) -> bool:
        """Whether the opportunity is queued, in flight, or awaiting approval."""
        if opportunity_id in self._active or opportunity_id in self._pending:
            return True
        return any(it.id == opportunity_id for it in self._queue)

    def get_pending_approvals(self) -> list[PipelineOpportunity]:
        """Returns the opportunities that await human approval, oldest first."""
        return list(self._pending.values())

    def get_active_opportunities(self) -> list[PipelineOpportunity]:
        """Returns the opportunities in flight."""
        return list(self._active.values())

    def get_completed(self, limit: int = 50) -> list[PipelineOpportunity]:
        """Returns the last ``limit`` completed opportunities, oldest first."""
        return list(self._completed)[-limit:] if limit > 0 else []

    def stats(self) -> dict[str, Any]:
        """Returns the counters and the current queue sizes."""
        return {
            **self._counters.to_dict(),
            "queue_size": len(self._queue),
            "queue_maxsize": self._queue_size,
            "queue_utilization": len(self._queue) / self._queue_size,
            "active_count": len(self._active),
            "pending_approval": len(self._pending),
            "completed_count": len(self._completed),
            "running": self._running,
        }

    def get_persistable_state(self) -> dict[str, Any]:
        """Returns the state to persist across restarts, as JSON-compatible values.

        In-flight opportunities are saved as queued. Those that are executing are saved as failed,
        because their progress is unknown.

        Raises:
            PipelineStateError: An opportunity has a value that is not JSON-serializable.
        """
        in_flight = list(self._active.values())
        executing = [it for it in in_flight if it.stage is PipelineStage.EXECUTION]
        requeued = [it for it in in_flight if it.stage is not PipelineStage.EXECUTION]
        return PipelineState(
            counters=self._counters,
            queue=[*requeued, *self._queue],
            pending=list(self._pending.values()),
            completed=[*self._completed, *map(interrupted, executing)],
            rate_limits=[it.to_dict() for it in self._filters if isinstance(it, RateLimitFilter)],
        ).to_dict()

    def restore_persistable_state(self, state: Mapping[str, Any]) -> None:
        """Restores the output of :meth:`get_persistable_state` atomically.

        Raises:
            PipelineStateError: The state is invalid, or this pipeline is running or not empty.
        """
        if self._running or self._queue or self._active or self._pending:
            raise PipelineStateError("restore state before the start, into an empty pipeline")
        saved = PipelineState.from_dict(state)
        limits = [it for it in self._filters if isinstance(it, RateLimitFilter)]
        if len(limits) != len(saved.rate_limits):
            raise PipelineStateError(
                f"the state has {len(saved.rate_limits)} rate limits, this pipeline {len(limits)}"
            )
        if not unique([*saved.queue, *saved.pending]):
            raise PipelineStateError("two opportunities of the state have the same id")
        backup = [it.to_dict() for it in limits]
        try:
            for limit, value in zip(limits, saved.rate_limits):
                limit.restore(value)
        except PipelineStateError:
            for limit, value in zip(limits, backup):
                limit.restore(value)
            raise
        self._counters = saved.counters
        self._queue.extend(saved.queue)
        self._pending.update((it.id, it) for it in saved.pending)
        self._completed.extend(saved.completed)

    def save_state(self, path: PathLike) -> None:
        """Writes the state to a file atomically."""
        write_state(path, self.get_persistable_state())

    def load_state(self, path: PathLike) -> None:
        """Restores what :meth:`save_state` wrote."""
        self.restore_persistable_state(read_state(path))

    def _wake_dispatcher(self) -> None:
        if self._wakeup is not None:
            self._wakeup.set()

    async def _dispatch(self, wakeup: asyncio.Event) -> None:
        """Starts queued opportunities, up to the concurrency limit."""
        while True:
            while self._queue and len(self._tasks) < self.max_concurrent:
                opportunity = self._queue.popleft()
                self._active[opportunity.id] = opportunity
                work = self._guarded(opportunity, self._process(opportunity))
                task = asyncio.ensure_future(work)
                self._tasks.add(task)
                task.add_done_callback(self._on_task_done)
            wakeup.clear()
            await wakeup.wait()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._wake_dispatcher()
        if self._idle is not None:
            self._idle.set()

    async def _guarded(self, opportunity: PipelineOpportunity, work: Awaitable[None]) -> None:
        """Awaits ``work``. On failure or cancellation, completes or requeues the opportunity."""
        try:
            await work
        except asyncio.CancelledError:
            if self._active.pop(opportunity.id, None) is None:
                raise  # It is no longer in flight.
            if opportunity.stage is PipelineStage.EXECUTION:
                self._counters.total_failed += 1
                self._record_outcome(
                    opportunity, OpportunityStatus.FAILED, "stopped during execution"
                )
            else:
                self._counters.total_deferred += 1
                opportunity.status = OpportunityStatus.DEFERRED
                self._queue.appendleft(opportunity)
            raise
        except Exception as error:
            logger.exception("%s failed at %s", opportunity.id, opportunity.stage.name)
            self._counters.total_failed += 1
            await self._complete(opportunity, OpportunityStatus.FAILED, f"{error!r}")

    async def _complete(
        self, opportunity: PipelineOpportunity, status: OpportunityStatus, reason: str | None
    ) -> None:
        self._record_outcome(opportunity, status, reason)
        await self._publish("pipeline.opportunity.completed", about(opportunity))

    def _record_outcome(
        self, opportunity: PipelineOpportunity, status: OpportunityStatus, reason: str | None
    ) -> None:
        self._active.pop(opportunity.id, None)
        opportunity.status = status
        opportunity.rejection_reason = reason
        self._completed.append(opportunity)
        if opportunity.stage not in (PipelineStage.EXECUTION, PipelineStage.REFLECTION):
            # Nothing was executed, so release any reservations.
            for filter_ in self._filters:
                try:
                    filter_.release(opportunity)
                except Exception:
                    logger.exception("the filter %s failed to release a reservation", filter_.name)

    async def _publish(self, topic: str, data: Mapping[str, Any]) -> None:
        if self.event_bus is None:
            return
        try:
            result = self.event_bus.publish(topic, data)
            if inspect.isawaitable(result):
                await result
        except Exception:
            logger.exception("failed to publish event %s", topic)


def about(opportunity: PipelineOpportunity) -> dict[str, Any]:
    """Returns the event payload for an opportunity."""
    return {
        "opportunity_id": opportunity.id,
        "domain": opportunity.domain,
        "status": opportunity.status.value,
        "autonomy_level": opportunity.autonomy_level.name,
        "reason": opportunity.rejection_reason,
    }
