"""The entity: observe, decide, submit."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from support import until

from core.sovereign import (
    AutonomyLevel,
    EntityConfig,
    EntityMode,
    PipelineOpportunity,
    ProactiveSovereignEntity,
    create_proactive_entity,
)


def opportunity(**values: Any) -> PipelineOpportunity:
    fields = {
        "domain": "research",
        "description": "read a paper",
        "snr_score": 0.95,
        "ihsan_score": 0.99,
        **values,
    }
    return PipelineOpportunity(**fields)


@pytest.mark.parametrize(
    ("mode", "requested", "expected"),
    [
        (EntityMode.PROACTIVE_SUGGEST, AutonomyLevel.OBSERVER, AutonomyLevel.SUGGESTER),
        (EntityMode.PROACTIVE_SUGGEST, AutonomyLevel.SOVEREIGN, AutonomyLevel.SUGGESTER),
        (EntityMode.PROACTIVE_AUTO, AutonomyLevel.SOVEREIGN, AutonomyLevel.AUTOMEDIUM),
        (EntityMode.PROACTIVE_PARTNER, AutonomyLevel.AUTOLOW, AutonomyLevel.AUTOLOW),
        (EntityMode.PROACTIVE_PARTNER, AutonomyLevel.SOVEREIGN, AutonomyLevel.AUTOHIGH),
    ],
)
async def test_level_is_capped_by_mode_and_default(
    mode: EntityMode, requested: AutonomyLevel, expected: AutonomyLevel
) -> None:
    entity = create_proactive_entity(mode, autonomy_level=AutonomyLevel.AUTOHIGH)
    item = opportunity(autonomy_level=requested)
    entity.add_observer("one", lambda: [item])
    result = await entity.run_cycle()
    assert result.submitted == [item.id]
    assert item.autonomy_level is expected


async def test_a_reactive_entity_submits_nothing() -> None:
    entity = create_proactive_entity(EntityMode.REACTIVE)
    entity.add_observer("one", lambda: [opportunity()])
    result = await entity.run_cycle()
    assert (result.observed, result.decided, result.submitted) == (1, 0, [])
    assert entity.pipeline.stats()["total_received"] == 0


async def test_most_urgent_are_submitted_up_to_the_limit() -> None:
    entity = ProactiveSovereignEntity(EntityConfig(max_concurrent_goals=2))
    observed = [opportunity(urgency=number / 10) for number in range(5)]

    async def observe() -> list[PipelineOpportunity]:
        await asyncio.sleep(0)
        return observed

    entity.add_observer("all", observe)
    result = await entity.run_cycle()
    assert result.submitted == [observed[4].id, observed[3].id]
    assert "2 goals are under way" in result.skipped[observed[0].id]
    # The next cycle observes the same opportunities while the first two are still queued.
    result = await entity.run_cycle()
    assert (result.cycle, result.submitted) == (2, [])


async def test_opportunity_below_threshold_is_skipped() -> None:
    entity = create_proactive_entity(ihsan_threshold=0.98)
    low, unscored = opportunity(ihsan_score=0.97), opportunity(ihsan_score=0.0)
    entity.add_observer("both", lambda: [low, unscored])
    result = await entity.run_cycle()
    assert "Ihsan 0.97 < 0.98" in result.skipped[low.id]
    # Without a score, it is submitted at OBSERVER, which needs approval.
    assert result.submitted == [unscored.id]
    assert unscored.autonomy_level is AutonomyLevel.OBSERVER


async def test_failing_observer_does_not_affect_others() -> None:
    entity = ProactiveSovereignEntity()
    entity.add_observer("broken", lambda: 1 / 0)  # type: ignore[arg-type, return-value]
    entity.add_observer("strange", lambda: ["text"])  # type: ignore[list-item]
    entity.add_observer("good", lambda: [opportunity()])
    result = await entity.run_cycle()
    assert len(result.submitted) == 1
    assert [error.split(":")[0] for error in result.errors] == ["broken", "strange"]
    assert entity.stats()["total_errors"] == 2


async def test_entity_runs_until_stopped_and_restores_checkpoint(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    config = EntityConfig(cycle_interval=0.01, checkpoint_interval=0.01, checkpoint_path=path)
    entity = ProactiveSovereignEntity(config)
    assert await entity.restore() is False
    item = opportunity(autonomy_level=AutonomyLevel.SUGGESTER)
    entity.add_observer("one", lambda: [item])
    running = asyncio.ensure_future(entity.start())
    await until(lambda: entity.pipeline.get_pending_approvals() and path.exists())
    await until(lambda: entity.stats()["cycles"] >= 3)
    assert entity.stats()["running"]
    await entity.stop()
    await running
    stats = entity.stats()
    assert (stats["running"], stats["total_submitted"]) == (False, 1)

    restored = ProactiveSovereignEntity(config)
    assert await restored.restore()
    assert [it.id for it in restored.pipeline.get_pending_approvals()] == [item.id]


async def test_cancelling_the_entity_stops_its_pipeline() -> None:
    entity = ProactiveSovereignEntity()
    running = asyncio.ensure_future(entity.start())
    await until(lambda: entity.stats()["cycles"])
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert not entity.pipeline.stats()["running"]


def test_invalid_config_is_rejected() -> None:
    for values in (
        {"ihsan_threshold": 2.0},
        {"cycle_interval": 0},
        {"checkpoint_interval": -1},
        {"max_concurrent_goals": 0},
    ):
        with pytest.raises(ValueError, match=r"must be a number|must be positive"):
            EntityConfig(**values)
