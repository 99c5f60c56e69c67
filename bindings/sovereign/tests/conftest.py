"""Fixtures: a real node, a mock node, and an isolated data directory."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support import NODE_ENV, REPOSITORY, MockNode, skip_or_fail

from core.sovereign import RustProcessManager
from core.sovereign.native import load


@pytest.fixture(autouse=True)
def _isolate_data_dir(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Keeps the tests away from the user's own data directory."""
    monkeypatch.setenv("BIZRA_DATA_DIR", str(tmp_path / "data"))


@pytest.fixture(scope="session")
def binary() -> Path:
    """Path of the node binary: ``BIZRA_API_BIN``, or cargo's debug build."""
    configured = os.environ.get("BIZRA_API_BIN")
    target = Path(os.environ.get("CARGO_TARGET_DIR") or REPOSITORY / "target")
    path = Path(configured) if configured else target / "debug/bizra-api"
    if not path.exists():
        skip_or_fail(
            f"there is no {path}; build it with cargo build, or name one with BIZRA_API_BIN"
        )
    return path


@pytest.fixture(scope="session")
def native() -> Any:
    """The wheel ``bizra``."""
    module, reason = load()
    if module is None:
        skip_or_fail(str(reason))
    return module


@pytest.fixture(scope="session")
def node(binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RustProcessManager]:
    """A running node, shared by all tests that do not modify it."""
    data_dir = tmp_path_factory.mktemp("node") / "data"
    manager = RustProcessManager(binary, api_port=0, data_dir=data_dir, env=NODE_ENV)
    assert asyncio.run(manager.start()), manager.last_error
    yield manager
    manager.stop()


@pytest.fixture
def mock_node() -> Iterator[MockNode]:
    """A mock of a node's HTTP API."""
    server = MockNode()
    yield server
    server.close()
