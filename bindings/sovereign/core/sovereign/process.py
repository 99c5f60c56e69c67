"""Runs a node as a child process: locates, starts, monitors and stops it."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import socket
import subprocess
import threading
import time
import weakref
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Callable

from core.sovereign.api_client import RustAPIClient
from core.sovereign.binary import build_tree, find_binary
from core.sovereign.data_dir import PathLike, default_data_dir, running_node
from core.sovereign.errors import PrivateFileError

__all__ = ["RustProcessManager"]

logger = logging.getLogger(__name__)

#: Seconds that a started node has to become ready.
START_TIMEOUT = 30.0
#: Seconds between readiness probes.
_PROBE_INTERVAL = 0.05
#: Maximum retained output lines, and maximum characters per line.
_LINES_MAX = 200
_LINE_CHARS_MAX = 4096


class RustProcessManager:
    """Runs one node as a child process, and stops it at the latest when the interpreter exits.

    Args:
        bizra_omega_path: The binary, or a build tree that contains it; by default it is located by
            :func:`~core.sovereign.binary.find_binary`.
        api_port: The port to serve on; 0 lets the system choose, and :attr:`api_port` is then the
            chosen port.
        gossip_port: The port for peers.
        data_dir: The node's data directory; by default ``BIZRA_DATA_DIR`` or ``~/.bizra``.
        host: The address to listen on. Without TLS the node accepts only a loopback address.
        extra_args: Additional command-line arguments.
        env: Environment variables to add to those of this process.
        start_timeout: Seconds that the node has to become ready.
        stop_timeout: Seconds that it has to finish in-flight requests before it is killed.

    The node is stopped when this object is garbage-collected or the interpreter exits. If the
    interpreter is killed (SIGKILL, or an unhandled SIGTERM), the node keeps running, and the next
    start reports that the port is in use.
    """

    def __init__(
        self,
        bizra_omega_path: PathLike | None = None,
        api_port: int = 3001,
        gossip_port: int = 7946,
        *,
        data_dir: PathLike | None = None,
        host: str = "127.0.0.1",
        extra_args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        start_timeout: float = START_TIMEOUT,
        stop_timeout: float = 10.0,
    ) -> None:
        for name, port in (("api_port", api_port), ("gossip_port", gossip_port)):
            if not 0 <= port <= 65535:
                raise ValueError(f"{name} must be between 0 and 65535, got {port}")
        self._explicit_path = bizra_omega_path
        self._requested_port = api_port
        self.api_port = api_port
        self.gossip_port = gossip_port
        self.data_dir = Path(data_dir) if data_dir is not None else default_data_dir()
        self.host = host
        self._extra_args = tuple(extra_args)
        self._env = dict(env or {})
        self._start_timeout = start_timeout
        self._stop_timeout = stop_timeout
        self._child: _Child | None = None
        self._is_starting = False
        self._on_exit: Callable[[int], object] | None = None
        self._finalizer: weakref.finalize[..., RustProcessManager] | None = None
        #: Error of the last start; ``None`` if it succeeded.
        self.last_error: str | None = None

    @property
    def bizra_omega_path(self) -> Path:
        """The given binary or build tree, or else :func:`~core.sovereign.binary.build_tree`."""
        return build_tree(self._explicit_path)

    @property
    def base_url(self) -> str:
        """Base URL of the node."""
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.host, self.host)
        return (
            f"http://[{host}]:{self.api_port}" if ":" in host else f"http://{host}:{self.api_port}"
        )

    @property
    def pid(self) -> int | None:
        """Process id, or ``None`` if the process is not running."""
        return self._child.pid if self._child is not None and self._child.is_alive() else None

    @property
    def exit_code(self) -> int | None:
        """Exit code (negative: the signal number); ``None`` while the process runs."""
        return None if self._child is None else self._child.exit_code

    @property
    def output(self) -> list[str]:
        """The last lines of the process's output."""
        return [] if self._child is None else list(self._child.lines)

    def set_exit_callback(self, callback: Callable[[int], object] | None) -> None:
        """Sets a callback for the exit code, called unless :meth:`stop` ended the process.

        It runs in a background thread.
        """
        self._on_exit = callback

    def is_running(self) -> bool:
        """Whether the started process is running."""
        return self._child is not None and self._child.is_alive()

    def uptime(self) -> float:
        """Returns the seconds since the process was started; 0 if it is not running."""
        return (
            time.monotonic() - self._child.started_at
            if self._child and self._child.is_alive()
            else 0.0
        )

    async def start(self, wait_for_health: bool = True) -> bool:
        """Starts the node and waits until it is serving.

        Returns False if the binary is missing, the port is in use, the process exited, or it was
        not ready in time. :attr:`last_error` then has the reason, and nothing is left running.
        Returns True at once if the node is already running.
        """
        if self._is_starting:
            return self._failed("another start is under way")
        if self.is_running():
            return True
        self._is_starting = True
        try:
            return await self._start(wait_for_health)
        finally:
            self._is_starting = False

    async def _start(self, wait_for_health: bool) -> bool:
        self.last_error = None
        self.api_port = self._requested_port
        binary, origin_or_error = find_binary(self._explicit_path)
        if binary is None:
            return self._failed(origin_or_error)
        bind_error = await asyncio.to_thread(_bind_error, self.host, self.api_port)
        if bind_error is not None:
            return self._failed(bind_error)
        command = [
            str(binary),
            *("--host", self.host, "--port", str(self.api_port)),
            *("--gossip-port", str(self.gossip_port), "--data-dir", str(self.data_dir)),
            *self._extra_args,
        ]
        logger.info("starting %s, found by %s", binary, origin_or_error)
        try:
            # Spawning takes milliseconds, and in a thread it could not be undone on cancellation.
            child = _Child(command, {**os.environ, **self._env})
        except OSError as error:
            return self._failed(f"failed to start {binary}: {error}")
        self._child = child
        if self._finalizer is not None:
            self._finalizer.detach()
        self._finalizer = weakref.finalize(self, child.shut_down_in_background, self._stop_timeout)
        # At interpreter exit, _stop_all stops all children together.
        self._finalizer.atexit = False
        _CHILDREN.add(child)
        child.watch(weakref.WeakMethod(self._on_unexpected_exit))
        if not wait_for_health:
            return True
        try:
            problem = await self._wait_until_serving(child)
        except BaseException:
            # A cancelled caller would never stop the child, so stop it here.
            child.terminate_gracefully()
            raise
        if problem is None:
            logger.info("the node is serving at %s", self.base_url)
            return True
        await asyncio.to_thread(self.stop)
        return self._failed(problem)

    async def _wait_until_serving(self, child: _Child) -> str | None:
        """Waits until the child is serving. Returns an error message, or ``None`` on success."""
        deadline = time.monotonic() + self._start_timeout
        while time.monotonic() < deadline:
            if not child.is_alive():
                return f"the node exited with {child.exit_code}: {child.last_line()}"
            if await self._has_published_address(child):
                async with RustAPIClient(
                    self.base_url, timeout=2.0, data_dir=self.data_dir
                ) as client:
                    health = await client.health_check()
                if health.serves():
                    return None
            await asyncio.sleep(_PROBE_INTERVAL)
        return f"the node is not ready after {self._start_timeout:g} s: {child.last_line()}"

    async def _has_published_address(self, child: _Child) -> bool:
        """Whether the data directory's address file was written by this child, not another node."""
        try:
            address = await asyncio.to_thread(running_node, self.data_dir)
        except PrivateFileError:
            return False
        if address is None or address.pid != child.pid:
            return False
        if self.api_port == 0:
            self.api_port = int(address.url.rpartition(":")[2])
        return True

    def _failed(self, reason: str) -> bool:
        self.last_error = reason
        logger.warning("failed to start the node: %s", reason)
        return False

    def _on_unexpected_exit(self, code: int) -> None:
        logger.warning("the node exited unexpectedly with %s: %s", code, self.output[-1:])
        if self._on_exit is not None:
            try:
                self._on_exit(code)
            except Exception:
                logger.exception("the exit callback failed")

    def stop(self) -> None:
        """Stops the node gracefully (SIGTERM), and kills it if it does not exit in time.

        Blocks until it has exited; in a coroutine use :meth:`astop`. Does nothing if none runs.
        """
        if self._child is not None:
            self._child.shut_down(self._stop_timeout)
            if self._finalizer is not None:
                self._finalizer.detach()

    async def astop(self) -> None:
        """Like :meth:`stop`, without blocking the event loop."""
        await asyncio.to_thread(self.stop)


class _Child:
    """A child process and the thread that reads its output until it exits."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        # Use a new session, so that Ctrl-C reaches only the interpreter, which stops the node.
        self._process = subprocess.Popen(
            command,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.pid = self._process.pid
        self.started_at = time.monotonic()
        self.exit_code: int | None = None
        self.lines: deque[str] = deque(maxlen=_LINES_MAX)
        self._parent_pid = os.getpid()
        self._stop_requested = False
        self._exited = threading.Event()
        self._exit_callback: weakref.WeakMethod[Callable[[int], None]] | None = None

    def watch(self, on_exit: weakref.WeakMethod[Callable[[int], None]]) -> None:
        self._exit_callback = on_exit
        threading.Thread(target=self._drain, name="bizra-api-output", daemon=True).start()

    def is_alive(self) -> bool:
        return self.exit_code is None

    def last_line(self) -> str:
        return self.lines[-1] if self.lines else "no output"

    def _drain(self) -> None:
        """Reads the output until EOF, so that the node never blocks on a full pipe."""
        stream = self._process.stdout
        if stream is not None:
            with stream:
                for raw in iter(lambda: stream.readline(_LINE_CHARS_MAX), b""):
                    line = raw.decode("utf-8", "replace").rstrip()
                    self.lines.append(line)
                    logger.debug("bizra-api: %s", line)
        self.exit_code = self._process.wait()
        self._exited.set()
        _CHILDREN.discard(self)
        on_exit = (
            None if self._exit_callback is None or self._stop_requested else self._exit_callback()
        )
        if on_exit is not None:
            on_exit(self.exit_code)

    def terminate_gracefully(self) -> None:
        if self.is_alive() and self._parent_pid == os.getpid():
            self._stop_requested = True
            self._process.terminate()

    def shut_down_in_background(self, timeout: float) -> None:
        """Stops the process without blocking the garbage collector."""
        if self.is_alive() and self._parent_pid == os.getpid():
            self.terminate_gracefully()
            threading.Thread(target=self.shut_down, args=(timeout,), daemon=True).start()

    def shut_down(self, timeout: float) -> None:
        """Sends SIGTERM, then SIGKILL, and waits for the exit. Does nothing in a forked child."""
        if self._parent_pid != os.getpid():
            return
        self.terminate_gracefully()
        if not self._exited.wait(timeout):
            logger.warning("the node did not exit within %g s; killing it", timeout)
            self._process.kill()
            self._exited.wait()


_CHILDREN: set[_Child] = set()


def _stop_all() -> None:
    """Stops every running node that this interpreter started."""
    children = list(_CHILDREN)
    for child in children:
        child.terminate_gracefully()
    for child in children:
        child.shut_down(10.0)


atexit.register(_stop_all)


def _bind_error(host: str, port: int) -> str | None:
    """Returns the reason why the address cannot be bound, or ``None`` if it can."""
    if port == 0:
        return None
    try:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        return f"failed to resolve {host}: {error.strerror}"
    family, kind, _, _, address = addresses[0]
    with socket.socket(family, kind) as probe:
        # Like the node, ignore connections in TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError as error:
            return f"cannot listen on port {port} of {host}: {error.strerror}"
    return None
