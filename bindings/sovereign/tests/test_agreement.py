"""Property tests: the native wheel and the Python fallback give the same results."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from core.sovereign import RustLifecycleManager, domain_separated_digest
from core.sovereign.signing import sign_as_node

many_examples = settings(
    max_examples=200, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


@pytest.fixture(scope="module")
def managers(native: Any) -> tuple[RustLifecycleManager, RustLifecycleManager]:
    return RustLifecycleManager(), RustLifecycleManager(use_pyo3=False)


@many_examples
@given(st.floats() | st.integers() | st.sampled_from([0.85, 0.95, 1.0, -0.0, 0.8499999999999999]))
def test_thresholds_agree(
    managers: tuple[RustLifecycleManager, RustLifecycleManager], score: float
) -> None:
    with_wheel, without_wheel = managers
    assert with_wheel.pyo3_check_ihsan(score) is without_wheel.pyo3_check_ihsan(score)
    assert with_wheel.pyo3_check_snr(score) is without_wheel.pyo3_check_snr(score)


@many_examples
@given(st.binary(max_size=3000))
def test_digests_agree(native: Any, message: bytes) -> None:
    assert native.domain_separated_digest(message) == domain_separated_digest(message)


@many_examples
@given(st.binary(min_size=32, max_size=32), st.binary(max_size=300))
def test_signatures_agree(native: Any, tmp_path: Path, secret: bytes, message: bytes) -> None:
    pytest.importorskip("cryptography")
    identity = native.NodeIdentity.from_secret(secret)
    folder = tmp_path / "identities"
    folder.mkdir(mode=0o700, exist_ok=True)
    name = identity.public_key[:32]
    file = {
        "version": 1,
        "protection": "none",
        "label": None,
        "public_key": identity.public_key,
        "secret": secret.hex(),
    }
    for path, text in (
        (folder / f"{name}.json", json.dumps(file)),
        (folder / "active", f"{name}\n"),
    ):
        path.write_text(text)
        path.chmod(0o600)
    signed = sign_as_node(message, tmp_path, native)
    assert signed == sign_as_node(message, tmp_path, None)
    assert native.NodeIdentity.verify(message, *signed)
