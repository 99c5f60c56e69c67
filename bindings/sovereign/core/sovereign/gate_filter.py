"""Pipeline filter that runs the node's gates."""

from __future__ import annotations

from typing import TYPE_CHECKING

from core.sovereign.filters import ConstitutionalFilter, FilterResult
from core.sovereign.opportunity import PipelineOpportunity
from core.sovereign.thresholds import IHSAN_THRESHOLD, SNR_THRESHOLD

if TYPE_CHECKING:
    from core.sovereign.rust_lifecycle import RustLifecycleManager

__all__ = ["RustGateFilter", "create_rust_gate_filter"]


class RustGateFilter(ConstitutionalFilter):
    """Checks the constitution's thresholds and, while the node is serving, its gates.

    The thresholds are always checked, by the wheel or in Python with the same result, so nothing
    passes unchecked. A serving node also checks the description, which can only add rejections. If
    it does not respond, the thresholds decide, and the reason says so.
    """

    def __init__(self, lifecycle: RustLifecycleManager) -> None:
        super().__init__("Rust Gate", 2.0)
        self._lifecycle = lifecycle

    async def check(self, opportunity: PipelineOpportunity) -> FilterResult:
        rust = self._lifecycle
        snr, ihsan = opportunity.snr_score, opportunity.ihsan_score
        failures = []
        if not rust.pyo3_check_ihsan(ihsan):
            failures.append(f"Ihsan {_format_score(ihsan, 3)} < {IHSAN_THRESHOLD}")
        if not rust.pyo3_check_snr(snr):
            failures.append(f"SNR {_format_score(snr, 2)} < {SNR_THRESHOLD}")
        if failures:
            return FilterResult(False, "; ".join(failures))
        if not rust.api_serves:
            return FilterResult(True, "Rust gate passed: thresholds only, no node is serving")
        result = await rust.api_check_gates(
            content=opportunity.description, snr_score=snr, ihsan_score=ihsan
        )
        if "error" in result and result.get("status") in (0, 429, 503, 504):
            return FilterResult(
                True, f"Rust gate passed: thresholds only, Rust API error: {result['error']}"
            )
        if "error" in result:
            return FilterResult(False, f"Rust API error: {result['error']}")
        if result.get("passed") is True:
            return FilterResult(True, "Rust gate passed")
        return FilterResult(False, str(result.get("reason") or "Rust API check"))


def _format_score(score: object, digits: int) -> str:
    is_number = isinstance(score, (int, float)) and not isinstance(score, bool)
    return f"{score:.{digits}f}" if is_number else repr(score)


def create_rust_gate_filter(lifecycle: RustLifecycleManager) -> ConstitutionalFilter:
    """Creates a pipeline filter that rejects whatever the node of ``lifecycle`` rejects."""
    return RustGateFilter(lifecycle)
