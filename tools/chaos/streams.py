"""Streaming under fault injection: python3 tools/chaos/streams.py kills|soak PROGRAMS MODEL.gguf [--llama-server PATH]

PROGRAMS is the folder with bizra-api and bizra. Exits with 1 if a client saw an error or wrong text.

kills: kills the engine, the router, the edge actor and a member at a random token of a stream. Every second answer is
constrained to a constant by a schema, so its text is known; the others go through `bizra envelope check`. Each pause is
compared with the time to first token for the same context after a cold start of the engine.

soak: three nodes and four keys under mixed faults. Then every acknowledged envelope must be stored, and charged once.
"""

import argparse
import collections
import contextlib
import http.client
import json
import os
import pathlib
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

CONSTANT = {"text": "Gr\u00fc\u00dfe aus \u6771\u4eac \U0001f600, and one line\nafter another, until the river meets the sea."}
TOPICS = "rivers bridges winter gardens engines islands bread music maps trains".split()
KINDS = ["kill", "panic", "error", "stop", "freeze"]


class Node(contextlib.ExitStack):
    def __init__(self, options, has_model):
        super().__init__()
        self.options, self.home = options, pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
            self.port, gossip = one.getsockname()[1], other.getsockname()[1]
        engine = f'"llama-server"\nllama_server = "{options.llama_server}"' if options.llama_server else '"built-in"'
        model = f'model = "{options.model}"' if has_model else ""
        (self.home / "node.toml").write_text(
            f'[http]\nport = {self.port}\ndrain_seconds = 0\n[gossip]\nhost = "127.0.0.1"\nport = {gossip}\ncheck_percent = 0\n'
            "parallel = 4\nmember_requests_per_minute = 6000\n"
            "[chaos]\nenabled = true\n[supervisor]\nmax_restarts = 100000\ngroup_max_restarts = 100000\nbackoff_max_ms = 10\n"
            f'[inference.ollama]\nurl = ""\n[inference.retry]\ncontinue_seconds = {options.continue_seconds}\n'
            f"[inference.edge]\nmemory_bytes = 1000000000\nengine = {engine}\n{model}\n"
        )
        self.start()
        self.callback(lambda: (self.process.terminate(), self.process.wait()))

    def start(self):
        with (self.home / "log").open("a") as log:
            self.process = subprocess.Popen([self.options.programs / "bizra-api", "--data-dir", self.home], env={}, stderr=log)
        wait_until(lambda: (self.home / "api-token").exists() and self.call("/health"))

    def restart(self, signum):
        self.process.send_signal(signum)
        self.process.wait()
        self.start()

    def send(self, path, body, key=None):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)
        key = key or (self.home / "api-token").read_text().strip()
        headers = {"content-type": "application/json", "authorization": f"Bearer {key}"}
        connection.request(*(("GET", path, None) if body is None else ("POST", path, json.dumps(body))), headers)
        return connection.getresponse()

    def call(self, path, body=None):
        with self.send("/api/v1" + path, body) as response:
            return json.load(response)

    def actors(self):
        by_name, pending = {}, self.call("/actors")["actors"]
        while pending:
            actor = pending.pop()
            by_name[actor["name"]] = actor
            pending += actor["children"] + actor["processes"]
        return by_name

    def engines(self):
        return [it["pid"] for name, it in self.actors().items() if name.startswith("edge:") and it["pid"]]

    def kill_engines(self):
        for pid in self.engines():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def has_members(self, count):
        return sum(it["state"] == "alive" and bool(it["models"]) for it in self.call("/federation/peers")["peers"]) == count

    def stream(self, body, key=None, on_token=lambda count: None):
        """Returns the text chunks, the delay before each in seconds, and the envelope or the error."""
        chunks, gaps, last = [], [], time.monotonic()
        with self.send("/v1/chat/completions", {"model": "auto", **body, "stream": True}, key) as response:
            for line in response:
                event = json.loads(line.removeprefix(b"data: ")) if b"{" in line else {}
                if "error" in event:
                    return chunks, gaps, event
                if chunk := "".join(it["delta"].get("content") or "" for it in event.get("choices", [])):
                    chunks.append(chunk)
                    gaps.append(time.monotonic() - last)
                    last = time.monotonic()
                    on_token(len(chunks))
                if "envelope" in event.get("bizra", {}):
                    return chunks, gaps, event["bizra"]["envelope"]
        return chunks, gaps, {"error": "the stream ended without an envelope"}


def wait_until(condition):
    for _ in range(1200):
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.05)
    raise TimeoutError


def federation(stack, options):
    """A node without a model, and two members with it."""
    gateway, *members = (stack.enter_context(Node(options, has_model)) for has_model in (False, True, True))
    for member in members:
        member.call("/federation/join", gateway.call("/federation/invitations", {}))
    wait_until(lambda: gateway.has_members(2))
    return gateway, members


def request(rng, is_constant):
    prompt = f"Write a long essay about {' and '.join(rng.sample(TOPICS, 3))}."
    body = {"messages": [{"role": "user", "content": prompt}], "temperature": 0, "max_tokens": 96 if is_constant else 40}
    schema = {"type": "json_schema", "json_schema": {"name": "constant", "schema": {"const": CONSTANT}}}
    return body | ({"response_format": schema} if is_constant else {})


def client_error(body, chunks, envelope):
    """Returns the error that the client saw, or None if the answer is correct."""
    if "error" in envelope:
        return json.dumps(envelope["error"])
    text, payload = "".join(chunks), envelope["payload"]
    if text != payload["text"] or "response_format" in body and payload["finish_reason"] == "stop" and json.loads(text) != CONSTANT:
        return f"wrong text {text!r}"
    return None


def is_accepted(node, body, envelope):
    bundle = node.call(f"/pci/envelope/{envelope['id']}/bundle", {"request": body})
    (node.home / "bundle").write_text(json.dumps(bundle))
    check = ["envelope", "check", node.home / "bundle", "--model", node.options.model]
    return subprocess.run([node.options.programs / "bizra", *check], env={"HOME": node.home}, capture_output=True).returncode == 0


def kills(stack, options, rng):
    gateway, members = federation(stack, options)
    node, failures = members[0], 0

    def kill_member():
        busy = [it for it in members if any(backend["in_flight"] for backend in it.call("/inference/backends")["backends"])]
        for member in busy:
            member.process.kill()
            member.process.wait()

    targets = {
        "nothing": (node, lambda: None),
        "engine": (node, node.kill_engines),
        "inference-router": (node, lambda: node.call("/actors/inference-router/stop", {"kind": "kill"})),
        "edge": (node, lambda: node.call("/actors/edge/stop", {"kind": "kill"})),
        "member": (gateway, kill_member),
    }
    print("| killed | streams | continued | errors | check accepts | pause | load and context | ratio |\n" + "|---" * 8 + "|")
    for name in options.only or targets:
        entry_node, kill = targets[name]
        counts, pauses, cold_starts = collections.Counter(), [], []
        while counts["streams"] < options.kills // (4 if name == "nothing" else 1):
            body, kill_at = request(rng, counts["streams"] % 2), rng.randint(1, 24)
            chunks, gaps, envelope = entry_node.stream(body, on_token=lambda count: count == kill_at and kill())
            for member in members:
                if member.process.poll() is not None:
                    member.start()
                    # The gateway may not have noticed the restart yet.
                    for peer in gateway.call("/federation/peers")["peers"]:
                        greeting = {"prompt": "Hi", "max_tokens": 1, "backend": peer["node_id"]}
                        wait_until(lambda: "text" in gateway.call("/inference/generate", greeting))
            if len(chunks) <= kill_at and "error" not in envelope:
                continue
            counts["streams"] += 1
            if error := client_error(body, chunks, envelope):
                counts["errors"] += 1
                print(f"{name} at token {kill_at}: {error}", file=sys.stderr)
                continue
            counts["continued"] += "parts" in envelope["payload"]
            if "response_format" not in body:
                counts.update(checked=1, accepted=is_accepted(entry_node, body, envelope))
                pauses.append(max(gaps[1:]))
            if counts["streams"] % 6 == 1:
                node.kill_engines()
                wait_until(lambda: not node.engines())
                context = [*body["messages"], {"role": "assistant", "content": "".join(chunks[:kill_at]).rstrip()}]
                cold_starts += node.stream(body | {"messages": context, "max_tokens": 4})[1][:1]
        failures += counts["errors"]
        pause, cold_start = (statistics.median(it or [float("nan")]) for it in (pauses, cold_starts))
        row = [name, counts["streams"], counts["continued"], counts["errors"], f"{counts['accepted']} of {counts['checked']}"]
        print("|", " | ".join(map(str, [*row, f"{pause * 1e3:.0f} ms", f"{cold_start * 1e3:.0f} ms", f"{pause / cold_start:.2f}"])), "|", flush=True)
    return failures


def soak(stack, options, rng):
    gateway, members = federation(stack, options)
    deadline, counts, acknowledged = time.monotonic() + options.minutes * 60, collections.Counter(), []

    def user(name, key, rng):
        while time.monotonic() < deadline:
            body = request(rng, rng.random() < 0.5)
            chunks, _, envelope = gateway.stream(body, key)
            if error := client_error(body, chunks, envelope):
                counts["wrong text" if error.startswith("wrong") else "broken off" if chunks else "refused"] += 1
                acknowledged.append((name, None if chunks else False))
                print(f"{time.strftime('%X')} {name} after {len(chunks)} chunks: {error}", file=sys.stderr)
            else:
                counts.update(answered=1, continued="parts" in envelope["payload"])
                acknowledged.append((name, envelope))
            time.sleep(rng.expovariate(1 / options.think_seconds))

    keys = {f"user{n}": gateway.call(f"/keys/user{n}", {})["secret"] for n in range(4)}
    users = [threading.Thread(target=user, args=(*key, random.Random(rng.random()))) for key in keys.items()]
    for thread in users:
        thread.start()
    while time.monotonic() < deadline:
        time.sleep(rng.expovariate(1))
        node, roll = rng.choice([gateway, *members]), rng.random()
        counts["faults"] += 1
        if node is not gateway and roll < 0.1:
            node.restart(rng.choice([signal.SIGKILL, signal.SIGTERM]))
            time.sleep(2)
        elif roll < 0.3:
            node.kill_engines()
        else:
            name = rng.choice([it for it in node.actors() if ":" not in it] + ["inference-router", "edge"] * 3)
            node.call(f"/actors/{name}/stop", {"kind": rng.choice(KINDS)})
        # Never take both members down at once: no backend would be left.
        wait_until(lambda: gateway.has_members(2))
    for thread in users:
        thread.join()
    gateway.restart(signal.SIGKILL)
    envelopes = [(name, it) for name, it in acknowledged if it]
    counts["lost"] = sum(gateway.call(f"/pci/envelope/{it['id']}").get("envelope") != it for _, it in envelopes)
    usage = gateway.call("/usage?days=2")["usage"]
    for name in keys:
        charged = sum(it["requests"] for it in usage if it["account"].endswith(name))
        # Text that was sent is charged, even if the stream was interrupted.
        counts["charged wrongly"] += abs(charged - sum(owner == name and it is not False for owner, it in acknowledged))
    print(dict(counts))
    return counts["lost"] + counts["wrong text"] + counts["broken off"] + counts["charged wrongly"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    path = lambda text: pathlib.Path(text).absolute()
    parser.add_argument("run", choices=["kills", "soak"])
    parser.add_argument("programs", type=path)
    parser.add_argument("model", type=path)
    parser.add_argument("--llama-server", type=path, help="default: the built-in engine")
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--only", nargs="+", choices=["nothing", "engine", "inference-router", "edge", "member"])
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--think-seconds", type=float, default=1, help="mean pause of a user between two requests")
    parser.add_argument("--continue-seconds", type=int, default=10, help="0 shows that the run can fail")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        return bool({"kills": kills, "soak": soak}[options.run](stack, options, random.Random(options.seed)))


if __name__ == "__main__":
    sys.exit(main())
