"""The domain-separated digest, in Python and in the native wheel."""

from __future__ import annotations

from typing import Any

import pytest
from support import vectors

from core.sovereign import RustLifecycleManager, domain_separated_digest


def test_digests_match_golden_vectors() -> None:
    rust = RustLifecycleManager(use_pyo3=False)
    for case in vectors()["digests"]:
        message = bytes.fromhex(case["message"])
        assert domain_separated_digest(message) == case["digest"]
        assert rust.pyo3_domain_digest(message) == case["digest"]


def test_native_digests_match_golden_vectors(native: Any) -> None:
    for case in vectors()["digests"]:
        assert native.domain_separated_digest(bytes.fromhex(case["message"])) == case["digest"]


def test_digest_accepts_bytes_like_and_rejects_str() -> None:
    expected = domain_separated_digest(b"abc")
    assert domain_separated_digest(bytearray(b"abc")) == expected
    assert domain_separated_digest(memoryview(b"xabcx")[1:4]) == expected
    with pytest.raises(TypeError, match="not str"):
        domain_separated_digest("abc")  # type: ignore[arg-type]
