"""Shared test helpers."""

from __future__ import annotations

import asyncio
import json
import os
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

REPOSITORY = Path(__file__).resolve().parents[3]
#: The dead Ollama URL keeps the node from using a local model server. Configured by path, the demo
#: model counts as a regular model, and so is the fallback for tiers without a backend.
NODE_ENV = {
    "BIZRA_INFERENCE__OLLAMA__URL": "http://127.0.0.1:9",
    "BIZRA_INFERENCE__EDGE__MODEL": str(REPOSITORY / "models/bizra-demo.gguf"),
}


def vectors() -> dict[str, Any]:
    """Returns the protocol's golden test vectors."""
    data: dict[str, Any] = json.loads((REPOSITORY / "tests/it/vectors/pci.json").read_text("utf-8"))
    return data


def skip_or_fail(reason: str) -> None:
    """Skips a test whose prerequisite is missing, or fails it in CI."""
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


class MockNode:
    """HTTP server that returns canned responses and records the requests."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, str, dict[str, str], bytes]] = []
        self.responses: dict[str, tuple[int, dict[str, str], bytes]] = {}
        self.delay = 0.0
        #: Set when a client disconnects before the response is sent.
        self.disconnected = threading.Event()
        mock = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def _serve(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length") or 0))
                headers = {name.lower(): value for name, value in self.headers.items()}
                mock.requests.append((self.command, self.path, headers, body))
                deadline = time.monotonic() + mock.delay
                while time.monotonic() < deadline:
                    self.connection.settimeout(0.02)
                    try:
                        if self.connection.recv(1) == b"":
                            mock.disconnected.set()
                            self.close_connection = True
                            return
                    except TimeoutError:
                        continue
                    except OSError as error:
                        if "timed out" not in str(error):
                            mock.disconnected.set()
                            self.close_connection = True
                            return
                self.connection.settimeout(None)
                status, extra, content = mock.responses.get(
                    self.path, (404, {}, b'{"error":"no such path","code":"NOT_FOUND"}')
                )
                self.send_response(status)
                self.send_header("content-length", str(len(content)))
                for name, value in extra.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(content)

            do_GET = do_POST = _serve

            def log_message(self, format: str, *args: Any) -> None:
                """Suppresses request logging."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self._server.block_on_close = False
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))
        self._thread.start()
        self.port = self._server.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}"

    def respond(self, path: str, value: Any, status: int = 200, **headers: str) -> None:
        """Sets the response for ``path`` under ``/api/v1``: raw bytes, or a JSON value."""
        response_headers = {name.replace("_", "-"): text for name, text in headers.items()}
        content = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.responses[f"/api/v1{path}"] = (status, response_headers, content)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


async def until(condition: Callable[[], object], seconds: float = 20.0) -> None:
    """Waits until ``condition`` holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        await asyncio.sleep(0.01)
