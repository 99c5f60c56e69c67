"""In-process event bus that delivers events to subscribers immediately and in order."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Mapping
from typing import Any, Callable, Union

__all__ = ["EventBus", "Handler"]

logger = logging.getLogger(__name__)

Handler = Callable[[str, Mapping[str, Any]], Union[Awaitable[None], None]]

#: Maximum handlers per topic.
_HANDLERS_MAX = 256


class EventBus:
    """Unbuffered publish/subscribe bus: :meth:`publish` returns after every handler has run."""

    def __init__(self) -> None:
        self._handlers: dict[str, list[Handler]] = {}

    def subscribe(self, topic: str, handler: Handler) -> Callable[[], None]:
        """Calls ``handler(topic, data)`` for each event of ``topic``, or for all with ``"*"``.

        Returns a function that unsubscribes.

        Raises:
            ValueError: The topic has reached its handler limit.
        """
        handlers = self._handlers.setdefault(topic, [])
        if len(handlers) >= _HANDLERS_MAX:
            raise ValueError(f"too many handlers for topic {topic} (limit {_HANDLERS_MAX})")
        handlers.append(handler)

        def unsubscribe() -> None:
            if handler in handlers:
                handlers.remove(handler)

        return unsubscribe

    async def publish(self, topic: str, data: Mapping[str, Any]) -> None:
        """Calls the handlers of ``topic`` in subscription order.

        An exception in a handler is logged and does not affect the others.
        """
        for handler in [*self._handlers.get(topic, ()), *self._handlers.get("*", ())]:
            try:
                result = handler(topic, data)
                if inspect.isawaitable(result):
                    await result
            except Exception:
                logger.exception("a handler of %s failed", topic)
