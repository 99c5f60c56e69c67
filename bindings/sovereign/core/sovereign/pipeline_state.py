"""Pipeline counters and the format of the persisted state."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from core.sovereign.data_dir import PathLike
from core.sovereign.errors import PipelineStateError
from core.sovereign.opportunity import OpportunityStatus, PipelineOpportunity
from core.sovereign.private_file import write_atomically

__all__ = ["STATE_VERSION", "Counters", "PipelineState", "read_state", "write_state"]

#: Version of the state format.
STATE_VERSION = 1
#: Maximum size of a state file in bytes.
STATE_BYTES_MAX = 64 << 20
#: Maximum domains counted separately.
_DOMAINS_MAX = 1024
_OTHERS = "(others)"
_RESULT_CHARS_MAX = 1000

_COUNTER_NAMES = (
    "total_received",
    "total_filtered",
    "total_approved",
    "total_rejected",
    "total_executed",
    "total_failed",
    "total_deferred",
    "dropped_opportunities",
)


@dataclass
class Counters:
    """Totals since the first start, persisted with the state."""

    #: Accepted by ``submit``.
    total_received: int = 0
    #: Rejected by a filter.
    total_filtered: int = 0
    #: Approved by autonomy level, callback or human.
    total_approved: int = 0
    #: Rejected by a callback or a human.
    total_rejected: int = 0
    total_executed: int = 0
    #: A callback failed, or the execution was interrupted.
    total_failed: int = 0
    #: Not executed: no execution callback was set, or the pipeline stopped first.
    total_deferred: int = 0
    #: Rejected by ``submit`` because the queue was full.
    dropped_opportunities: int = 0
    by_domain: dict[str, int] = field(default_factory=dict)
    #: Approved opportunities by autonomy level.
    by_autonomy: dict[str, int] = field(default_factory=dict)

    def count_domain(self, domain: str) -> None:
        """Increments the counter of a domain."""
        is_known = domain in self.by_domain or len(self.by_domain) < _DOMAINS_MAX
        name = domain if is_known else _OTHERS
        self.by_domain[name] = self.by_domain.get(name, 0) + 1

    def count_level(self, name: str) -> None:
        """Increments the counter of an autonomy level."""
        self.by_autonomy[name] = self.by_autonomy.get(name, 0) + 1

    def to_dict(self) -> dict[str, Any]:
        """Returns all counters as a dictionary."""
        numbers: dict[str, Any] = {name: getattr(self, name) for name in _COUNTER_NAMES}
        return {
            **numbers,
            "by_domain": dict(self.by_domain),
            "by_autonomy": dict(self.by_autonomy),
        }

    @classmethod
    def from_dict(cls, value: Mapping[str, Any]) -> Counters:
        """Parses the output of :meth:`to_dict`."""
        counters = cls()
        for name in _COUNTER_NAMES:
            setattr(counters, name, _count(value[name]))
        for name in ("by_domain", "by_autonomy"):
            getattr(counters, name).update(
                {str(key): _count(count) for key, count in value[name].items()}
            )
        return counters


def _count(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise ValueError(f"{value!r} is not a non-negative integer")
    return value


@dataclass
class PipelineState:
    """The state of a pipeline that is not running."""

    counters: Counters
    #: Opportunities to process from the first stage.
    queue: list[PipelineOpportunity]
    #: Opportunities that await human approval.
    pending: list[PipelineOpportunity]
    #: Completed opportunities, oldest first.
    completed: list[PipelineOpportunity]
    #: State of each rate limit filter, in order.
    rate_limits: list[dict[str, Any]]

    def to_dict(self) -> dict[str, Any]:
        """Returns the state as JSON-compatible values.

        Raises:
            PipelineStateError: A queued or pending opportunity is not JSON-serializable.
        """
        return {
            "version": STATE_VERSION,
            "saved_at": time.time(),
            "counters": self.counters.to_dict(),
            "queue": [_serialize_unfinished(it) for it in self.queue],
            "pending": [_serialize_unfinished(it) for it in self.pending],
            "completed": [_serialize_completed(it) for it in self.completed],
            "rate_limits": self.rate_limits,
        }

    @classmethod
    def from_dict(cls, value: Mapping[str, Any]) -> PipelineState:
        """Parses the output of :meth:`to_dict`.

        Raises:
            PipelineStateError: The value is invalid or has another version.
        """
        try:
            if value["version"] != STATE_VERSION:
                raise PipelineStateError(
                    f"unsupported state version {value['version']!r}, expected {STATE_VERSION}"
                )
            lists = {
                name: [PipelineOpportunity.from_dict(it) for it in value[name]]
                for name in ("queue", "pending", "completed")
            }
            counters = Counters.from_dict(value["counters"])
            limits = [dict(it) for it in value["rate_limits"]]
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            if isinstance(error, PipelineStateError):
                raise
            raise PipelineStateError(f"invalid pipeline state: {error!r}") from error
        return cls(counters=counters, rate_limits=limits, **lists)


def _serialize_unfinished(opportunity: PipelineOpportunity) -> dict[str, Any]:
    value = opportunity.to_dict()
    try:
        json.dumps(value, allow_nan=False)
    except (TypeError, ValueError) as error:
        raise PipelineStateError(f"{opportunity.id} cannot be serialized: {error}") from error
    return value


def _serialize_completed(opportunity: PipelineOpportunity) -> dict[str, Any]:
    """Serializes a completed opportunity. Non-JSON values become their repr, as none is reused."""
    value = opportunity.to_dict()
    for name in ("execution_result", "action_plan", "context"):
        try:
            json.dumps(value[name], allow_nan=False)
        except (TypeError, ValueError):
            text = repr(value[name])[:_RESULT_CHARS_MAX]
            value[name] = {"repr": text} if name == "context" else text
    return value


def write_state(path: PathLike, state: Mapping[str, Any]) -> None:
    """Writes a state to a file (mode 0600) atomically.

    Raises:
        PipelineStateError: The state is not JSON-serializable, or is too large.
        OSError: The file cannot be written; the previous file is unchanged.
    """
    try:
        content = json.dumps(state, allow_nan=False, ensure_ascii=False).encode("utf-8")
    except (TypeError, ValueError) as error:
        raise PipelineStateError(f"the state cannot be serialized: {error}") from error
    if len(content) > STATE_BYTES_MAX:
        raise PipelineStateError(f"the state has {len(content)} bytes, over {STATE_BYTES_MAX}")
    write_atomically(Path(path), content + b"\n")


def read_state(path: PathLike) -> dict[str, Any]:
    """Reads what :func:`write_state` wrote.

    Raises:
        FileNotFoundError: There is no such file.
        PipelineStateError: The file is too large or not a JSON object.
    """
    with open(path, "rb") as file:
        content = file.read(STATE_BYTES_MAX + 2)
    if len(content) > STATE_BYTES_MAX + 1:
        raise PipelineStateError(f"{path} has more than {STATE_BYTES_MAX} bytes")
    try:
        value = json.loads(content)
    except ValueError as error:
        raise PipelineStateError(f"{path} is not JSON: {error}") from error
    if not isinstance(value, dict):
        raise PipelineStateError(f"{path} does not contain a pipeline state")
    return value


def interrupted(opportunity: PipelineOpportunity) -> PipelineOpportunity:
    """Returns a copy marked as failed. Its progress is unknown, so it must not be retried."""
    copy = PipelineOpportunity.from_dict(opportunity.to_dict())
    copy.status = OpportunityStatus.FAILED
    copy.rejection_reason = "interrupted during execution; not retried"
    return copy


def unique(opportunities: Sequence[PipelineOpportunity]) -> bool:
    """Whether no two have the same id."""
    return len({it.id for it in opportunities}) == len(opportunities)
