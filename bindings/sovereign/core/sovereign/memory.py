"""Pattern memories and preferences of a lifecycle manager, backed by the native wheel.

Each node id has one memory that lives as long as the manager. Without the wheel these features
report that they are unavailable, because a Python fallback would give different results.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from core.sovereign.errors import NativeUnavailable

__all__ = ["MEMORIES_MAX", "Memories"]

#: Maximum number of node ids with a pattern memory.
MEMORIES_MAX = 1024


class Memories:
    """The memories behind ``pyo3_pattern_memory_*`` and ``pyo3_preference_*``."""

    def __init__(self, native: Any | None) -> None:
        self._native = native
        self._lock = threading.Lock()
        self._patterns: dict[str, Any] = {}
        self._preferences: Any = None

    def patterns(self, node_id: str) -> Any:
        """Returns the pattern memory of a node id, creating it on first use.

        Raises:
            NativeUnavailable: The wheel is missing or has no pattern memory.
            ValueError: The limit of memories is reached.
        """
        factory = self._native_class("PatternMemory")
        with self._lock:
            memory = self._patterns.get(node_id)
            if memory is None:
                if len(self._patterns) >= MEMORIES_MAX:
                    raise ValueError(f"too many pattern memories (limit {MEMORIES_MAX})")
                memory = self._patterns[node_id] = factory(node_id)
            return memory

    def preferences(self) -> Any:
        """Returns the preference tracker, creating it on first use.

        Raises:
            NativeUnavailable: There is no wheel, or it has no preferences.
        """
        factory = self._native_class("PreferenceTracker")
        with self._lock:
            if self._preferences is None:
                self._preferences = factory()
            return self._preferences

    def learn(
        self, node_id: str, content: str, embedding: Sequence[float], tags: Sequence[str] | None
    ) -> str:
        """Stores a pattern in the node's memory and returns its id."""
        pattern_id = self.patterns(node_id).learn(content, list(embedding), list(tags or ()))
        return str(pattern_id)

    def recall(self, node_id: str, embedding: Sequence[float], limit: int) -> list[Any]:
        """Returns the node's patterns most similar to the embedding, best first."""
        return list(self.patterns(node_id).recall(list(embedding), limit))

    def backend(self, name: str) -> str:
        """Returns the implementation of the class ``name``: ``native`` or ``unavailable``."""
        return "native" if self.reason(name) is None else "unavailable"

    def reason(self, name: str) -> str | None:
        """Returns the reason why the class ``name`` is unavailable, or ``None``."""
        if self._native is None:
            return "requires the wheel bizra, which is not in use"
        if not hasattr(self._native, name):
            return f"this build of the wheel bizra has no {name}"
        return None

    def _native_class(self, name: str) -> Any:
        reason = self.reason(name)
        if reason is not None:
            raise NativeUnavailable(reason)
        return getattr(self._native, name)
