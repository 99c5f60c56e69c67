"""Node health as last observed by a client."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from core.sovereign.errors import RustAPIError, RustUnreachable

__all__ = ["SERVICE", "RustServiceHealth", "RustServiceStatus", "health_of"]

#: Service name in health reports.
SERVICE = "bizra-api"


class RustServiceStatus(Enum):
    """Health status of a node."""

    #: Not checked yet.
    UNKNOWN = auto()
    #: The process has started but is not serving yet.
    STARTING = auto()
    #: Everything works.
    HEALTHY = auto()
    #: Serving with some failures, or the response is not from a healthy node.
    DEGRADED = auto()
    #: Unable to serve, or unreachable.
    UNHEALTHY = auto()
    #: The process was stopped.
    STOPPED = auto()


@dataclass
class RustServiceHealth:
    """Result of one health check."""

    service: str
    status: RustServiceStatus
    version: str | None = None
    #: Uptime in seconds, as reported by the node.
    uptime_seconds: float = 0.0
    #: Requests served since the start, as reported by the node.
    requests_served: int = 0
    #: Time of the check, in Unix seconds.
    last_check: float = field(default_factory=time.time)
    #: Description of the problem, if there is one.
    error: str | None = None

    def is_healthy(self) -> bool:
        """Whether everything works."""
        return self.status is RustServiceStatus.HEALTHY

    def serves(self) -> bool:
        """Whether the node serves requests, even if degraded."""
        return self.status in (RustServiceStatus.HEALTHY, RustServiceStatus.DEGRADED)


_STATUSES = {
    "healthy": RustServiceStatus.HEALTHY,
    "degraded": RustServiceStatus.DEGRADED,
    "unhealthy": RustServiceStatus.UNHEALTHY,
}


def health_of(found: Mapping[str, Any] | RustAPIError | RustUnreachable) -> RustServiceHealth:
    """Converts a ``GET /health`` response, or the error of that request, to a health report."""
    if isinstance(found, RustUnreachable):
        return RustServiceHealth(SERVICE, RustServiceStatus.UNHEALTHY, error=str(found))
    body = found.body if isinstance(found, RustAPIError) else found
    status = _STATUSES.get(str(body.get("status")))
    error = str(found) if isinstance(found, RustAPIError) else None
    if status is None:
        return RustServiceHealth(
            SERVICE, RustServiceStatus.DEGRADED, error=error or "the response has no status"
        )
    if error is None and status is not RustServiceStatus.HEALTHY:
        error = _describe_problems(body)
    version = body.get("version")
    return RustServiceHealth(
        SERVICE,
        status,
        version=version if isinstance(version, str) else None,
        uptime_seconds=float(_number(body.get("uptime_seconds"))),
        requests_served=int(_number(body.get("requests_served"))),
        error=error,
    )


def _describe_problems(body: Mapping[str, Any]) -> str:
    actors = body.get("actors")
    states = actors.items() if isinstance(actors, Mapping) else ()
    problems = [f"{name} is {state}" for name, state in states if state != "running"]
    if body.get("inference_ready") is False:
        problems.append("no model is available")
    return "; ".join(problems) or f"the node is {body.get('status')}"


def _number(value: object) -> float:
    return value if isinstance(value, (int, float)) and not isinstance(value, bool) else 0.0
