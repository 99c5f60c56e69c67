"""The opportunity pipeline: enrich, filter, plan, filter again, approve, execute."""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Awaitable, Mapping
from typing import Any, Callable, Union

from core.sovereign.autonomy_matrix import AutonomyLevel
from core.sovereign.filters import (
    ConstitutionalFilter,
    DaughterTestFilter,
    FilterResult,
    IhsanFilter,
    RateLimitFilter,
    SNRFilter,
)
from core.sovereign.opportunity import (
    OpportunityStatus,
    PipelineOpportunity,
    PipelineStage,
)
from core.sovereign.pipeline_machine import QUEUE_MAX, PipelineMachine, about
from core.sovereign.thresholds import IHSAN_THRESHOLD, SNR_THRESHOLD

__all__ = [
    "AutonomyLevel",
    "ConstitutionalFilter",
    "DaughterTestFilter",
    "FilterResult",
    "IhsanFilter",
    "OpportunityPipeline",
    "OpportunityStatus",
    "PipelineOpportunity",
    "PipelineStage",
    "RateLimitFilter",
    "SNRFilter",
    "create_opportunity_pipeline",
]

logger = logging.getLogger(__name__)

Callback = Callable[[PipelineOpportunity], Union[Awaitable[Any], Any]]
_Snapshot = tuple[Any, ...]


class OpportunityPipeline(PipelineMachine):
    """Filters opportunities and executes those that are allowed.

    The filters check an opportunity at the autonomy level it is executed with: again after
    planning, again on human approval, and again if anything changed since. An exception in a filter
    or callback prevents execution. Without an execution callback, opportunities are deferred.

    OBSERVER, SUGGESTER and AUTOHIGH need the approval callback or a human; AUTOLOW and AUTOMEDIUM
    do not; SOVEREIGN does unless Ihsan is 1.

    ``_filters`` is the list of filters, in order; append to it before starting.

    Args:
        event_bus: An object with ``publish(topic, data)``, such as
            :class:`~core.sovereign.event_bus.EventBus`; or ``None``.
        snr_threshold: Minimum signal-to-noise score.
        ihsan_threshold: Minimum Ihsan score above OBSERVER; higher levels require more.
        max_concurrent: Maximum opportunities processed concurrently.
        queue_size: Maximum queued opportunities.
    """

    def __init__(
        self,
        event_bus: Any | None = None,
        snr_threshold: float = SNR_THRESHOLD,
        ihsan_threshold: float = IHSAN_THRESHOLD,
        max_concurrent: int = 10,
        *,
        queue_size: int = QUEUE_MAX,
    ) -> None:
        filters = [
            SNRFilter(snr_threshold),
            IhsanFilter(ihsan_threshold),
            DaughterTestFilter(),
            RateLimitFilter(),
        ]
        super().__init__(event_bus, filters, max_concurrent, queue_size)
        # By id: snapshots of human-approved opportunities that are not executed yet.
        self._approved: dict[str, _Snapshot] = {}
        self._enrich: Callback | None = None
        self._plan: Callback | None = None
        self._execute: Callback | None = None
        self._approve: Callback | None = None

    def set_enrichment_callback(self, callback: Callback | None) -> None:
        """Sets the enrichment callback. A mapping that it returns is merged into ``context``."""
        self._enrich = callback

    def set_planning_callback(self, callback: Callback | None) -> None:
        """Sets the planning callback. Its result becomes ``action_plan``; it may set the level."""
        self._plan = callback

    def set_execution_callback(self, callback: Callback | None) -> None:
        """Sets the execution callback. Its result becomes ``execution_result``."""
        self._execute = callback

    def set_approval_callback(self, callback: Callback | None) -> None:
        """Sets the approval callback, which returns true, false, or ``None`` to ask a human."""
        self._approve = callback

    async def approve(self, opportunity_id: str) -> bool:
        """Records a human approval, reruns the filters, and queues the opportunity at the front.

        Returns False if no such opportunity is pending, or if a filter now rejects it.
        """
        opportunity = self._pending.pop(opportunity_id, None)
        if opportunity is None:
            return False
        self._active[opportunity.id] = opportunity
        passed = False

        async def work() -> None:
            nonlocal passed
            passed = await self._filter(opportunity)
            if passed:
                del self._active[opportunity.id]
                self._approved[opportunity.id] = _snapshot(opportunity)
                self._queue.appendleft(opportunity)
                self._wake_dispatcher()

        await self._guarded(opportunity, work())
        return passed

    async def reject(self, opportunity_id: str, reason: str = "") -> bool:
        """Records a human rejection. Returns False if no such opportunity is pending."""
        opportunity = self._pending.pop(opportunity_id, None)
        if opportunity is None:
            return False
        self._counters.total_rejected += 1
        await self._complete(
            opportunity, OpportunityStatus.REJECTED, reason or "rejected by a person"
        )
        return True

    async def _process(self, opportunity: PipelineOpportunity) -> None:
        opportunity.status = OpportunityStatus.IN_PROGRESS
        approved = self._approved.pop(opportunity.id, None)
        if approved is not None:
            await self._execute_approved(opportunity, approved)
            return
        if self._enrich is not None:
            opportunity.advance_stage(PipelineStage.ENRICHMENT)
            added = await _invoke(self._enrich, opportunity)
            if isinstance(added, Mapping):
                opportunity.context.update(added)
        # Filter before planning, which may be expensive, and again with the plan.
        if not await self._filter(opportunity):
            return
        if self._plan is not None:
            opportunity.advance_stage(PipelineStage.PLANNING)
            plan = await _invoke(self._plan, opportunity)
            if plan is not None and plan is not opportunity:
                opportunity.action_plan = plan
            if not await self._filter(opportunity):
                return
        snapshot = _snapshot(opportunity)
        opportunity.advance_stage(PipelineStage.APPROVAL)
        if await self._request_approval(opportunity):
            await self._execute_approved(opportunity, snapshot)

    async def _filter(self, opportunity: PipelineOpportunity) -> bool:
        """Whether the opportunity passes every filter. If not, it is completed as rejected."""
        opportunity.advance_stage(PipelineStage.FILTERING)
        snapshot = _snapshot(opportunity)
        rejection = None
        for filter_ in list(self._filters):
            try:
                result = await filter_.check(opportunity)
                if result.passed is not True:
                    rejection = f"{filter_.name}: {result.reason}"
            except Exception as error:
                logger.exception("the filter %s failed", filter_.name)
                rejection = f"{filter_.name}: it failed: {error!r}"
            if rejection is not None:
                break
        if rejection is None and _snapshot(opportunity) != snapshot:
            rejection = "the opportunity was modified during filtering"
        if rejection is None:
            return True
        self._counters.total_filtered += 1
        await self._complete(opportunity, OpportunityStatus.REJECTED, rejection)
        return False

    async def _request_approval(self, opportunity: PipelineOpportunity) -> bool:
        """Whether it may be executed now. If not, it awaits human approval or was rejected."""
        if not _needs_approval(opportunity):
            return True
        decision: Any = None
        if self._approve is not None:
            try:
                decision = await _invoke(self._approve, opportunity)
            except Exception:
                logger.exception("the approval callback failed; a person decides")
        if decision is True:
            return True
        if decision is False:
            rejection = "rejected by the approval callback"
        elif len(self._pending) >= QUEUE_MAX:
            rejection = f"too many pending approvals (limit {QUEUE_MAX})"
        else:
            del self._active[opportunity.id]
            opportunity.status = OpportunityStatus.PENDING
            self._pending[opportunity.id] = opportunity
            await self._publish("pipeline.approval.requested", about(opportunity))
            return False
        self._counters.total_rejected += 1
        await self._complete(opportunity, OpportunityStatus.REJECTED, rejection)
        return False

    async def _execute_approved(
        self, opportunity: PipelineOpportunity, snapshot: _Snapshot
    ) -> None:
        # Changes made since filtering have been neither checked nor approved.
        if _snapshot(opportunity) != snapshot:
            if not await self._filter(opportunity) or not await self._request_approval(opportunity):
                return
        self._counters.total_approved += 1
        self._counters.count_level(opportunity.autonomy_level.name)
        opportunity.status = OpportunityStatus.APPROVED
        if self._execute is None:
            self._counters.total_deferred += 1
            text = "no execution callback is set, so the opportunity cannot be executed"
            await self._complete(opportunity, OpportunityStatus.DEFERRED, text)
            return
        opportunity.advance_stage(PipelineStage.EXECUTION)
        opportunity.execution_result = await _invoke(self._execute, opportunity)
        opportunity.executed_at = time.time()
        self._counters.total_executed += 1
        opportunity.advance_stage(PipelineStage.REFLECTION)
        await self._complete(opportunity, OpportunityStatus.EXECUTED, None)


def _needs_approval(opportunity: PipelineOpportunity) -> bool:
    level = opportunity.autonomy_level
    if level is AutonomyLevel.SOVEREIGN:
        return opportunity.ihsan_score < 1.0
    return level not in (AutonomyLevel.AUTOLOW, AutonomyLevel.AUTOMEDIUM)


def _snapshot(opportunity: PipelineOpportunity) -> _Snapshot:
    """Returns a snapshot of the fields that the built-in filters and approvals depend on."""
    return (
        opportunity.id,
        opportunity.domain,
        opportunity.description,
        opportunity.autonomy_level,
        opportunity.snr_score,
        opportunity.ihsan_score,
        repr(opportunity.action_plan),
    )


async def _invoke(callback: Callback, opportunity: PipelineOpportunity) -> Any:
    result = callback(opportunity)
    return await result if inspect.isawaitable(result) else result


async def create_opportunity_pipeline(
    event_bus: Any | None = None,
    snr_threshold: float = SNR_THRESHOLD,
    ihsan_threshold: float = IHSAN_THRESHOLD,
    auto_start: bool = True,
) -> OpportunityPipeline:
    """Creates a pipeline and starts it unless ``auto_start`` is false."""
    pipeline = OpportunityPipeline(event_bus, snr_threshold, ihsan_threshold)
    if auto_start:
        await pipeline.start()
    return pipeline
