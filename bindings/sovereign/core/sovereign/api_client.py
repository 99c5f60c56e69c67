"""Client for a node's REST API."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Awaitable, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import TracebackType
from typing import Any
from urllib.parse import urlsplit

import httpx

from core.sovereign.data_dir import Door, PathLike, default_data_dir, door_for
from core.sovereign.digest import BytesLike
from core.sovereign.endpoints import Endpoints
from core.sovereign.errors import RustAPIError, RustUnreachable, json_object
from core.sovereign.health import RustServiceHealth, health_of
from core.sovereign.websocket import RustWebSocket

__all__ = ["RustAPIClient"]

_PREFIX = "/api/v1"

#: Maximum response size in bytes; a page of the node's log is a few megabytes.
ANSWER_BYTES_MAX = 64 << 20


class RustAPIClient(Endpoints):
    """Async client for one node. Never uses a proxy or follows redirects.

    The methods named after endpoints (:class:`~core.sovereign.endpoints.Endpoints`) raise on
    failure. The five legacy methods (:meth:`health_check`, :meth:`get_status`, :meth:`check_gates`,
    :meth:`inference_generate`, :meth:`get_federation_status`) return the failure under ``error``
    instead.

    Args:
        base_url: ``http://host:port`` or ``https://host:port``.
        timeout: Seconds for a complete response, except for inference requests.
        max_connections: Maximum concurrent connections.
        max_connections_per_host: The same, since a client has one host; the smaller applies.
        token: The node's API token. By default the token in ``data_dir`` is sent, but only to the
            node that runs on that directory.
        data_dir: The node's data directory; by default ``BIZRA_DATA_DIR`` or ``~/.bizra``.
        ssl_context: TLS context; by default the system's trust store is used.

    Raises:
        ValueError: The URL is invalid, or a limit is not positive.
    """

    def __init__(
        self,
        base_url: str = "http://localhost:3001",
        timeout: float = 10.0,
        max_connections: int = 100,
        max_connections_per_host: int = 20,
        *,
        token: str | None = None,
        data_dir: PathLike | None = None,
        ssl_context: ssl.SSLContext | None = None,
    ) -> None:
        parts = urlsplit(base_url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{base_url!r} is not of the form http://host:port")
        if parts.query or parts.fragment or parts.username is not None:
            raise ValueError(f"{base_url!r} has more than a host, a port and a path")
        if not timeout > 0 or max_connections < 1 or max_connections_per_host < 1:
            raise ValueError("timeout and connection limits must be positive")
        if token is not None and not (token.isascii() and token.isprintable() and token.strip()):
            raise ValueError("invalid token: it must be printable ASCII and not blank")
        self.base_url = base_url.rstrip("/")
        self.timeout = timeout
        self.data_dir = Path(data_dir) if data_dir is not None else default_data_dir()
        self._token = token
        self._ssl_context: ssl.SSLContext | None = None
        if parts.scheme == "https":
            self._ssl_context = ssl_context or ssl.create_default_context()
        self._connections_max = min(max_connections, max_connections_per_host)
        self._http: httpx.AsyncClient | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def __aenter__(self) -> RustAPIClient:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections. Idempotent; a later request reconnects."""
        http, self._http = self._http, None
        if http is not None:
            await http.aclose()

    def _http_client(self) -> httpx.AsyncClient:
        """Returns the HTTP client for this event loop; connections cannot move between loops."""
        loop = asyncio.get_running_loop()
        if self._http is None or self._loop is not loop:
            self._loop = loop
            self._http = httpx.AsyncClient(
                limits=httpx.Limits(max_connections=self._connections_max),
                # Without a context the URL is http://, where there is nothing to verify.
                verify=self._ssl_context or False,
                # The token must not reach a proxy, nor another server.
                trust_env=False,
                follow_redirects=False,
                timeout=None,
            )
        return self._http

    async def _resolve_target(self) -> Door:
        if self._token is not None:
            return Door(self.base_url, self._token)
        # Reads files, which may block on a slow disk.
        return await asyncio.to_thread(door_for, self.base_url, self.data_dir)

    async def _send(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None,
        timeout: float | None,
        accept: str,
    ) -> bytes:
        headers = {"accept": accept, "user-agent": "bizra-sovereign"}
        content: bytes | None = None
        if body is not None:
            # A value that is not JSON-serializable is the caller's error, raised before sending.
            content = json.dumps(body, allow_nan=False, ensure_ascii=False).encode("utf-8")
            headers["content-type"] = "application/json"
        target = await self._resolve_target()
        if target.token is not None:
            headers["authorization"] = f"Bearer {target.token}"
        url = f"{target.url}{_PREFIX}{path}"
        timeout = self.timeout if timeout is None else timeout
        request = self._http_client().stream(method, url, headers=headers, content=content)
        try:
            # httpx timeouts apply per chunk; this one covers the whole response.
            response, response_body = await asyncio.wait_for(_read(request), timeout)
        except asyncio.TimeoutError as error:
            raise RustUnreachable(f"no response from {url} within {timeout:g} s") from error
        except httpx.HTTPError as error:
            reason = str(error) or type(error).__name__
            raise RustUnreachable(f"no response from {url}: {reason}") from error
        if response.status_code == 200:
            return response_body
        raise RustAPIError.of(
            response.status_code, response.headers, response_body, target.withheld
        )

    async def request_text(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float | None = None,
        accept: str = "application/json",
    ) -> str:
        response_body = await self._send(method, path, body, timeout, accept)
        return response_body.decode("utf-8", "replace")

    async def request(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float | None = None,
    ) -> dict[str, Any]:
        response_body = await self._send(method, path, body, timeout, "application/json")
        value = json_object(response_body)
        if value is None:
            raise RustUnreachable(f"{self.base_url}{_PREFIX}{path} did not return a JSON object")
        return value

    async def websocket(self, *, timeout: float | None = None) -> RustWebSocket:
        """``GET /ws``: opens a WebSocket, which the caller must close."""
        return await RustWebSocket.connect(
            await self._resolve_target(),
            f"{_PREFIX}/ws",
            timeout=timeout if timeout is not None else self.timeout,
            ssl_context=self._ssl_context,
        )

    async def health_check(self) -> RustServiceHealth:
        """Returns the node's health. Never raises: an unreachable node is UNHEALTHY."""
        try:
            return health_of(await self.health())
        except (RustAPIError, RustUnreachable) as error:
            return health_of(error)

    async def get_status(self) -> dict[str, Any]:
        """Like :meth:`status`, but returns a failure under ``error``."""
        return await _or_error(self.status(), {})

    async def check_gates(
        self, content: BytesLike | str, snr_score: float, ihsan_score: float
    ) -> dict[str, Any]:
        """Like :meth:`gates_check`, but a failure returns ``error`` and ``passed`` false."""
        return await _or_error(self.gates_check(content, snr_score, ihsan_score), {"passed": False})

    async def inference_generate(
        self,
        prompt: str,
        system_prompt: str | None = None,
        tier: str | None = "local",
        max_tokens: int | None = None,
    ) -> dict[str, Any]:
        """Like :meth:`inference`, but a failure returns ``error`` and an empty ``text``.

        Without ``max_tokens`` the node chooses the limit, within the model's context window.
        """
        request = self.inference(prompt, system=system_prompt, tier=tier, max_tokens=max_tokens)
        return await _or_error(request, {"text": ""})

    async def get_federation_status(self) -> dict[str, Any]:
        """Like :meth:`federation_status`, but a failure returns ``error``, ``connected`` false."""
        return await _or_error(self.federation_status(), {"connected": False, "peers": 0})


async def _or_error(request: Awaitable[dict[str, Any]], defaults: dict[str, Any]) -> dict[str, Any]:
    """Awaits a response. On failure, returns the error merged with ``defaults``."""
    try:
        return await request
    except asyncio.CancelledError:
        raise
    except (RustAPIError, RustUnreachable) as error:
        return {**defaults, **error.to_dict()}
    except (TypeError, ValueError) as error:
        # The request is not JSON-serializable, for example a score that is NaN.
        failure = {"error": str(error), "code": "INVALID_ARGUMENT", "details": None, "status": 0}
        return {**defaults, **failure}


async def _read(
    request: AbstractAsyncContextManager[httpx.Response],
) -> tuple[httpx.Response, bytes]:
    """Sends a request and reads the complete response body."""
    async with request as response:
        content = bytearray()
        async for chunk in response.aiter_bytes():
            content += chunk
            if len(content) > ANSWER_BYTES_MAX:
                raise RustUnreachable(f"the response has more than {ANSWER_BYTES_MAX} bytes")
        return response, bytes(content)
