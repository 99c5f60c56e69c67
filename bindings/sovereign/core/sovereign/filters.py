"""Filters that an opportunity must pass at the autonomy level it would be executed with."""

from __future__ import annotations

import re
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Callable

from core.sovereign.autonomy_matrix import AutonomyLevel
from core.sovereign.errors import PipelineStateError
from core.sovereign.opportunity import PipelineOpportunity
from core.sovereign.thresholds import IHSAN_THRESHOLD, SNR_THRESHOLD, meets

__all__ = [
    "ConstitutionalFilter",
    "DaughterTestFilter",
    "FilterResult",
    "IhsanFilter",
    "RateLimitFilter",
    "SNRFilter",
]


@dataclass
class FilterResult:
    """Result of a filter. ``score_adjustment`` is informational and has no effect."""

    passed: bool
    reason: str = ""
    score_adjustment: float = 0.0


class ConstitutionalFilter:
    """Base class of filters. Subclasses implement :meth:`check`.

    An exception in a filter counts as a rejection.

    Args:
        name: Name used in rejection reasons.
        weight: Informational only; one rejection is enough whatever its weight.
    """

    def __init__(self, name: str, weight: float = 1.0) -> None:
        self.name = name
        self.weight = weight

    async def check(self, opportunity: PipelineOpportunity) -> FilterResult:
        """Checks the opportunity. May be called several times for the same one."""
        raise NotImplementedError(f"the filter {self.name} does not implement check()")

    def release(self, opportunity: PipelineOpportunity) -> None:
        """Called when an opportunity ends without being executed, to undo any reservation."""


class SNRFilter(ConstitutionalFilter):
    """Requires a signal-to-noise score of at least ``min_snr``."""

    def __init__(self, min_snr: float = SNR_THRESHOLD) -> None:
        super().__init__("SNR Filter", 1.5)
        self.min_snr = min_snr

    async def check(self, opportunity: PipelineOpportunity) -> FilterResult:
        score = opportunity.snr_score
        if meets(score, self.min_snr):
            return FilterResult(True, f"SNR {score:.3f} passed")
        return FilterResult(False, f"SNR {score} < {self.min_snr}, or no score")


#: Minimum Ihsan score for each autonomy level.
IHSAN_BY_LEVEL = {
    AutonomyLevel.OBSERVER: 0.0,
    AutonomyLevel.SUGGESTER: 0.95,
    AutonomyLevel.AUTOLOW: 0.97,
    AutonomyLevel.AUTOMEDIUM: 0.98,
    AutonomyLevel.AUTOHIGH: 0.99,
    AutonomyLevel.SOVEREIGN: 1.0,
}


class IhsanFilter(ConstitutionalFilter):
    """Requires the Ihsan score of the autonomy level, and at least ``min_ihsan`` above OBSERVER.

    A missing Ihsan score counts as 0.
    """

    def __init__(self, min_ihsan: float = IHSAN_THRESHOLD) -> None:
        super().__init__("Ihsan Filter", 2.0)
        self.min_ihsan = min_ihsan

    def needed(self, level: AutonomyLevel) -> float:
        """Returns the minimum Ihsan score for the level."""
        minimum = 0.0 if level is AutonomyLevel.OBSERVER else self.min_ihsan
        return max(minimum, IHSAN_BY_LEVEL[level])

    async def check(self, opportunity: PipelineOpportunity) -> FilterResult:
        level, score = opportunity.autonomy_level, opportunity.ihsan_score
        needed = self.needed(level)
        if meets(score, needed):
            return FilterResult(True, f"Ihsan {score:.3f} passed for {level.name}")
        return FilterResult(False, f"Ihsan {score} < {needed} for {level.name}, or no score")


class DaughterTestFilter(ConstitutionalFilter):
    """Rejects autonomous actions that you would not want done to your daughter without asking.

    Sensitive domains are rejected above SUGGESTER, and words that suggest irreversible actions
    above AUTOLOW. Words are matched as case-insensitive substrings, not by meaning.
    """

    SENSITIVE_DOMAINS = frozenset({"health", "financial", "legal", "personal_relationships"})
    IRREVERSIBLE_WORDS = ("delete", "cancel", "terminate", "irreversible", "emergency")

    _words = re.compile("|".join(IRREVERSIBLE_WORDS))

    def __init__(self) -> None:
        super().__init__("Daughter Test", 3.0)

    async def check(self, opportunity: PipelineOpportunity) -> FilterResult:
        level = opportunity.autonomy_level
        domain = opportunity.domain.strip().casefold()
        if domain in self.SENSITIVE_DOMAINS and level > AutonomyLevel.SUGGESTER:
            return FilterResult(False, f"the domain {domain} needs a human above SUGGESTER")
        # Also search the plan, since it is part of the action.
        plan = "" if opportunity.action_plan is None else str(opportunity.action_plan)
        match = self._words.search(f"{opportunity.description}\n{plan}".casefold())
        if match is not None and level > AutonomyLevel.AUTOLOW:
            return FilterResult(False, f"{match.group()!r} needs a human above AUTOLOW")
        return FilterResult(True, "Daughter Test passed")


_HOUR_S, _DAY_S = 3600.0, 86400.0
#: Maximum domains counted separately. The rest share one count, so new names cannot evade the
#: limit.
_DOMAINS_MAX = 1024
_OTHERS = "(others)"


class RateLimitFilter(ConstitutionalFilter):
    """Limits the opportunities per domain that pass in an hour and in a day.

    An opportunity reserves a slot as soon as it passes, so concurrent checks cannot exceed the
    limit. It keeps the slot when it is checked again, and returns it if it is not executed
    (:meth:`release`).

    Args:
        max_per_hour: Limit for any one-hour window.
        max_per_day: Limit for any 24-hour window.
        clock: Returns the time in Unix seconds.
    """

    def __init__(
        self,
        max_per_hour: int = 10,
        max_per_day: int = 50,
        *,
        clock: Callable[[], float] = time.time,
    ) -> None:
        super().__init__("Rate Limit", 1.0)
        if max_per_hour < 0 or max_per_day < 0:
            raise ValueError("limits must not be negative")
        self.max_per_hour = max_per_hour
        self.max_per_day = max_per_day
        self._clock = clock
        self._lock = threading.Lock()
        # Reservation times by domain, oldest first.
        self._times: dict[str, deque[float]] = {}
        # Releasable reservations by opportunity id, bounded by the daily limits.
        self._reservations: OrderedDict[str, tuple[str, float]] = OrderedDict()

    async def check(self, opportunity: PipelineOpportunity) -> FilterResult:
        with self._lock:
            if opportunity.id in self._reservations:
                return FilterResult(True, "slot already reserved")
            domain = self._bucket_for(opportunity.domain)
            now = self._clock()
            times = self._prune_to_last_day(domain, now)
            in_hour = sum(1 for timestamp in times if timestamp > now - _HOUR_S)
            for count, limit, window in (
                (in_hour, self.max_per_hour, "an hour"),
                (len(times), self.max_per_day, "a day"),
            ):
                if count >= limit:
                    self._remove_if_empty(domain)
                    text = f"{count} actions in domain {domain} within {window} (limit {limit})"
                    return FilterResult(False, text)
            times.append(now)
            self._reservations[opportunity.id] = (domain, now)
            self._expire_reservations(now)
            return FilterResult(True, f"{in_hour + 1} of {self.max_per_hour} in an hour")

    def record_action(self, domain: str) -> None:
        """Counts an action that was executed outside the pipeline."""
        with self._lock:
            name = self._bucket_for(domain)
            times = self._prune_to_last_day(name, self._clock())
            times.append(self._clock())
            # Entries beyond the limit have no effect, so drop them to save memory.
            while len(times) > max(1, self.max_per_day):
                times.popleft()

    def release(self, opportunity: PipelineOpportunity) -> None:
        with self._lock:
            reservation = self._reservations.pop(opportunity.id, None)
            if reservation is not None:
                domain, timestamp = reservation
                times = self._times.get(domain)
                if times is not None and timestamp in times:
                    times.remove(timestamp)
                self._remove_if_empty(domain)

    def to_dict(self) -> dict[str, Any]:
        """Returns the current reservations, for restoring after a restart."""
        with self._lock:
            return {
                "times": {domain: list(times) for domain, times in self._times.items()},
                "held": {
                    name: list(reservation) for name, reservation in self._reservations.items()
                },
            }

    def restore(self, value: Mapping[str, Any]) -> None:
        """Replaces the reservations with those returned by :meth:`to_dict`.

        Raises:
            PipelineStateError: The value is invalid; nothing is changed.
        """
        try:
            times = {
                str(domain): deque(sorted(float(timestamp) for timestamp in timestamps))
                for domain, timestamps in value["times"].items()
            }
            reservations = OrderedDict(
                (str(name), (str(reservation[0]), float(reservation[1])))
                for name, reservation in value["held"].items()
            )
        except (AttributeError, IndexError, KeyError, TypeError, ValueError) as error:
            raise PipelineStateError(f"invalid rate limit state: {error}") from error
        with self._lock:
            self._times, self._reservations = times, reservations

    def _bucket_for(self, domain: str) -> str:
        name = domain.strip().casefold()
        if name not in self._times and len(self._times) >= _DOMAINS_MAX:
            now = self._clock()
            for known in list(self._times):
                self._prune_to_last_day(known, now)
                self._remove_if_empty(known)
        return name if name in self._times or len(self._times) < _DOMAINS_MAX else _OTHERS

    def _prune_to_last_day(self, domain: str, now: float) -> deque[float]:
        times = self._times.setdefault(domain, deque())
        while times and times[0] <= now - _DAY_S:
            times.popleft()
        return times

    def _remove_if_empty(self, domain: str) -> None:
        if not self._times.get(domain, True):
            del self._times[domain]

    def _expire_reservations(self, now: float) -> None:
        while self._reservations:
            name, (_, timestamp) = next(iter(self._reservations.items()))
            if timestamp > now - _DAY_S:
                return
            del self._reservations[name]
