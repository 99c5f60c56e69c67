"""Builds calls to the node and awaits them in asyncio. Threads block with ``call.wait()``."""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any, Callable, List, Optional, TypeVar
from urllib.parse import urlencode

from bizra import _native

_T = TypeVar("_T")


class Api:
    """Calls the node's HTTP endpoints in-process. Paths are relative to ``/api/v1/``."""

    def __init__(self, node: _native.NodePort) -> None:
        self._node = node

    def get(self, path: str, timeout: Optional[float]) -> "_native.Call[Any]":
        return self._node.call("GET", path, "", timeout)

    def page(
        self, path: str, timeout: Optional[float], limit: int, **query: Optional[str]
    ) -> "_native.Call[Any]":
        params = {name: value for name, value in query.items() if value is not None}
        # Clamped so that the endpoint reports OUT_OF_RANGE, and not a malformed query.
        return self.get(f"{path}?{urlencode({'limit': max(limit, 0), **params})}", timeout)

    def post(self, path: str, timeout: Optional[float], **body: Any) -> "_native.Call[Any]":
        return self._node.call("POST", path, json.dumps(body, default=_to_builtin), timeout)

    def delete(self, path: str, timeout: Optional[float]) -> "_native.Call[Any]":
        return self._node.call("DELETE", path, "", timeout)


def _to_builtin(value: Any) -> Any:
    """Converts a NumPy or PyTorch scalar or array, which ``json`` cannot encode."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"{type(value).__name__} cannot be sent as JSON")
    return value.tolist()


def time_left(timeout: Optional[float]) -> Callable[[], Optional[float]]:
    """Starts a timeout that several calls share. Returns a function that gives its remainder."""
    started = time.monotonic()
    # A call rejects a timeout that is not positive.
    return lambda: timeout and max(timeout - (time.monotonic() - started), min(timeout, 1e-6))


def segment(text: str) -> str:
    """Percent-encodes all of a path parameter, so that no value can match another route."""
    return "%" + (str.encode(text) or b" ").hex("%")


def wake(futures: List["asyncio.Future[None]"]) -> None:
    """Resolves the futures of completed calls. Runs in their event loop."""
    for future in futures:
        if not future.done():
            future.set_result(None)


async def answer(call: "_native.Call[_T]") -> _T:
    """Awaits a call without blocking the event loop. Cancellation also cancels the call."""
    try:
        if not call.done():
            loop = asyncio.get_running_loop()
            future: asyncio.Future[None] = loop.create_future()
            if call.notify(loop, future):
                await future
        return call.take()
    except BaseException:
        call.cancel()
        raise
