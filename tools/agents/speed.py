"""Latency and memory use of agents on live nodes: python3 tools/agents/speed.py target/dist/bizra-api (Linux).

Needs bizra-sandbox beside it: cargo build --profile dist --workspace --bins

Do not run it under nice: the sandboxes must have a lower priority than the node.
"""

import base64
import http.client
import json
import re
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median

GUEST_WAT = (Path(__file__).parents[2] / "crates/sandbox/tests/it/scripted_guest.wat").read_text()
GUEST_WAT = GUEST_WAT.replace("IMPORT", "").replace("FUNCTION", '$storage "log"').replace("PARAMETERS", "i32 i32")
CODE = base64.b64encode(GUEST_WAT.replace("ARGUMENTS", "(local.get $at) (local.get $size)").encode()).decode()
SETTINGS = {"BIZRA_GOSSIP__HOST": "127.0.0.1", "BIZRA_GOSSIP__PORT": "0", "BIZRA_AGENTS__VISITORS_MAX": "1"}


@contextmanager
def node():
    """Starts a node. Yields a function that calls its API, and its process id."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.argv[1], "--port", "0", "--log-format", "json", "--data-dir", folder]
        process = subprocess.Popen(command, env=SETTINGS, stderr=subprocess.PIPE)
        try:
            address = next(filter(None, (json.loads(line)["fields"].get("address") for line in process.stderr)))
            threading.Thread(target=process.stderr.read, daemon=True).start()
            token, connection = Path(folder, "api-token").read_text().strip(), http.client.HTTPConnection(address)

            def call(path, body=None):
                headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
                method, body = ("GET", None) if body is None else ("POST", json.dumps(body))
                connection.request(method, "/api/v1" + path, body, headers)
                response = connection.getresponse()
                assert response.status == 200, response.read()
                return json.load(response)

            yield call, process.pid
        finally:
            process.kill()
            process.wait()


def run(call, name, command="k", **grant):
    return call("/agents/run", {"name": name, "code_b64": CODE, "input": command, "grant": grant})["id"]


def elapsed_ms(work, *arguments):
    start = time.perf_counter()
    work(*arguments)
    return (time.perf_counter() - start) * 1000


def resident_mib(pid):
    """Resident memory of a node and its sandboxes."""
    statuses = []
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            statuses.append(path.read_text())
    own = [it for it in statuses if f"\nPid:\t{pid}\n" in it or ("\tbizra-sandbox\n" in it and f"\nPPid:\t{pid}\n" in it)]
    return sum(int(re.search(r"VmRSS:\s*(\d+)", it)[1]) for it in own) / 1024


def migrate(source, agent, destination):
    source(f"/agents/{agent}/send", {"text": "g" + destination})
    while source(f"/agents/{agent}/logs")["state"] != "away":
        time.sleep(0.001)


with node() as (home, _), node() as (remote, _):
    remote("/federation/join", {"invitation": home("/federation/invitations", {})["invitation"]})
    peer = home("/federation/peers")["peers"][0]["node_id"]
    for size in (0, 65_535):
        agent = run(home, f"commuter{size}", "s" + "x" * size, trips=40)
        message_ms = median(elapsed_ms(home, f"/agents/{agent}/send", {"text": "{}"}) for _ in range(40))
        migration_ms = median(elapsed_ms(migrate, source, agent, destination) for source, destination in [(home, peer), (remote, "home")] * 20)
        print(f"{size} bytes of state: a message {message_ms:.1f} ms, a message and a migration {migration_ms:.1f} ms")

with node() as (call, pid):
    for path, body in [("/pci/envelope/create", {"payload": 1}), ("/inference/generate", {"prompt": "Once", "max_tokens": 4})]:
        times = {0: [], 4: []}
        for count in [0, 4] * 8:
            loops = [run(call, f"loop{number}", "l", fuel=2**52) for number in range(count)]
            times[count] += [elapsed_ms(call, path, body) for _ in range(15)]
            for agent in loops:
                call(f"/agents/{agent}/kill", {})
        print(f"{path} with 4 agents in infinite loops: {median(times[4]) / median(times[0]):.2f} times {median(times[0]):.1f} ms")
    before = resident_mib(pid)
    for number in range(1000):
        run(call, f"idle{number}")
    print(f"1,000 idle agents: {resident_mib(pid) - before:.1f} MiB more")
