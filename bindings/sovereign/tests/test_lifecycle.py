"""RustLifecycleManager: wheel detection, fallbacks, health checks and the gate filter."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from support import MockNode, until
from test_process import program

from core.sovereign import (
    AutonomyLevel,
    PipelineOpportunity,
    RustAPIClient,
    RustLifecycleManager,
    RustProcessManager,
    RustServiceHealth,
    RustServiceStatus,
    create_rust_gate_filter,
    create_rust_lifecycle,
)

HEALTHY = {"status": "healthy", "version": "1", "uptime_seconds": 12.5, "requests_served": 3}


def lifecycle(mock_node: MockNode | None = None, **options: Any) -> RustLifecycleManager:
    url = "http://127.0.0.1:9" if mock_node is None else mock_node.url
    client = RustAPIClient(url)
    return RustLifecycleManager(**{"use_pyo3": False, "api_client": client, **options})


class FakePatternMemory:
    """Fake of the wheel's PatternMemory that recalls patterns in insertion order."""

    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.learned: list[tuple[str, float, list[str]]] = []

    def learn(self, content: str, embedding: list[float], tags: list[str]) -> str:
        self.learned.append((content, 0.5, tags))
        return f"pat_{len(self.learned):016x}"

    def recall(self, embedding: list[float], limit: int) -> list[tuple[str, float, list[str]]]:
        return self.learned[:limit]


class FakePreferenceTracker:
    def __init__(self) -> None:
        self.observations: list[tuple[str, str, str]] = []

    def observe(self, pref_type: str, key: str, value: str) -> None:
        self.observations.append((pref_type, key, value))

    def apply_to_prompt(self, prompt: str) -> str:
        return f"{prompt} {len(self.observations)}"


class FakeConstitution:
    def check_ihsan(self, score: float) -> bool:
        return score >= 0.95

    def check_snr(self, score: float) -> bool:
        return score >= 0.85


@pytest.fixture
def wheel(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Installs a fake ``bizra`` module with the parts that these tests use."""
    module = ModuleType("bizra")
    module.__dict__.update(
        Constitution=FakeConstitution,
        NodeIdentity=object,
        domain_separated_digest=lambda message: message.hex(),
        PatternMemory=FakePatternMemory,
        PreferenceTracker=FakePreferenceTracker,
    )
    monkeypatch.setitem(sys.modules, "bizra", module)
    return module


@pytest.mark.parametrize("is_native", [False, True])
def test_thresholds_are_the_same_with_and_without_the_wheel(
    is_native: bool, wheel: ModuleType
) -> None:
    rust = lifecycle(use_pyo3=is_native)
    assert rust.pyo3_available is is_native
    assert rust.stats()["backend"]["thresholds"] == ("native" if is_native else "python")
    for score, ihsan, snr in (
        (1.0, True, True),
        (1, True, True),
        (0.95, True, True),
        (0.9499999999999999, False, True),
        (0.85, False, True),
        (0.8499999999999999, False, False),
        (0.0, False, False),
    ):
        assert (rust.pyo3_check_ihsan(score), rust.pyo3_check_snr(score)) == (ihsan, snr), score
    for invalid in (float("nan"), float("inf"), 1.0000000000000002, 2.0, -0.5, -0.0, 10**400, True):
        assert (rust.pyo3_check_ihsan(invalid), rust.pyo3_check_snr(invalid)) == (False, False), (
            invalid
        )


def test_real_wheel_agrees_on_thresholds(native: Any) -> None:
    rust = RustLifecycleManager()
    python = lifecycle()
    assert rust.pyo3_available
    for score in (0.0, 0.5, 0.85, 0.8499999999999999, 0.95, 0.9499999999999999, 1.0):
        assert rust.pyo3_check_ihsan(score) == python.pyo3_check_ihsan(score)
        assert rust.pyo3_check_snr(score) == python.pyo3_check_snr(score)


def test_patterns_and_preferences_are_kept_between_calls(wheel: ModuleType) -> None:
    rust = lifecycle(use_pyo3=True)
    assert rust.pyo3_pattern_memory_learn("a", "one", [1.0], ["t"]) == "pat_0000000000000001"
    assert rust.pyo3_pattern_memory_learn("a", "two", [1.0]) == "pat_0000000000000002"
    expected = [("one", 0.5, ["t"]), ("two", 0.5, [])]
    assert rust.pyo3_pattern_memory_recall("a", [1.0]) == expected
    assert rust.pyo3_pattern_memory_recall("b", [1.0]) == [], "another node has its own memory"
    assert rust.pyo3_preference_observe("style", "response", "formal")
    assert rust.pyo3_preference_observe("style", "response", "formal")
    assert rust.pyo3_preference_apply("Hi") == "Hi 2"


def test_real_wheel_recalls_patterns(native: Any) -> None:
    if not hasattr(native, "PatternMemory"):
        pytest.skip("this build of the wheel has no PatternMemory")
    rust = RustLifecycleManager()
    learned = rust.pyo3_pattern_memory_learn("test_node_001", "ask first", [1.0, 0.0, 0.5], ["t"])
    assert learned is not None
    hits = rust.pyo3_pattern_memory_recall("test_node_001", [1.0, 0.0, 0.5], 5)
    assert hits is not None
    assert [content for content, _, _ in hits] == ["ask first"]


def test_memories_have_a_limit(wheel: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("core.sovereign.memory.MEMORIES_MAX", 2)
    rust = lifecycle(use_pyo3=True)
    for node_id in ("a", "b", "a"):
        assert rust.pyo3_pattern_memory_recall(node_id, [1.0]) == []
    with pytest.raises(ValueError, match="too many pattern memories"):
        rust.pyo3_pattern_memory_learn("c", "x", [1.0])


def test_memory_is_reported_unavailable_without_the_wheel() -> None:
    rust = lifecycle()
    assert rust.pyo3_pattern_memory_learn("a", "one", [1.0]) is None
    assert rust.pyo3_pattern_memory_recall("a", [1.0]) is None
    assert rust.pyo3_preference_observe("style", "response", "formal") is False
    assert rust.pyo3_preference_apply("Hi") == "Hi"
    backend = rust.stats()["backend"]
    assert (backend["patterns"], backend["preferences"]) == ("unavailable", "unavailable")
    reasons = rust.stats()["reasons"]
    assert reasons["pyo3"] == "use_pyo3 is false"
    assert "requires the wheel" in reasons["patterns"]
    assert "requires the wheel" in reasons["preferences"]


def test_unrelated_or_missing_bizra_module_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "bizra", ModuleType("bizra"))
    rust = lifecycle(use_pyo3=True)
    assert not rust.pyo3_available
    assert "is not the wheel" in rust.stats()["reasons"]["pyo3"]
    monkeypatch.setitem(sys.modules, "bizra", None)
    rust = lifecycle(use_pyo3=True)
    assert "cannot be imported" in rust.stats()["reasons"]["pyo3"]


async def test_health_is_unknown_before_start(mock_node: MockNode) -> None:
    mock_node.respond("/health", HEALTHY)
    rust = lifecycle(mock_node)
    assert not rust.api_healthy
    stats = rust.stats()
    assert (stats["last_health"], stats["running"], stats["api_healthy"]) == (
        *("UNKNOWN", False),
        False,
    )
    assert await rust.start() == {
        "pyo3_available": False,
        "api_started": False,
        "api_healthy": True,
    }
    stats = rust.stats()
    assert (stats["last_health"], stats["running"]) == ("HEALTHY", True)
    assert (stats["uptime_seconds"], stats["requests_served"]) == (12.5, 3)
    await rust.stop()
    assert not rust.stats()["running"]


async def test_concurrent_starts_check_health_once(mock_node: MockNode) -> None:
    mock_node.respond("/health", HEALTHY)
    mock_node.delay = 0.05
    rust = lifecycle(mock_node)
    await asyncio.gather(rust.start(), rust.start(), rust.start())
    assert len(mock_node.requests) == 1
    await rust.stop()


async def test_unreachable_node_returns_errors_without_raising() -> None:
    rust = lifecycle()
    assert (await rust.start())["api_healthy"] is False
    assert (await rust.api_check_gates(b"x", 0.9, 0.97))["passed"] is False
    answer = await rust.api_inference("prompt")
    assert (answer["text"], answer["code"]) == ("", "UNREACHABLE")
    status = await rust.api_federation_status()
    assert (status["connected"], status["peers"]) == (False, 0)
    assert rust.stats()["reasons"]["api"]
    await rust.stop()
    await rust.stop()


async def test_health_callback_fires_once_per_change_even_if_it_raises(mock_node: MockNode) -> None:
    statuses: list[str] = []
    mock_node.respond("/health", HEALTHY)
    rust = lifecycle(mock_node, health_check_interval=0.02)

    def callback(health: RustServiceHealth) -> None:
        statuses.append(health.status.name)
        raise RuntimeError("of the callback")

    rust.set_health_callback(callback)
    await rust.start()
    probe_count = len(mock_node.requests)
    await until(lambda: len(mock_node.requests) > probe_count + 3)
    assert statuses == ["HEALTHY"]
    mock_node.respond("/health", {**HEALTHY, "status": "degraded"})
    await until(lambda: statuses == ["HEALTHY", "DEGRADED"])
    assert (rust.api_healthy, rust.api_serves) == (False, True)

    async def async_callback(health: RustServiceHealth) -> None:
        await asyncio.sleep(0)
        statuses.append(f"again {health.status.name}")

    rust.set_health_callback(async_callback)
    mock_node.respond("/health", HEALTHY)
    await until(lambda: statuses[-1] == "again HEALTHY")
    await rust.stop()


async def test_garbage_collected_manager_stops_polling(mock_node: MockNode) -> None:
    mock_node.respond("/health", HEALTHY)
    rust = lifecycle(mock_node, health_check_interval=0.02)
    await rust.start()
    task, client, manager = rust._health_task, rust._api_client, weakref.ref(rust)
    assert task is not None
    del rust
    gc.collect()
    await until(task.done)
    assert manager() is None
    await client.close()


async def test_auto_start_api_starts_a_node(tmp_path: Path) -> None:
    statuses: list[RustServiceStatus] = []
    process = RustProcessManager(program(tmp_path / "bin"), api_port=0, data_dir=tmp_path / "data")
    rust = RustLifecycleManager(
        api_port=0, use_pyo3=False, auto_start_api=True, process_manager=process
    )
    rust.set_health_callback(lambda health: statuses.append(health.status))
    assert (await rust.start())["api_started"]
    assert rust.api_healthy
    assert rust.stats()["process_running"]
    assert rust.stats()["process_uptime"] > 0
    assert rust.stats()["api_port"] == process.api_port != 0
    await rust.stop()
    assert not process.is_running()
    assert statuses == [
        RustServiceStatus.UNHEALTHY,
        RustServiceStatus.STARTING,
        RustServiceStatus.HEALTHY,
        RustServiceStatus.STOPPED,
    ]


async def test_failed_node_start_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BIZRA_API_BIN", str(tmp_path / "absent"))
    rust = lifecycle(auto_start_api=True)
    assert (await rust.start())["api_started"] is False
    assert "BIZRA_API_BIN" in rust.stats()["reasons"]["process"]
    await rust.stop()


async def test_factory_respects_auto_start() -> None:
    rust = await create_rust_lifecycle(api_port=9, use_pyo3=False, auto_start=False)
    assert not rust.stats()["running"]
    rust = await create_rust_lifecycle(api_port=9, use_pyo3=False)
    assert rust.stats()["running"]
    await rust.stop()


def opportunity(snr: float = 0.95, ihsan: float = 0.98) -> PipelineOpportunity:
    return PipelineOpportunity(
        "research", "read a paper", snr_score=snr, ihsan_score=ihsan,
        autonomy_level=AutonomyLevel.AUTOLOW,
    )  # fmt: skip


BAD_SCORES = [(0.1, 0.98), (0.95, 0.1), (float("nan"), 0.98), (0.95, 2.0), (0.0, 0.0)]


@pytest.mark.parametrize("is_native", [False, True])
async def test_gate_filter_checks_thresholds_without_a_node(
    is_native: bool, wheel: ModuleType
) -> None:
    rust = lifecycle(use_pyo3=is_native)
    gate = create_rust_gate_filter(rust)
    assert (gate.name, gate.weight) == ("Rust Gate", 2.0)
    assert (await gate.check(opportunity())).passed
    for snr, ihsan in BAD_SCORES:
        assert not (await gate.check(opportunity(snr, ihsan))).passed, (snr, ihsan)
    reason = (await gate.check(opportunity(0.1, 0.9))).reason
    assert reason == "Ihsan 0.900 < 0.95; SNR 0.10 < 0.85"


async def test_serving_node_can_only_add_rejections(mock_node: MockNode) -> None:
    mock_node.respond("/health", HEALTHY)
    rust = lifecycle(mock_node)
    await rust.start()
    gate = create_rust_gate_filter(rust)

    mock_node.respond("/pci/gates/check", {"passed": True})
    assert (await gate.check(opportunity())).passed
    request_count = len(mock_node.requests)
    for snr, ihsan in BAD_SCORES:
        assert not (await gate.check(opportunity(snr, ihsan))).passed
    assert len(mock_node.requests) == request_count, "threshold failures must not reach the node"

    mock_node.respond("/pci/gates/check", {"passed": False, "reason": "harm"})
    result = await gate.check(opportunity())
    assert (result.passed, result.reason) == (False, "harm")
    for malformed in ({}, {"passed": "yes"}, {"passed": 1}):
        mock_node.respond("/pci/gates/check", malformed)
        assert not (await gate.check(opportunity())).passed, malformed

    # The node is temporarily unavailable: the thresholds decide, and the reason says so.
    mock_node.respond("/pci/gates/check", {"error": "busy", "code": "ACTOR_BUSY"}, 503)
    result = await gate.check(opportunity())
    assert result.passed
    assert "thresholds only, Rust API error: busy" in result.reason
    assert not (await gate.check(opportunity(0.1))).passed
    # The node rejects the request itself, so the filter fails closed.
    mock_node.respond("/pci/gates/check", {"error": "too long", "code": "BODY_TOO_LARGE"}, 413)
    result = await gate.check(opportunity())
    assert (result.passed, result.reason) == (False, "Rust API error: too long")
    await rust.stop()
