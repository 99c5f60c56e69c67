"""Proactive entity: a loop that observes, decides, and submits opportunities to a pipeline."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Callable, Union

from core.sovereign.autonomy_matrix import AutonomyLevel
from core.sovereign.data_dir import PathLike
from core.sovereign.opportunity import PipelineOpportunity
from core.sovereign.opportunity_pipeline import OpportunityPipeline
from core.sovereign.pipeline_state import write_state
from core.sovereign.thresholds import IHSAN_THRESHOLD, is_score

__all__ = [
    "EntityConfig",
    "EntityCycleResult",
    "EntityMode",
    "ProactiveSovereignEntity",
    "create_proactive_entity",
]

logger = logging.getLogger(__name__)

Observed = Iterable[PipelineOpportunity]
Observer = Callable[[], Union[Awaitable[Observed], Observed]]

#: Maximum observers per entity, and maximum opportunities per observer and cycle.
_OBSERVERS_MAX = 64
_OBSERVED_MAX = 1000


class EntityMode(Enum):
    """Limit on how autonomously the entity acts on its observations."""

    #: Observes and submits nothing.
    REACTIVE = "reactive"
    #: Submits suggestions; a human decides on each.
    PROACTIVE_SUGGEST = "proactive_suggest"
    #: Submits at levels up to AUTOMEDIUM.
    PROACTIVE_AUTO = "proactive_auto"
    #: Submits at levels up to the configured default.
    PROACTIVE_PARTNER = "proactive_partner"


@dataclass
class EntityConfig:
    """Configuration of an entity."""

    mode: EntityMode = EntityMode.PROACTIVE_PARTNER
    #: Minimum Ihsan score for submitting an opportunity that has one.
    ihsan_threshold: float = IHSAN_THRESHOLD
    #: Autonomy level of submitted opportunities, if the mode allows it.
    default_autonomy: AutonomyLevel = AutonomyLevel.AUTOLOW
    #: Seconds from one cycle to the next.
    cycle_interval: float = 5.0
    #: Seconds between checkpoints, if ``checkpoint_path`` is set.
    checkpoint_interval: float = 300.0
    #: File for the pipeline's state; ``None`` disables checkpoints.
    checkpoint_path: PathLike | None = None
    #: Maximum opportunities of this entity in the pipeline at once.
    max_concurrent_goals: int = 5

    def __post_init__(self) -> None:
        if not is_score(self.ihsan_threshold):
            raise ValueError("ihsan_threshold must be a number in [0, 1]")
        if not (self.cycle_interval > 0 and self.checkpoint_interval > 0):
            raise ValueError("intervals must be positive numbers of seconds")
        if self.max_concurrent_goals < 1:
            raise ValueError("max_concurrent_goals must be positive")


@dataclass
class EntityCycleResult:
    """Result of one cycle."""

    cycle: int
    #: Number of observed opportunities.
    observed: int = 0
    #: Number of those that were selected for submission.
    decided: int = 0
    #: Ids of the submitted opportunities.
    submitted: list[str] = field(default_factory=list)
    #: Reason for each skipped opportunity, by id.
    skipped: dict[str, str] = field(default_factory=dict)
    #: Observer and checkpoint errors.
    errors: list[str] = field(default_factory=list)
    #: Whether a checkpoint was written in this cycle.
    checkpointed: bool = False
    duration_ms: float = 0.0
    timestamp: float = field(default_factory=time.time)


class ProactiveSovereignEntity:
    """Polls its observers, selects opportunities, and submits them to its pipeline.

    The submitted autonomy level is the lowest of the requested level (OBSERVER means no request),
    the default, and the mode's limit; without an Ihsan score it is OBSERVER. The pipeline's filters
    decide the rest.
    """

    def __init__(
        self, config: EntityConfig | None = None, *, pipeline: OpportunityPipeline | None = None
    ) -> None:
        self.config = config or EntityConfig()
        self.pipeline = pipeline or OpportunityPipeline(ihsan_threshold=self.config.ihsan_threshold)
        self._observers: list[tuple[str, Observer]] = []
        self._submitted_ids: set[str] = set()
        self._cycles = 0
        self._totals = {"observed": 0, "decided": 0, "submitted": 0, "errors": 0}
        self._last_cycle: EntityCycleResult | None = None
        self._checkpoint_due = time.monotonic() + self.config.checkpoint_interval
        self._stopping: asyncio.Event | None = None
        self._running = False

    def add_observer(self, name: str, observer: Observer) -> None:
        """Registers ``observer``, which is called in every cycle and returns opportunities.

        Raises:
            ValueError: The limit of observers is reached.
        """
        if len(self._observers) >= _OBSERVERS_MAX:
            raise ValueError(f"too many observers (limit {_OBSERVERS_MAX})")
        self._observers.append((name, observer))

    async def start(self) -> None:
        """Starts the pipeline and runs cycles until :meth:`stop`. Does nothing if running."""
        if self._running:
            return
        self._running = True
        self._stopping = asyncio.Event()
        try:
            await self.pipeline.start()
            while not self._stopping.is_set():
                started = time.monotonic()
                await self.run_cycle()
                delay = max(0.0, self.config.cycle_interval - (time.monotonic() - started))
                try:
                    await asyncio.wait_for(self._stopping.wait(), delay)
                except asyncio.TimeoutError:
                    continue
        finally:
            self._running = False
            await self.pipeline.stop()
            if self.config.checkpoint_path is not None:
                await self._checkpoint()

    async def stop(self) -> None:
        """Makes :meth:`start` return after the current cycle."""
        if self._stopping is not None:
            self._stopping.set()

    async def run_cycle(self) -> EntityCycleResult:
        """Runs one cycle: observe, decide, submit."""
        started = time.monotonic()
        self._cycles += 1
        result = EntityCycleResult(self._cycles)
        for opportunity in await self._observe(result):
            reason = self._skip_reason(opportunity)
            if reason is not None:
                result.skipped[opportunity.id] = reason
                continue
            result.decided += 1
            opportunity.autonomy_level = self._level(opportunity)
            try:
                await self.pipeline.submit(opportunity)
            except (asyncio.QueueFull, ValueError) as error:
                result.skipped[opportunity.id] = str(error)
                continue
            self._submitted_ids.add(opportunity.id)
            result.submitted.append(opportunity.id)
        await self._checkpoint_if_due(result)
        result.duration_ms = (time.monotonic() - started) * 1000
        for name, count in (
            ("observed", result.observed),
            ("decided", result.decided),
            ("submitted", len(result.submitted)),
            ("errors", len(result.errors)),
        ):
            self._totals[name] += count
        self._last_cycle = result
        return result

    async def restore(self, path: PathLike | None = None) -> bool:
        """Restores the pipeline from a checkpoint, before starting. Returns False if there is none.

        Raises:
            PipelineStateError: The file is invalid, or the pipeline is not empty.
        """
        checkpoint_path = path if path is not None else self.config.checkpoint_path
        if checkpoint_path is None:
            return False
        try:
            self.pipeline.load_state(checkpoint_path)
        except FileNotFoundError:
            return False
        return True

    def stats(self) -> dict[str, Any]:
        """Returns the statistics of the entity and its pipeline."""
        return {
            "running": self._running,
            "mode": self.config.mode.value,
            "cycles": self._cycles,
            **{f"total_{name}": count for name, count in self._totals.items()},
            "observers": [name for name, _ in self._observers],
            "last_cycle_ms": None if self._last_cycle is None else self._last_cycle.duration_ms,
            "pipeline": self.pipeline.stats(),
        }

    async def _observe(self, result: EntityCycleResult) -> list[PipelineOpportunity]:
        observed: list[PipelineOpportunity] = []
        for name, observer in self._observers:
            try:
                returned = observer()
                batch = list(await returned if inspect.isawaitable(returned) else returned)
                for item in batch:
                    if not isinstance(item, PipelineOpportunity):
                        raise TypeError(f"an observer must return opportunities, not {item!r}")
            except Exception as error:
                logger.exception("the observer %s failed", name)
                result.errors.append(f"{name}: {error!r}")
                continue
            if len(batch) > _OBSERVED_MAX:
                result.errors.append(f"{name}: only {_OBSERVED_MAX} of {len(batch)} were accepted")
            observed.extend(batch[:_OBSERVED_MAX])
        # The most urgent first, since there may not be room for all.
        observed.sort(key=lambda it: -it.urgency)
        result.observed = len(observed)
        return observed

    def _skip_reason(self, opportunity: PipelineOpportunity) -> str | None:
        """Returns the reason to skip the opportunity, or ``None`` to submit it."""
        if self.config.mode is EntityMode.REACTIVE:
            return "a reactive entity submits nothing"
        self._submitted_ids = {name for name in self._submitted_ids if self.pipeline.holds(name)}
        if len(self._submitted_ids) >= self.config.max_concurrent_goals:
            return f"{len(self._submitted_ids)} goals are under way, which is the limit"
        if self.pipeline.holds(opportunity.id):
            return "it is in the pipeline already"
        if 0 < opportunity.ihsan_score < self.config.ihsan_threshold:
            return f"Ihsan {opportunity.ihsan_score} < {self.config.ihsan_threshold}"
        return None

    def _level(self, opportunity: PipelineOpportunity) -> AutonomyLevel:
        if opportunity.ihsan_score == 0:
            # Without an Ihsan score, the opportunity needs approval.
            return AutonomyLevel.OBSERVER
        requested, level = opportunity.autonomy_level, self.config.default_autonomy
        if requested is not AutonomyLevel.OBSERVER:
            level = min(level, requested)
        if self.config.mode is EntityMode.PROACTIVE_SUGGEST:
            return min(level, AutonomyLevel.SUGGESTER)
        if self.config.mode is EntityMode.PROACTIVE_AUTO:
            return min(level, AutonomyLevel.AUTOMEDIUM)
        return level

    async def _checkpoint_if_due(self, result: EntityCycleResult) -> None:
        if self.config.checkpoint_path is None or time.monotonic() < self._checkpoint_due:
            return
        self._checkpoint_due = time.monotonic() + self.config.checkpoint_interval
        problem = await self._checkpoint()
        if problem is None:
            result.checkpointed = True
        else:
            result.errors.append(f"checkpoint: {problem}")

    async def _checkpoint(self) -> str | None:
        """Saves the pipeline state. Returns an error message, or ``None`` on success."""
        path = self.config.checkpoint_path
        if path is None:
            return "no checkpoint path is set"
        try:
            state = self.pipeline.get_persistable_state()
            await asyncio.to_thread(write_state, path, state)
        except (OSError, RuntimeError) as error:
            logger.exception("failed to save the pipeline state")
            return str(error)
        return None


def create_proactive_entity(
    mode: EntityMode = EntityMode.PROACTIVE_PARTNER,
    ihsan_threshold: float = IHSAN_THRESHOLD,
    autonomy_level: AutonomyLevel = AutonomyLevel.AUTOLOW,
) -> ProactiveSovereignEntity:
    """Creates an entity with its own pipeline."""
    return ProactiveSovereignEntity(
        EntityConfig(mode=mode, ihsan_threshold=ihsan_threshold, default_autonomy=autonomy_level)
    )
