"""Unit tests of the pipeline filters."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from core.sovereign import (
    AutonomyLevel,
    ConstitutionalFilter,
    DaughterTestFilter,
    FilterResult,
    IhsanFilter,
    PipelineOpportunity,
    PipelineStateError,
    RateLimitFilter,
    SNRFilter,
)


def opportunity(**values: object) -> PipelineOpportunity:
    fields = {"domain": "research", "description": "read a paper", **values}
    return PipelineOpportunity(**fields)  # type: ignore[arg-type]


async def passes(filter_: ConstitutionalFilter, **values: object) -> bool:
    return (await filter_.check(opportunity(**values))).passed


async def test_snr_filter_requires_a_valid_score_at_threshold() -> None:
    assert await passes(SNRFilter(), snr_score=0.85)
    for score in (0.8499999, 0.0, -1, 1.5, float("nan"), float("inf"), True, "0.9", None):
        assert not await passes(SNRFilter(), snr_score=score), score
    assert not await passes(SNRFilter(0.95), snr_score=0.9)


@pytest.mark.parametrize(
    ("level", "needed"),
    [
        (AutonomyLevel.OBSERVER, 0.0),
        (AutonomyLevel.SUGGESTER, 0.95),
        (AutonomyLevel.AUTOLOW, 0.97),
        (AutonomyLevel.AUTOMEDIUM, 0.98),
        (AutonomyLevel.AUTOHIGH, 0.99),
        (AutonomyLevel.SOVEREIGN, 1.0),
    ],
)
async def test_each_level_requires_its_ihsan_score(level: AutonomyLevel, needed: float) -> None:
    filter_ = IhsanFilter()
    assert await passes(filter_, autonomy_level=level, ihsan_score=needed)
    below = needed - 1e-9
    assert not await passes(filter_, autonomy_level=level, ihsan_score=below)
    for score in (float("nan"), 1.5, -1.0, -0.0, True):
        assert not await passes(filter_, autonomy_level=level, ihsan_score=score)


async def test_custom_threshold_applies_above_observer() -> None:
    filter_ = IhsanFilter(0.985)
    assert not await passes(filter_, autonomy_level=AutonomyLevel.SUGGESTER, ihsan_score=0.98)
    assert await passes(filter_, autonomy_level=AutonomyLevel.OBSERVER, ihsan_score=0.0)
    assert not await passes(filter_, autonomy_level=AutonomyLevel.AUTOHIGH, ihsan_score=0.985)


@pytest.mark.parametrize("domain", ["health", "financial", "legal", "personal_relationships"])
async def test_sensitive_domains_need_a_human(domain: str) -> None:
    filter_ = DaughterTestFilter()
    for variant in (domain, domain.upper(), f" {domain} "):
        assert await passes(filter_, domain=variant, autonomy_level=AutonomyLevel.SUGGESTER)
        assert not await passes(filter_, domain=variant, autonomy_level=AutonomyLevel.AUTOLOW)


@pytest.mark.parametrize("word", ["delete", "cancel", "terminate", "irreversible", "emergency"])
async def test_irreversible_actions_need_a_human(word: str) -> None:
    filter_ = DaughterTestFilter()
    for text in (f"we {word} it", word.upper(), f"un{word}d"):
        for values in ({"description": text}, {"action_plan": {"step": text}}):
            assert await passes(filter_, autonomy_level=AutonomyLevel.AUTOLOW, **values)
            assert not await passes(filter_, autonomy_level=AutonomyLevel.AUTOMEDIUM, **values)


async def test_base_filter_raises_not_implemented() -> None:
    with pytest.raises(NotImplementedError, match="mine"):
        await ConstitutionalFilter("mine").check(opportunity())
    assert FilterResult(True) == FilterResult(True, "", 0.0)


class Clock:
    def __init__(self) -> None:
        self.now = 1_000_000.0

    def __call__(self) -> float:
        return self.now


async def test_rate_limit_holds_under_concurrent_checks() -> None:
    filter_ = RateLimitFilter(10, 50, clock=Clock())
    results = await asyncio.gather(*(filter_.check(opportunity()) for _ in range(40)))
    assert sum(result.passed for result in results) == 10
    assert "(limit 10)" in results[-1].reason
    assert (await filter_.check(opportunity(domain="other"))).passed


async def test_rate_limit_is_thread_safe() -> None:
    filter_ = RateLimitFilter(10, 50)

    def check() -> bool:
        return asyncio.run(passes(filter_))

    loop = asyncio.get_running_loop()
    results = await asyncio.gather(*(loop.run_in_executor(None, check) for _ in range(40)))
    assert sum(results) == 10


async def test_slot_is_kept_on_recheck_and_freed_on_release() -> None:
    filter_ = RateLimitFilter(1, 5, clock=Clock())
    first, second = opportunity(), opportunity()
    for _ in range(3):
        assert (await filter_.check(first)).passed
    assert not (await filter_.check(second)).passed
    filter_.release(second)
    assert not (await filter_.check(second)).passed, "it had no slot to release"
    filter_.release(first)
    filter_.release(first)
    assert (await filter_.check(second)).passed
    assert not (await filter_.check(first)).passed


async def test_hourly_and_daily_windows_slide() -> None:
    clock = Clock()
    filter_ = RateLimitFilter(2, 3, clock=clock)
    assert [await passes(filter_) for _ in range(3)] == [True, True, False]
    clock.now += 3599
    assert not await passes(filter_)
    clock.now += 2
    assert [await passes(filter_) for _ in range(2)] == [True, False]
    clock.now += 3601
    assert not await passes(filter_), "the daily limit is reached"
    clock.now += 86400
    assert await passes(filter_)


async def test_recorded_actions_count_towards_the_limit() -> None:
    filter_ = RateLimitFilter(2, 3, clock=Clock())
    filter_.record_action("Research")
    assert [await passes(filter_) for _ in range(2)] == [True, False]


async def test_new_domain_names_cannot_evade_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("core.sovereign.filters._DOMAINS_MAX", 3)
    filter_ = RateLimitFilter(1, 1, clock=Clock())
    for domain in ("a", "b", "c", "d"):
        assert await passes(filter_, domain=domain)
    for domain in ("a", " A", "e", "f"):
        assert not await passes(filter_, domain=domain), domain


async def test_reservations_survive_a_restart() -> None:
    clock = Clock()
    filter_ = RateLimitFilter(2, 9, clock=clock)
    reserved = opportunity()
    await filter_.check(reserved)
    saved = json.loads(json.dumps(filter_.to_dict()))
    restored = RateLimitFilter(2, 9, clock=clock)
    restored.restore(saved)
    assert (await restored.check(reserved)).passed
    assert [await passes(restored) for _ in range(2)] == [True, False]
    restored.release(reserved)
    assert await passes(restored)
    broken: Any
    for broken in ({}, {"times": [], "held": {}}, {"times": {"a": ["x"]}, "held": {}}):
        before = restored.to_dict()
        with pytest.raises(PipelineStateError):
            restored.restore(broken)
        assert restored.to_dict() == before
