"""Integration tests named in the guide: a lifecycle manager starts this build tree's node.

They need ``bizra-sovereign`` and pytest, and a node that was built: ``cargo build``. The tests of the
package itself are in ``bindings/sovereign/tests``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Awaitable, Callable

import pytest

from core.sovereign import RustLifecycleManager, RustProcessManager
from core.sovereign.binary import find_binary

Scenario = Callable[[RustLifecycleManager], Awaitable[Any]]


@pytest.fixture
def run_with_node(tmp_path: Path) -> Iterator[Callable[[Scenario], Any]]:
    """Yields a function that runs a scenario with a lifecycle manager and a fresh node."""
    binary, reason = find_binary()
    if binary is None:
        pytest.skip(reason)
    process = RustProcessManager(
        binary,
        api_port=0,
        data_dir=tmp_path / "data",
        # A dead address, so that no local model server is used.
        env={"BIZRA_INFERENCE__OLLAMA__URL": "http://127.0.0.1:9"},
    )

    async def run(scenario: Scenario) -> Any:
        rust = RustLifecycleManager(api_port=0, auto_start_api=True, process_manager=process)
        status = await rust.start()
        try:
            assert status["api_started"], rust.stats()["reasons"]
            return await scenario(rust)
        finally:
            await rust.stop()

    yield lambda scenario: asyncio.run(run(scenario))
    assert not process.is_running()
    assert process.exit_code == 0, process.output[-5:]


def test_node_serves_and_reports_uptime(run_with_node: Callable[[Scenario], Any]) -> None:
    async def scenario(rust: RustLifecycleManager) -> None:
        assert rust.api_serves
        status = await rust._api_client.get_status()
        assert status["uptime_seconds"] > 0
        assert rust.stats()["process_running"]
        assert rust.stats()["uptime_seconds"] > 0

    run_with_node(scenario)


def test_gates_inference_and_federation_answer(run_with_node: Callable[[Scenario], Any]) -> None:
    async def scenario(rust: RustLifecycleManager) -> None:
        gates = await rust.api_check_gates(b"content to validate", 0.92, 0.97)
        assert gates["passed"] is True
        gates = await rust.api_check_gates(b"content to validate", 0.1, 0.97)
        assert gates["passed"] is False
        answer = await rust.api_inference("The function returns", tier="edge", max_tokens=4)
        assert answer["text"]
        assert answer["envelope"]["signature"]
        federation = await rust.api_federation_status()
        assert (federation["connected"], federation["peers"]) == (False, 0)

    run_with_node(scenario)


def test_pyo3_sign_matches_the_node(run_with_node: Callable[[Scenario], Any]) -> None:
    async def scenario(rust: RustLifecycleManager) -> None:
        expected = await rust._api_client.identity_sign(b"message")
        if rust.stats()["backend"]["sign"] == "unavailable":
            pytest.skip("neither the wheel nor cryptography is installed")
        assert rust.pyo3_sign(b"message") == (expected["signature"], expected["public_key"])

    run_with_node(scenario)
