"""OpportunityPipeline: filtering, approval, at-most-once execution and persistence."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from support import until

from core.sovereign import (
    AutonomyLevel,
    ConstitutionalFilter,
    EventBus,
    FilterResult,
    OpportunityPipeline,
    OpportunityStatus,
    PipelineOpportunity,
    PipelineStage,
    PipelineStateError,
    create_opportunity_pipeline,
)


def opportunity(level: AutonomyLevel = AutonomyLevel.AUTOLOW, **values: Any) -> PipelineOpportunity:
    fields = {
        "domain": "research",
        "description": "read a paper",
        "snr_score": 0.95,
        "ihsan_score": 0.99,
        **values,
    }
    return PipelineOpportunity(autonomy_level=level, **fields)


@pytest.fixture
async def pipeline() -> AsyncIterator[OpportunityPipeline]:
    """A running pipeline that records its executions in ``executed``."""
    instance = OpportunityPipeline()
    executed: list[tuple[str, AutonomyLevel]] = []
    instance.set_execution_callback(lambda it: executed.append((it.id, it.autonomy_level)))
    instance.executed = executed  # type: ignore[attr-defined]
    await instance.start()
    yield instance
    await instance.stop()


async def outcome(
    pipeline: OpportunityPipeline, item: PipelineOpportunity
) -> tuple[OpportunityStatus, str | None]:
    await pipeline.submit(item)
    await pipeline.join()
    return item.status, item.rejection_reason


@pytest.mark.parametrize("level", [AutonomyLevel.AUTOLOW, AutonomyLevel.AUTOMEDIUM])
async def test_passing_opportunity_is_executed(
    level: AutonomyLevel, pipeline: OpportunityPipeline
) -> None:
    item = opportunity(level)
    assert await outcome(pipeline, item) == (OpportunityStatus.EXECUTED, None)
    assert item.executed_at is not None
    assert [step["to"] for step in item.stage_history] == [
        *("FILTERING", "APPROVAL", "EXECUTION", "REFLECTION")
    ]
    assert pipeline.get_completed() == [item]
    stats = pipeline.stats()
    counts = ("total_received", "total_approved", "total_executed", "completed_count")
    assert [stats[name] for name in counts] == [1, 1, 1, 1]
    assert stats["by_domain"] == {"research": 1}
    assert stats["by_autonomy"] == {level.name: 1}


async def test_planning_cannot_raise_the_level_past_the_filters(
    pipeline: OpportunityPipeline,
) -> None:
    def plan(item: PipelineOpportunity) -> str:
        item.autonomy_level = AutonomyLevel.AUTOHIGH
        return "a plan"

    pipeline.set_planning_callback(plan)
    pipeline.set_approval_callback(lambda item: True)
    # The score suffices for the submitted level, but not for the level that planning sets.
    item = opportunity(
        AutonomyLevel.SUGGESTER,
        domain="financial",
        description="delete what is irreversible",
        ihsan_score=0.96,
    )
    status, reason = await outcome(pipeline, item)
    assert status is OpportunityStatus.REJECTED
    assert reason is not None
    assert "Ihsan 0.96 < 0.99 for AUTOHIGH" in reason
    assert pipeline.executed == []  # type: ignore[attr-defined]
    # Even with a perfect Ihsan score, DaughterTestFilter rejects it at the final level.
    item = opportunity(AutonomyLevel.SUGGESTER, domain="financial", ihsan_score=1.0)
    status, reason = await outcome(pipeline, item)
    assert "Daughter Test" in (reason or "")
    assert pipeline.stats()["total_filtered"] == 2


async def test_filters_check_the_plan(pipeline: OpportunityPipeline) -> None:
    pipeline.set_planning_callback(lambda item: {"step": "delete everything"})
    status, reason = await outcome(pipeline, opportunity(AutonomyLevel.AUTOMEDIUM))
    assert status is OpportunityStatus.REJECTED
    assert "'delete'" in (reason or "")


async def test_modified_opportunity_is_filtered_again(
    pipeline: OpportunityPipeline,
) -> None:
    def approve(item: PipelineOpportunity) -> bool:
        item.description = "terminate it"
        return True

    pipeline.set_approval_callback(approve)
    status, reason = await outcome(pipeline, opportunity(AutonomyLevel.AUTOHIGH))
    assert status is OpportunityStatus.REJECTED
    assert "'terminate'" in (reason or "")

    class MutatingFilter(ConstitutionalFilter):
        async def check(self, item: PipelineOpportunity) -> FilterResult:
            item.autonomy_level = AutonomyLevel.SOVEREIGN
            return FilterResult(True)

    pipeline._filters.append(MutatingFilter("meddler"))
    _, reason = await outcome(pipeline, opportunity())
    assert reason == "the opportunity was modified during filtering"


async def test_missing_ihsan_score_is_rejected(pipeline: OpportunityPipeline) -> None:
    status, reason = await outcome(pipeline, opportunity(ihsan_score=0.0))
    assert status is OpportunityStatus.REJECTED
    assert "Ihsan" in (reason or "")


async def test_rate_limit_caps_executions(
    pipeline: OpportunityPipeline,
) -> None:
    async def slow_enrich(item: PipelineOpportunity) -> None:
        await asyncio.sleep(0.001)

    pipeline.set_enrichment_callback(slow_enrich)
    for _ in range(40):
        await pipeline.submit(opportunity())
    await pipeline.join()
    assert pipeline.stats()["total_executed"] == 10
    assert pipeline.stats()["total_filtered"] == 30


async def test_rejection_releases_the_rate_limit_slot(pipeline: OpportunityPipeline) -> None:
    class RejectingFilter(ConstitutionalFilter):
        async def check(self, item: PipelineOpportunity) -> FilterResult:
            return FilterResult(not item.context.get("no"), "no")

    pipeline._filters.append(RejectingFilter("last"))
    for _ in range(15):
        await outcome(pipeline, opportunity(context={"no": True}))
    assert (await outcome(pipeline, opportunity()))[0] is OpportunityStatus.EXECUTED
    # A failed execution keeps its slot, because it may have had side effects.
    pipeline.set_execution_callback(lambda item: 1 / 0)
    for _ in range(9):
        assert (await outcome(pipeline, opportunity()))[0] is OpportunityStatus.FAILED
    assert "Rate Limit" in ((await outcome(pipeline, opportunity()))[1] or "")


@pytest.mark.parametrize(
    ("level", "ihsan", "needs_approval"),
    [
        (AutonomyLevel.OBSERVER, 0.0, True),
        (AutonomyLevel.SUGGESTER, 0.99, True),
        (AutonomyLevel.AUTOLOW, 0.99, False),
        (AutonomyLevel.AUTOMEDIUM, 0.99, False),
        (AutonomyLevel.AUTOHIGH, 1.0, True),
        (AutonomyLevel.SOVEREIGN, 1.0, False),
    ],
)
async def test_autonomy_level_determines_need_for_approval(
    level: AutonomyLevel, ihsan: float, needs_approval: bool, pipeline: OpportunityPipeline
) -> None:
    item = opportunity(level, ihsan_score=ihsan)
    await outcome(pipeline, item)
    assert (pipeline.get_pending_approvals() == [item]) == needs_approval
    assert pipeline.stats()["pending_approval"] == int(needs_approval)
    assert (item.status is OpportunityStatus.EXECUTED) != needs_approval


async def test_human_decision_is_final(pipeline: OpportunityPipeline) -> None:
    first, second = opportunity(AutonomyLevel.SUGGESTER), opportunity(AutonomyLevel.SUGGESTER)
    for item in (first, second):
        await outcome(pipeline, item)
    assert await pipeline.approve(first.id)
    assert not await pipeline.approve(first.id)
    assert not await pipeline.reject(first.id)
    assert await pipeline.reject(second.id, "not today")
    assert not await pipeline.approve(second.id)
    assert not await pipeline.approve("opp_unknown")
    await pipeline.join()
    assert first.status is OpportunityStatus.EXECUTED
    assert (second.status, second.rejection_reason) == (OpportunityStatus.REJECTED, "not today")
    assert [name for name, _ in pipeline.executed] == [first.id]  # type: ignore[attr-defined]


async def test_human_approval_reruns_the_filters(pipeline: OpportunityPipeline) -> None:
    item = opportunity(AutonomyLevel.SUGGESTER)
    await outcome(pipeline, item)
    item.snr_score = 0.1
    assert not await pipeline.approve(item.id)
    assert item.status is OpportunityStatus.REJECTED
    assert "SNR" in (item.rejection_reason or "")


async def test_approval_callback_decides_or_defers_to_a_human(
    pipeline: OpportunityPipeline,
) -> None:
    async def decide(item: PipelineOpportunity) -> Any:
        return item.context["answer"]

    pipeline.set_approval_callback(decide)
    level = AutonomyLevel.SUGGESTER
    status, _ = await outcome(pipeline, opportunity(level, context={"answer": True}))
    assert status is OpportunityStatus.EXECUTED
    status, reason = await outcome(pipeline, opportunity(level, context={"answer": False}))
    assert (status, reason) == (OpportunityStatus.REJECTED, "rejected by the approval callback")
    for non_boolean in (None, "yes", 1):
        await outcome(pipeline, opportunity(level, context={"answer": non_boolean}))
    # The callback raises KeyError here, which does not count as approval.
    await outcome(pipeline, opportunity(level))
    assert len(pipeline.get_pending_approvals()) == 4


async def test_exception_in_filter_or_callback_prevents_execution(
    pipeline: OpportunityPipeline,
) -> None:
    broken = ConstitutionalFilter("broken")
    pipeline._filters.append(broken)
    status, reason = await outcome(pipeline, opportunity())
    assert status is OpportunityStatus.REJECTED
    assert "broken: it failed" in (reason or "")
    pipeline._filters.remove(broken)
    for set_callback in (pipeline.set_enrichment_callback, pipeline.set_planning_callback):
        set_callback(lambda item: 1 / 0)
        status, reason = await outcome(pipeline, opportunity())
        assert status is OpportunityStatus.FAILED
        assert "ZeroDivisionError" in (reason or "")
        set_callback(None)
    assert pipeline.stats()["total_failed"] == 2
    assert pipeline.stats()["active_count"] == 0


async def test_opportunity_is_deferred_without_execution_callback() -> None:
    pipeline = await create_opportunity_pipeline()
    status, reason = await outcome(pipeline, opportunity())
    assert status is OpportunityStatus.DEFERRED
    assert "no execution callback" in (reason or "")
    stats = pipeline.stats()
    assert (stats["total_executed"], stats["total_deferred"]) == (0, 1)
    await pipeline.stop()


async def test_full_queue_raises_and_counts_the_drop() -> None:
    pipeline = OpportunityPipeline(queue_size=2)
    ids = [await pipeline.submit(opportunity()) for _ in range(2)]
    with pytest.raises(asyncio.QueueFull):
        await pipeline.submit(opportunity())
    stats = pipeline.stats()
    assert (stats["queue_size"], stats["queue_maxsize"], stats["queue_utilization"]) == (2, 2, 1.0)
    assert (stats["dropped_opportunities"], stats["total_received"]) == (1, 2)
    with pytest.raises(TypeError):
        await pipeline.submit("text")  # type: ignore[arg-type]
    assert len(set(ids)) == 2


async def test_duplicate_id_is_rejected(pipeline: OpportunityPipeline) -> None:
    item = opportunity(AutonomyLevel.SUGGESTER)
    await outcome(pipeline, item)
    with pytest.raises(ValueError, match="already"):
        await pipeline.submit(opportunity(id=item.id))


async def test_max_concurrent_is_enforced() -> None:
    pipeline = OpportunityPipeline(max_concurrent=3)
    active, peak = 0, 0

    async def execute(item: PipelineOpportunity) -> None:
        nonlocal active, peak
        active += 1
        peak = max(peak, active)
        await asyncio.sleep(0.005)
        active -= 1

    pipeline.set_execution_callback(execute)
    await pipeline.start()
    for number in range(12):
        await pipeline.submit(opportunity(domain=f"d{number}"))
    await pipeline.join()
    assert (peak, pipeline.stats()["total_executed"]) == (3, 12)
    await pipeline.stop()


async def test_stopping_loses_nothing_and_repeats_nothing() -> None:
    pipeline = OpportunityPipeline(max_concurrent=2)
    started: list[str] = []

    async def enrich(item: PipelineOpportunity) -> None:
        if item.context.get("slow") == "before":
            await asyncio.sleep(600)

    async def execute(item: PipelineOpportunity) -> None:
        started.append(item.id)
        if item.context.get("slow") == "within":
            await asyncio.sleep(600)

    pipeline.set_enrichment_callback(enrich)
    pipeline.set_execution_callback(execute)
    enriching = opportunity(context={"slow": "before"})
    executing = opportunity(context={"slow": "within"})
    waiting = opportunity()
    for item in (enriching, executing, waiting):
        await pipeline.submit(item)
    await pipeline.start()
    await until(lambda: started)
    await pipeline.stop(timeout=0.05)
    assert (executing.status, executing.stage) == (
        OpportunityStatus.FAILED,
        PipelineStage.EXECUTION,
    )
    assert enriching.status.name == "DEFERRED"
    assert pipeline.stats()["queue_size"] == 2
    assert pipeline.stats()["active_count"] == 0
    enriching.context.clear()
    await pipeline.start()
    await pipeline.join()
    assert started.count(executing.id) == 1
    assert enriching.status is OpportunityStatus.EXECUTED
    assert waiting.status is OpportunityStatus.EXECUTED
    await pipeline.stop()
    await pipeline.stop()


async def test_events_are_published_despite_a_failing_handler() -> None:
    bus, events = EventBus(), []
    unsubscribe = bus.subscribe("*", lambda topic, data: events.append((topic, data.get("status"))))

    def broken(topic: str, data: object) -> None:
        raise RuntimeError("of the handler")

    bus.subscribe("pipeline.opportunity.received", broken)
    pipeline = await create_opportunity_pipeline(bus)
    await outcome(pipeline, opportunity(AutonomyLevel.SUGGESTER))
    await outcome(pipeline, opportunity(snr_score=0.1))
    await pipeline.stop()
    assert events == [
        ("pipeline.started", None),
        ("pipeline.opportunity.received", "pending"),
        ("pipeline.approval.requested", "pending"),
        ("pipeline.opportunity.received", "pending"),
        ("pipeline.opportunity.completed", "rejected"),
        ("pipeline.stopped", None),
    ]
    unsubscribe()
    await pipeline.start()
    await pipeline.stop()
    assert len(events) == 6


async def test_monitor_observation_needs_approval(pipeline: OpportunityPipeline) -> None:
    opportunity_id = await pipeline.submit_from_muraqabah(
        "research", "a new paper", "feed", 0.9, urgency=0.7, context={"url": "x"}
    )
    await pipeline.join()
    (pending,) = pipeline.get_pending_approvals()
    assert (pending.id, pending.urgency, pending.context) == (opportunity_id, 0.7, {"url": "x"})


async def test_saved_state_resumes_in_a_new_pipeline(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    pipeline = OpportunityPipeline(max_concurrent=2)
    hold = asyncio.Event()

    async def execute(item: PipelineOpportunity) -> None:
        if item.context.get("hold"):
            await hold.wait()

    pipeline.set_execution_callback(execute)
    await pipeline.start()
    completed, pending = opportunity(), opportunity(AutonomyLevel.SUGGESTER)
    for item in (completed, pending):
        await outcome(pipeline, item)
    executing = opportunity(context={"hold": True})
    await pipeline.submit(executing)
    await until(lambda: executing.stage is PipelineStage.EXECUTION)
    pipeline.save_state(path)
    assert path.stat().st_mode & 0o777 == 0o600
    hold.set()
    await pipeline.stop()

    restored = OpportunityPipeline()
    executed: list[str] = []
    restored.set_execution_callback(lambda item: executed.append(item.id))
    restored.load_state(path)
    assert [item.id for item in restored.get_pending_approvals()] == [pending.id]
    assert restored.stats()["total_received"] == 3
    interrupted = restored.get_completed()[-1]
    assert (interrupted.id, interrupted.status) == (executing.id, OpportunityStatus.FAILED)
    with pytest.raises(PipelineStateError, match="into an empty pipeline"):
        restored.load_state(path)
    await restored.start()
    with pytest.raises(PipelineStateError, match="before the start"):
        restored.load_state(path)
    assert await restored.approve(pending.id)
    # Three of the ten hourly slots were reserved before the restart.
    for _ in range(10):
        await restored.submit(opportunity())
    await restored.join()
    assert executed[0] == pending.id
    assert len(executed) == 8
    await restored.stop()


async def test_restore_is_atomic(tmp_path: Path) -> None:
    pipeline = OpportunityPipeline()
    await pipeline.submit(opportunity())
    good = pipeline.get_persistable_state()
    broken = [
        {},
        {**good, "version": 2},
        {**good, "queue": [{}]},
        {**good, "queue": "text"},
        {**good, "queue": good["queue"] * 2},
        {**good, "counters": {**good["counters"], "total_received": -1}},
        {**good, "rate_limits": []},
        {**good, "rate_limits": [{"times": 1}]},
        {**good, "queue": [{**good["queue"][0], "autonomy_level": "GOD"}]},
        {**good, "queue": [{**good["queue"][0], "snr_score": "0.9"}]},
        {**good, "queue": [{**good["queue"][0], "unknown": 1}]},
    ]
    for state in broken:
        fresh = OpportunityPipeline()
        before = fresh.stats()
        with pytest.raises(PipelineStateError):
            fresh.restore_persistable_state(state)
        assert fresh.stats() == before, state
    for content in (b"", b"[]", b"{", b"\xff"):
        path = tmp_path / "state"
        path.write_bytes(content)
        with pytest.raises(PipelineStateError):
            OpportunityPipeline().load_state(path)
    with pytest.raises(FileNotFoundError):
        OpportunityPipeline().load_state(tmp_path / "absent")


async def test_unserializable_state_leaves_the_file_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    pipeline = OpportunityPipeline()
    pipeline.save_state(path)
    before = path.read_bytes()
    await pipeline.submit(opportunity(context={"x": object()}))
    with pytest.raises(PipelineStateError, match="opp_"):
        pipeline.save_state(path)
    assert path.read_bytes() == before
    assert list(tmp_path.iterdir()) == [path]
    # Completed opportunities are never resumed, so their non-JSON values are saved as text.
    finished = OpportunityPipeline()
    finished.set_execution_callback(lambda item: object())
    await finished.start()
    await outcome(finished, opportunity())
    await finished.stop()
    finished.save_state(path)
    fresh = OpportunityPipeline()
    fresh.load_state(path)
    assert "object" in fresh.get_completed()[0].execution_result
