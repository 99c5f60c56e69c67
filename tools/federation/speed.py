#!/usr/bin/env python3
"""Measures the overhead of inference on another member, with local nodes and mock engines.

    cargo build --profile dist && python3 tools/federation/speed.py

Alternates between direct requests to a member and requests through another node, and prints medians. Then compares the
throughput of three members with that of one. Each engine has two slots and emits a token every 10 ms.
"""

import argparse
import concurrent.futures
import http.client
import http.server
import json
import os
import pathlib
import statistics
import subprocess
import tempfile
import threading
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
TOKENS, TOKEN_SECONDS, PARALLEL = 50, 0.01, 2


class Engine(http.server.BaseHTTPRequestHandler):
    """Mock OpenAI-compatible server."""

    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def do_GET(self):
        body = json.dumps({"object": "list", "data": [{"id": "simulated", "object": "model"}]}).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.send_header("connection", "close")
        self.end_headers()
        due = time.monotonic()
        for number in range(TOKENS):
            due += TOKEN_SECONDS
            time.sleep(max(0, due - time.monotonic()))
            self.send_event({"choices": [{"index": 0, "delta": {"content": f"word{number} "}, "finish_reason": None}]})
        self.send_event({"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
        self.wfile.write(b"data: [DONE]\n\n")
        self.close_connection = True

    def send_event(self, event):
        self.wfile.write(b"data: " + json.dumps({"id": "1", "object": "chat.completion.chunk"} | event).encode() + b"\n\n")
        self.wfile.flush()


class Node:
    def __init__(self, number, programs, folder, has_engine):
        self.programs, self.data, self.port = programs, folder / str(number), 4700 + number
        self.data.mkdir()
        config = f'[http]\nport = {self.port}\n[gossip]\nhost = "127.0.0.1"\nport = 0\nparallel = {PARALLEL}\n'
        config += "member_requests_per_minute = 0\nmember_tokens_per_day = 0\n"
        if has_engine:
            engine = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Engine)
            threading.Thread(target=engine.serve_forever, daemon=True).start()
            url = f"http://127.0.0.1:{engine.server_port}/v1"
            config += f'[[inference.openai]]\nname = "simulated"\nurl = "{url}"\nparallel = {PARALLEL}\n'
        (self.data / "node.toml").write_text(config)
        command = [programs / "bizra-api", "--data-dir", self.data, "--config", self.data / "node.toml"]
        environment = os.environ | {"BIZRA_INFERENCE__EDGE__ENGINE": "built-in"}
        self.process = subprocess.Popen(command, stdout=open(self.data / "log", "w"), stderr=subprocess.STDOUT, env=environment)

    def cli(self, *args):
        command = [self.programs / "bizra", "--data-dir", self.data, "--json", *args]
        return json.loads(subprocess.run(command, capture_output=True, text=True).stdout or "{}")

    def time_completion(self, prompt):
        """Returns the time to first token in seconds, and the tokens per second after it."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port)
        token = (self.data / "api-token").read_text().strip()
        body = {"model": "simulated", "stream": True, "messages": [{"role": "user", "content": prompt}]}
        started = time.monotonic()
        connection.request("POST", "/v1/chat/completions", json.dumps(body), {"authorization": f"Bearer {token}", "content-type": "application/json"})
        response, first, count = connection.getresponse(), None, 0
        for line in response:
            if b'"content":"' in line.replace(b": ", b":") and b"word" in line:
                first, count, last = first or time.monotonic(), count + 1, time.monotonic()
        assert count == TOKENS, (response.status, count)
        return first - started, (count - 1) / (last - first)


def wait_until(message, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, message
        time.sleep(0.2)


def throughput(gateway, members):
    """Returns requests per second, with one caller per slot of the members."""
    count = 30 * members
    with concurrent.futures.ThreadPoolExecutor(PARALLEL * members) as callers:
        started = time.monotonic()
        list(callers.map(lambda number: gateway.time_completion(f"question {members} {number}"), range(count)))
        return count / (time.monotonic() - started)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--programs", type=pathlib.Path, default=ROOT / "target/dist")
    parser.add_argument("--rounds", type=int, default=50)
    options = parser.parse_args()
    nodes = []
    with tempfile.TemporaryDirectory(prefix="bizra-speed-") as folder:
        try:
            for number in range(4):
                nodes.append(Node(number, options.programs, pathlib.Path(folder), number > 0))
            gateway, member = nodes[:2]
            wait_until("the nodes did not start", lambda: all("node_id" in node.cli("status") for node in nodes))
            invitation = gateway.cli("invite", "--uses", "3")["invitation"]
            offers = lambda: sum("simulated" in peer["models"] for peer in gateway.cli("peers").get("peers", []))
            member.cli("join", invitation)
            wait_until("the member's model was not advertised", lambda: offers() == 1)
            time.sleep(1)
            direct, forwarded = [], []
            for number in range(options.rounds):
                direct.append(member.time_completion(f"direct {number}"))
                forwarded.append(gateway.time_completion(f"through {number}"))
            ttft, rate = ([statistics.median(it[column] for it in samples) for samples in (direct, forwarded)] for column in (0, 1))
            print(f"first token: {ttft[0] * 1e3:.2f} ms direct, {ttft[1] * 1e3:.2f} ms forwarded, {(ttft[1] - ttft[0]) * 1e3:.2f} ms overhead")
            best = [min(it[0] for it in samples) for samples in (direct, forwarded)]
            print(f"at best {best[0] * 1e3:.2f} and {best[1] * 1e3:.2f} ms, {(best[1] - best[0]) * 1e3:.2f} ms overhead")
            print(f"tokens per second: {rate[0]:.1f} direct, {rate[1]:.1f} forwarded, ratio {rate[1] / rate[0]:.3f}")
            one = throughput(gateway, 1)
            for node in nodes[2:]:
                node.cli("join", invitation)
            wait_until("not all three members advertised the model", lambda: offers() == 3)
            time.sleep(1)
            three = throughput(gateway, 3)
            print(f"requests per second: {one:.2f} by one member, {three:.2f} by three, ratio {three / one:.2f}")
        finally:
            for node in nodes:
                node.process.terminate()
            for node in nodes:
                node.process.wait()


if __name__ == "__main__":
    main()
