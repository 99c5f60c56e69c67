"""RustProcessManager, tested with fake node binaries."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import until

from core.sovereign import RustProcessManager
from core.sovereign.binary import find_binary

PACKAGE = Path(__file__).resolve().parents[1]

#: Script that imitates a node's lock, address file and health endpoint.
FAKE_NODE = """
import fcntl, http.server, json, os, pathlib, signal, sys, threading
options = dict(zip(sys.argv[1::2], sys.argv[2::2]))
data_dir = pathlib.Path(options["--data-dir"])
data_dir.mkdir(parents=True, exist_ok=True)
lock = open(data_dir / "lock", "w")
fcntl.flock(lock, fcntl.LOCK_EX)
print(os.getpid(), file=lock, flush=True)
(data_dir / "arguments").write_text(json.dumps(sys.argv[1:]))
(data_dir / "variables").write_text(json.dumps(dict(os.environ)))
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/api/v1/noise":
            for number in range(20000):
                print("line", number, "x" * 80)
            sys.stdout.flush()
        found = {"status": "healthy", "uptime_seconds": 1.0, "requests_served": 1}
        body = json.dumps(found).encode()
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def log_message(self, *args): pass
server = http.server.ThreadingHTTPServer((options["--host"], int(options["--port"])), Handler)
url = "http://127.0.0.1:%d" % server.server_address[1]
address = data_dir / "address"
address.write_text(json.dumps({"pid": os.getpid(), "url": url, "certificate": None}))
address.chmod(0o600)
def on_sigterm(*_):
    (data_dir / "left").write_text("in order")
    os._exit(0)
signal.signal(signal.SIGTERM, on_sigterm)
print("serving", url, flush=True)
server.serve_forever()
"""


def program(folder: Path, text: str = FAKE_NODE, name: str = "bizra-api") -> Path:
    """Writes an executable Python script and returns its path."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / name
    path.write_text(f"#!{sys.executable}\n{textwrap.dedent(text)}")
    path.chmod(0o755)
    return path


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[RustProcessManager]:
    instance = RustProcessManager(
        program(tmp_path / "bin"), api_port=0, data_dir=tmp_path / "data", start_timeout=20.0
    )
    yield instance
    instance.stop()


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    try:
        # A zombie (exited but not yet reaped) does not count as running.
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return Path("/proc/self").exists() is False
    return state != "Z"


async def test_node_starts_serves_and_stops_gracefully(
    manager: RustProcessManager, tmp_path: Path
) -> None:
    assert (manager.is_running(), manager.uptime(), manager.pid) == (False, 0.0, None)
    assert await manager.start(), manager.last_error
    assert manager.is_running()
    assert manager.api_port != 0
    assert 0 < manager.uptime() < 60
    pid = manager.pid
    assert await manager.start(), "it runs already"
    assert manager.pid == pid
    manager.stop()
    assert (manager.is_running(), manager.uptime(), manager.exit_code) == (False, 0.0, 0)
    assert (tmp_path / "data" / "left").read_text() == "in order"
    manager.stop()
    # Restart, on a newly assigned port.
    assert await manager.start(), manager.last_error
    assert manager.pid != pid
    await manager.astop()
    assert not manager.is_running()


async def test_arguments_and_environment_reach_the_child(tmp_path: Path) -> None:
    manager = RustProcessManager(
        program(tmp_path / "bin"),
        api_port=0,
        gossip_port=7999,
        data_dir=tmp_path / "data",
        extra_args=("--log-format", "json"),
        env={"RUST_LOG": "debug"},
    )
    assert await manager.start(), manager.last_error
    manager.stop()
    expected = [
        *("--host", "127.0.0.1", "--port", "0", "--gossip-port", "7999"),
        *("--data-dir", str(tmp_path / "data"), "--log-format", "json"),
    ]
    assert (tmp_path / "data" / "arguments").read_text() == str(expected).replace("'", '"')
    assert '"RUST_LOG": "debug"' in (tmp_path / "data" / "variables").read_text()


async def test_verbose_child_does_not_block_on_its_pipe(
    manager: RustProcessManager,
) -> None:
    assert await manager.start(), manager.last_error
    # The child prints megabytes into a 64 KiB pipe, so it responds only if the pipe is drained.
    reader, writer = await asyncio.open_connection("127.0.0.1", manager.api_port)
    for _ in range(2):
        writer.write(b"GET /api/v1/noise HTTP/1.1\r\nhost: x\r\n\r\n")
        assert b"200" in await asyncio.wait_for(reader.readline(), 30)
        writer.close()
        reader, writer = await asyncio.open_connection("127.0.0.1", manager.api_port)
    writer.close()
    await writer.wait_closed()
    await until(lambda: any("line 19999" in line for line in manager.output))
    assert len(manager.output) <= 200


async def test_exit_during_startup_is_detected_early(tmp_path: Path) -> None:
    path = program(tmp_path, "import sys; print('no key', file=sys.stderr); sys.exit(2)")
    manager = RustProcessManager(path, api_port=0, data_dir=tmp_path / "data")
    started = time.monotonic()
    assert not await manager.start()
    assert time.monotonic() - started < 20
    assert manager.last_error == "the node exited with 2: no key"
    assert (manager.is_running(), manager.exit_code) == (False, 2)


async def test_unexpected_exit_triggers_the_callback(manager: RustProcessManager) -> None:
    exit_codes: list[int] = []
    manager.set_exit_callback(exit_codes.append)
    assert await manager.start(), manager.last_error
    os.kill(manager.pid or 0, signal.SIGKILL)
    await until(lambda: exit_codes)
    assert exit_codes == [-signal.SIGKILL]
    assert not manager.is_running()
    # A requested stop does not trigger the callback.
    assert await manager.start(), manager.last_error
    manager.stop()
    assert exit_codes == [-signal.SIGKILL]


async def test_child_is_stopped_after_start_timeout(tmp_path: Path) -> None:
    path = program(tmp_path, "import time; print('thinking', flush=True); time.sleep(600)")
    manager = RustProcessManager(path, api_port=0, data_dir=tmp_path / "data", start_timeout=0.5)
    assert not await manager.start()
    assert "is not ready after 0.5 s" in (manager.last_error or "")
    assert not manager.is_running()


async def test_child_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    text = FAKE_NODE.replace("os._exit(0)", "pass")
    manager = RustProcessManager(
        program(tmp_path / "bin", text), api_port=0, data_dir=tmp_path / "data", stop_timeout=0.3
    )
    assert await manager.start(), manager.last_error
    manager.stop()
    assert manager.exit_code == -signal.SIGKILL


async def test_port_in_use_fails_startup(tmp_path: Path) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        manager = RustProcessManager(
            program(tmp_path / "bin"), api_port=port, data_dir=tmp_path / "data"
        )
        assert not await manager.start()
        assert f"cannot listen on port {port}" in (manager.last_error or "")
        assert not (tmp_path / "data").exists(), "nothing was started"


async def test_address_file_with_another_pid_is_ignored(tmp_path: Path) -> None:
    # The child listens, but writes another PID to the address file.
    text = FAKE_NODE.replace('{"pid": os.getpid()', '{"pid": os.getpid() + 1')
    manager = RustProcessManager(
        program(tmp_path / "bin", text), api_port=0, data_dir=tmp_path / "data", start_timeout=1.0
    )
    assert not await manager.start()
    assert not manager.is_running()


async def test_another_node_in_the_data_dir_is_not_mistaken_for_the_child(
    manager: RustProcessManager, tmp_path: Path
) -> None:
    assert await manager.start(), manager.last_error
    idle = program(tmp_path / "idle", "import time; time.sleep(600)")
    second = RustProcessManager(idle, api_port=0, data_dir=tmp_path / "data", start_timeout=0.5)
    assert not await second.start()
    assert not second.is_running()
    assert manager.is_running()


async def test_cancelled_start_stops_the_child(tmp_path: Path) -> None:
    path = program(tmp_path, "import time; time.sleep(600)")
    manager = RustProcessManager(path, api_port=0, data_dir=tmp_path / "data")
    starting = asyncio.ensure_future(manager.start())
    await until(lambda: manager.pid)
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting
    await until(lambda: not manager.is_running())


async def test_garbage_collected_manager_stops_the_child(tmp_path: Path) -> None:
    def readers() -> int:
        return sum(thread.name == "bizra-api-output" for thread in threading.enumerate())

    before = readers()
    manager = RustProcessManager(program(tmp_path / "bin"), api_port=0, data_dir=tmp_path / "data")
    assert await manager.start(), manager.last_error
    pid = manager.pid or 0
    del manager
    gc.collect()
    await until(lambda: not is_alive(pid))
    # The output reader thread exits too.
    await until(lambda: readers() <= before)


SCRIPT = """
import asyncio, os, sys
from core.sovereign import RustProcessManager
manager = RustProcessManager(sys.argv[1], api_port=0, data_dir=sys.argv[2])
assert asyncio.run(manager.start()), manager.last_error
print(manager.pid, flush=True)
{end}
"""


@pytest.mark.parametrize(
    "end", ["", "sys.exit(3)", "raise KeyboardInterrupt", "import gc; gc.disable()"]
)
def test_child_stops_at_interpreter_exit(end: str, tmp_path: Path) -> None:
    script = program(tmp_path, SCRIPT.format(end=end), "script")
    result = subprocess.run(
        [sys.executable, str(script), str(program(tmp_path / "bin")), str(tmp_path / "data")],
        env={**os.environ, "PYTHONPATH": str(PACKAGE)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    pid = int(result.stdout.split()[0])
    assert not is_alive(pid), result.stderr
    assert (tmp_path / "data" / "left").read_text() == "in order"


def test_forked_child_exit_does_not_stop_parent_node(tmp_path: Path) -> None:
    fork = """
    child = os.fork()
    if child == 0:
        sys.exit(0)  # Runs the atexit handlers.
    os.waitpid(child, 0)
    print("runs" if manager.is_running() and not os.path.exists(sys.argv[2] + "/left") else "gone")
    """
    script = program(tmp_path, SCRIPT.format(end=textwrap.dedent(fork)), "script")
    result = subprocess.run(
        [
            *(sys.executable, "-W", "ignore::DeprecationWarning", str(script)),
            *(str(program(tmp_path / "bin")), str(tmp_path / "data")),
        ],
        env={**os.environ, "PYTHONPATH": str(PACKAGE)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "runs" in result.stdout.split(), result.stderr
    assert not is_alive(int(result.stdout.split()[0]))


async def test_missing_or_broken_binary_sets_last_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager = RustProcessManager(tmp_path / "absent", api_port=0)
    assert not await manager.start()
    assert "no bizra-api binary" in (manager.last_error or "")
    broken = tmp_path / "broken"
    broken.write_text("#!/no/such/interpreter\n")
    broken.chmod(0o755)
    manager = RustProcessManager(broken, api_port=0)
    assert not await manager.start()
    assert "failed to start" in (manager.last_error or "")
    for port in (-1, 65536):
        with pytest.raises(ValueError, match="must be between 0 and 65535"):
            RustProcessManager(api_port=port)


def test_bizra_omega_path_resolves_the_build_tree(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("BIZRA_OMEGA_PATH", raising=False)
    tree = tmp_path / "tree"
    tree.mkdir()
    monkeypatch.chdir(tree)
    assert RustProcessManager().bizra_omega_path == Path("bizra-omega"), "no build tree exists"
    (tree / "Cargo.toml").write_text('[package]\nname = "bizra-omega"\n')
    assert RustProcessManager().bizra_omega_path == tree
    monkeypatch.setenv("BIZRA_OMEGA_PATH", "/somewhere")
    assert RustProcessManager().bizra_omega_path == Path("/somewhere")
    assert RustProcessManager(tmp_path).bizra_omega_path == tmp_path


def test_find_binary_search_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("BIZRA_API_BIN", "BIZRA_OMEGA_PATH"):
        monkeypatch.delenv(name, raising=False)
    empty = tmp_path / "empty"
    empty.mkdir()
    monkeypatch.setenv("PATH", str(empty))
    monkeypatch.chdir(empty)
    binary, reason = find_binary()
    assert binary is None
    assert "cargo build --release" in reason

    tree = tmp_path / "tree"
    debug = program(tree / "target/debug")
    monkeypatch.chdir(tree)
    assert find_binary()[0] is None, "a folder without the node's manifest is not its build tree"
    (tree / "Cargo.toml").write_text('[package]\nname = "bizra-omega"\n')
    assert find_binary()[0] == debug
    (tree / "src").mkdir()
    monkeypatch.chdir(tree / "src")
    assert find_binary()[0] == debug
    release = program(tree / "target/release")
    assert find_binary()[0] == release

    on_path = program(tmp_path / "bin")
    monkeypatch.setenv("PATH", str(on_path.parent))
    assert find_binary() == (on_path, "PATH")
    other = tmp_path / "other"
    monkeypatch.setenv("BIZRA_OMEGA_PATH", str(other))
    binary, reason = find_binary()
    assert binary is None, "an explicit path must not fall back to other locations"
    assert str(other) in reason
    built = program(other / "target/debug")
    assert find_binary() == (built, "BIZRA_OMEGA_PATH")
    monkeypatch.setenv("BIZRA_API_BIN", str(debug))
    assert find_binary() == (debug, "BIZRA_API_BIN")
    assert find_binary(release) == (release, "the path that was given")
    assert find_binary(tree)[0] == release
