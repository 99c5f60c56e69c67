"""Shared code of the benchmarks: servers, models, load, alternating rounds and Markdown tables. Linux only.

`cargo xtask bench NAME` builds the node, installs the peers that xtask/src/bench.rs lists, and runs NAME.py.
"""

import argparse
import asyncio
import atexit
import collections
import contextlib
import http.client
import itertools
import json
import os
import platform
import random
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[1]
PROGRAMS = Path(os.environ.get("BIZRA_TEST_PROGRAMS") or sys.exit("run this script with cargo xtask bench NAME")).resolve()
CHAT_REPOSITORY = "hf.co/HuggingFaceTB/SmolLM2-135M-Instruct"
CHAT_MODEL = f"{CHAT_REPOSITORY}:Q8_0"
# `load` replaces this mark with the number of the request, so that no cache can answer it.
MARK = "@N@"
REQUEST_NUMBERS = itertools.count()
# Below the ephemeral range, so that no outgoing connection takes the port of a stopped server.
PORTS = itertools.count(random.randrange(10_000, 20_000))

cleanup = contextlib.ExitStack()
atexit.register(cleanup.close)
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))


def option_parser(**defaults):
    """Returns a parser with an option for each of `defaults`, and the script's docstring as its help."""
    description = sys.modules["__main__"].__doc__
    parser = argparse.ArgumentParser(f"cargo xtask bench {Path(sys.argv[0]).stem}", None, description, formatter_class=argparse.RawTextHelpFormatter)
    for name, default in defaults.items():
        parser.add_argument("--" + name.replace("_", "-"), type=type(default), default=default, help="default: %(default)s")
    return parser


def peer(name):
    """Returns the path of a program that xtask has installed."""
    return Path(os.environ["BIZRA_TEST_" + name.upper().replace("-", "_")]).absolute()


def version(name):
    """Returns the version of the package that holds `peer(name)`, which pip and conda record in a file name."""
    prefix = peer(name).parents[1]
    records = [*prefix.glob("conda-meta/*.json"), *prefix.glob("lib/*/site-packages/*.dist-info")]
    package = re.sub("[-_]", "[-_]", "llama.cpp" if name == "llama-server" else name)
    matches = (re.match(rf"{package}-(\d[^-]*?)(-|\.dist)", it.name) for it in records)
    return next((it[1] for it in matches if it), "of unknown version")


def model_file(name):
    """Returns the GGUF file `name`, or else that of the model `name`, which is pulled from Hugging Face once."""
    if Path(name).is_file():
        return Path(name).resolve()
    data_dir = CHECKOUT / "target/bench/models"
    link = data_dir / re.sub(r"\W", "-", name)
    if not link.exists():
        pull = [PROGRAMS / "bizra", "--data-dir", data_dir, "--json", "models", "pull", name]
        result = subprocess.run(pull, stdout=subprocess.PIPE, text=True)
        if result.returncode:
            sys.exit(f"cannot pull {name}; pass a GGUF file instead: {result.stdout}")
        link.unlink(missing_ok=True)
        link.symlink_to(json.loads(result.stdout)["path"])
    return link.resolve()


def free_port():
    for port in PORTS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def wait_until(label, condition, seconds=60):
    """Polls `condition` until it holds, and returns the seconds that this took."""
    start = time.monotonic()
    while time.monotonic() < start + seconds:
        with contextlib.suppress(ConnectionError):
            if condition():
                return time.monotonic() - start
        time.sleep(0.05)
    sys.exit(f"timed out after {seconds} s: {label}")


def cpu_ms(pid):
    """Returns the user and system time of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) * 1000 / os.sysconf("SC_CLK_TCK")


def memory_mb(pid, field="VmRSS"):
    """Returns the resident memory of a process, or its peak with the field VmHWM."""
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


class Endpoint:
    """An HTTP server on loopback."""

    def __init__(self, port, key="none"):
        self.port = port
        self.key = key
        self.url = f"http://127.0.0.1:{port}"

    def request(self, path, body=None, key=None):
        """Sends a GET, or a POST with a JSON body. Returns the unread response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=600)
        headers = {"content-type": "application/json", "authorization": f"Bearer {key or self.key}", "connection": "close"}
        connection.request(*(("GET", path, None) if body is None else ("POST", path, json.dumps(body))), headers)
        return connection.getresponse()

    def call(self, path, body=None):
        """Returns the JSON of a response, and exits unless the request succeeds."""
        with self.request(path, body) as response:
            if response.status >= 300:
                sys.exit(f"{path}: status {response.status}: {response.read().decode()}")
            return json.load(response)

    def stream(self, path, body, key=None):
        """Yields the seconds since the request and the event, for server-sent events, JSON lines or an error."""
        start = time.perf_counter()
        with self.request(path, body, key) as response:
            for line in response:
                if b"{" in line:
                    yield time.perf_counter() - start, json.loads(line.removeprefix(b"data: "))


class Server(Endpoint):
    """A child process with its own port, home directory and environment. It is stopped when the script ends."""

    def __init__(self):
        super().__init__(free_port())
        self.home = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bizra-bench-")))
        self.log = self.home / "log"
        self.env = {"HOME": str(self.home)}
        self.process = None
        cleanup.callback(self.stop)

    def spawn(self, *command):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(list(map(str, command)), env=self.env, cwd=self.home, stdout=log, stderr=log)
        return self

    def ready(self, path="/health", expected=b""):
        """Waits until `path` responds with `expected`. If the process ends first, exits with its log."""

        def responds():
            if self.process.poll() is not None:
                sys.exit(f"{self.process.args[0]} exited with {self.process.returncode}:\n{self.log.read_text()[-3000:]}")
            with self.request(path) as response:
                return response.status == 200 and expected in response.read()

        wait_until(f"{self.process.args[0]} serves {path}", responds, seconds=180)
        return self

    def stop(self, signum=signal.SIGTERM):
        if self.process:
            self.process.send_signal(signum)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(30)
            self.process.kill()
            self.process.wait()
        return self


class Node(Server):
    """A node in its default configuration, plus `settings`: TOML with dotted keys."""

    def __init__(self, settings="", prefix=()):
        super().__init__()
        self.prefix = prefix
        self.data = self.home / "data"
        self.data.mkdir(mode=0o700)
        defaults = f'http.port = {self.port}\nhttp.drain_seconds = 0\ninference.ollama.url = ""\n'
        (self.data / "node.toml").write_text(defaults + settings)

    def launch(self):
        return self.spawn(*self.prefix, PROGRAMS / "bizra-api", "--data-dir", self.data)

    def start(self):
        self.launch().ready("/livez")
        self.key = (self.data / "api-token").read_text().strip()
        return self

    def api(self, path, body=None):
        return self.call("/api/v1" + path, body)

    def run_cli(self, *arguments):
        command = [*self.prefix, PROGRAMS / "bizra", "--data-dir", self.data, *arguments]
        return subprocess.run(list(map(str, command)), env=self.env, capture_output=True, text=True)

    def cli(self, *arguments, check=True):
        """Returns the JSON output of a CLI command."""
        result = self.run_cli("--json", *arguments)
        if check and result.returncode:
            sys.exit(f"bizra {' '.join(map(str, arguments))}: {result.stdout}{result.stderr}")
        return json.loads(result.stdout or "{}")

    def actors(self):
        by_name = {}
        pending = self.api("/actors")["actors"]
        while pending:
            actor = pending.pop()
            by_name[actor["name"]] = actor
            pending += actor["children"] + actor["processes"]
        return by_name

    def engine_pids(self):
        return [it["pid"] for name, it in self.actors().items() if name.startswith("edge:") and it["pid"]]

    def add_members(self, members):
        for member in members:
            member.api("/federation/join", self.api("/federation/invitations", {}))

    def wait_for_members(self, count):
        def offers():
            return sum(it["state"] == "alive" and bool(it["models"]) for it in self.api("/federation/peers")["peers"])

        wait_until(f"{count} members offer a model", lambda: offers() == count)


def engine_settings(model=None, llama_server=None):
    """Returns the settings that run `model` in llama.cpp if that is given, and otherwise in the built-in engine."""
    engine = "llama-server" if llama_server else "built-in"
    values = {"engine": engine, "llama_server": llama_server or "", "model": model or ""}
    return "".join(f'inference.edge.{name} = "{value}"\n' for name, value in values.items())


class MockModel(Server):
    """OpenAI-compatible server of the model "m", whose answers have 64 tokens."""

    def __init__(self, token_seconds=0):
        super().__init__()
        self.spawn(sys.executable, CHECKOUT / "benches/mock_model.py", self.port, token_seconds).ready()

    def settings(self, parallel):
        return f'inference.openai = [{{ name = "mock", url = "{self.url}/v1", parallel = {parallel} }}]\n'


def load(endpoint, body, connections, seconds):
    """Streams chat completions in a closed loop, and returns their latencies in milliseconds. Exits if one fails."""
    template = json.dumps(body).encode()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer {endpoint.key}\r\n".encode()
    head += b"content-type: application/json\r\ncontent-length: %d\r\n\r\n"
    latencies = []

    # Plain sockets: an HTTP library would need more CPU time than the servers that it measures.
    async def client(deadline):
        reader, writer = await asyncio.open_connection("127.0.0.1", endpoint.port, limit=1 << 24)
        while time.perf_counter() < deadline:
            request = template.replace(MARK.encode(), b"%d" % next(REQUEST_NUMBERS))
            start = time.perf_counter()
            writer.write(head % len(request) + request)
            headers = (await reader.readuntil(b"\r\n\r\n")).lower()
            length = re.search(rb"\ncontent-length: (\d+)", headers)
            answer = await (reader.readexactly(int(length[1])) if length else reader.readuntil(b"\r\n0\r\n\r\n"))
            latencies.append((time.perf_counter() - start) * 1000)
            if b"[DONE]" not in answer or b'"error"' in answer:
                sys.exit(f"a request to port {endpoint.port} failed: {headers.splitlines()[0]} {answer[-500:]}")
        writer.close()

    async def clients():
        deadline = time.perf_counter() + seconds
        await asyncio.wait_for(asyncio.gather(*(client(deadline) for _ in range(connections))), seconds + 120)

    asyncio.run(clients())
    return latencies


def alternate(measure, systems, rounds):
    """Calls `measure`, which returns {metric: value}, for each system in turn. Returns {metric: values} per system.

    Taking turns spreads background load evenly. A first round, which loads models and fills caches, is not counted.
    """
    results = [collections.defaultdict(list) for _ in systems]
    for system in systems:
        measure(system)
    for number in range(rounds):
        for system, samples in list(zip(systems, results))[:: -1 if number % 2 else 1]:
            for metric, value in measure(system).items():
                samples[metric].append(value)
    return results


def print_header(*columns, peers=""):
    """Prints the machine, the build and the versions of the peers, and then the head of a table."""
    name = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    machine = f"{name[1] if name else platform.machine()}, {len(os.sched_getaffinity(0))} cores"
    print(", ".join(filter(None, [machine, f"`{PROGRAMS.name}` build", peers, time.strftime("%Y-%m-%d")])) + ":\n")
    print_row(*columns)
    print("|---" * len(columns) + "|")


def print_row(*cells):
    print("|", " | ".join(format_number(it) if isinstance(it, float) else str(it) for it in cells), "|", flush=True)


def format_number(value):
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 3 if 0 < value < 0.1 else 2}f}"


def print_comparison(ours, theirs, label="{}"):
    """Prints a row per metric: both medians, and the median and range of the rounds' ratios."""
    for metric, values in ours.items():
        ratios = sorted(a / b for a, b in zip(values, theirs[metric]))
        spread = f" ({format_number(ratios[0])} to {format_number(ratios[-1])})" if len(ratios) > 1 else ""
        ratio = format_number(statistics.median(ratios)) + spread
        print_row(label.format(metric), statistics.median(values), statistics.median(theirs[metric]), ratio)
