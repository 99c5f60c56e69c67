#!/usr/bin/env python3
"""What it costs that another machine answers, with simulated engines: nodes on this machine, joined by an invitation.

    cargo build --profile dist && python3 tools/federation/speed.py

Asks a member through another node and directly, by turns, and prints medians; then the throughput of three members
over that of one. The engines write a token every 10 ms, two answers at a time.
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
TOKENS, PAUSE, PARALLEL = 50, 0.01, 2


class Engine(http.server.BaseHTTPRequestHandler):
    """Speaks as an OpenAI server."""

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
            due += PAUSE
            time.sleep(max(0, due - time.monotonic()))
            self.say({"choices": [{"index": 0, "delta": {"content": f"word{number} "}, "finish_reason": None}]})
        self.say({"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
        self.wfile.write(b"data: [DONE]\n\n")
        self.close_connection = True

    def say(self, event):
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

    def say(self, *words):
        command = [self.programs / "bizra", "--data-dir", self.data, "--json", *words]
        return json.loads(subprocess.run(command, capture_output=True, text=True).stdout or "{}")

    def ask(self, prompt):
        """Seconds to the first token, and tokens a second after it."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port)
        token = (self.data / "api-token").read_text().strip()
        body = {"model": "simulated", "stream": True, "messages": [{"role": "user", "content": prompt}]}
        began = time.monotonic()
        connection.request("POST", "/v1/chat/completions", json.dumps(body), {"authorization": f"Bearer {token}", "content-type": "application/json"})
        answer, first, count = connection.getresponse(), None, 0
        for line in answer:
            if b'"content":"' in line.replace(b": ", b":") and b"word" in line:
                first, count, last = first or time.monotonic(), count + 1, time.monotonic()
        assert count == TOKENS, (answer.status, count)
        return first - began, (count - 1) / (last - first)


def until(what, condition):
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end, what
        time.sleep(0.2)


def throughput(asker, members):
    """Answers a second, with as many callers as the members have room for."""
    count = 30 * members
    with concurrent.futures.ThreadPoolExecutor(PARALLEL * members) as callers:
        began = time.monotonic()
        list(callers.map(lambda number: asker.ask(f"question {members} {number}"), range(count)))
        return count / (time.monotonic() - began)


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
            asker, member = nodes[:2]
            until("every node runs", lambda: all("node_id" in node.say("status") for node in nodes))
            invitation = asker.say("invite", "--uses", "3")["invitation"]
            offers = lambda: sum("simulated" in peer["models"] for peer in asker.say("peers").get("peers", []))
            member.say("join", invitation)
            until("the member's model", lambda: offers() == 1)
            time.sleep(1)
            direct, through = [], []
            for number in range(options.rounds):
                direct.append(member.ask(f"direct {number}"))
                through.append(asker.ask(f"through {number}"))
            first, rate = ([statistics.median(it[at] for it in way) for way in (direct, through)] for at in (0, 1))
            print(f"first token: {first[0] * 1e3:.2f} ms direct, {first[1] * 1e3:.2f} ms through, {(first[1] - first[0]) * 1e3:.2f} ms added")
            best = [min(it[0] for it in way) for way in (direct, through)]
            print(f"at best {best[0] * 1e3:.2f} and {best[1] * 1e3:.2f} ms, {(best[1] - best[0]) * 1e3:.2f} ms added")
            print(f"tokens a second: {rate[0]:.1f} direct, {rate[1]:.1f} through, ratio {rate[1] / rate[0]:.3f}")
            one = throughput(asker, 1)
            for node in nodes[2:]:
                node.say("join", invitation)
            until("three models", lambda: offers() == 3)
            time.sleep(1)
            three = throughput(asker, 3)
            print(f"answers a second: {one:.2f} by one member, {three:.2f} by three, ratio {three / one:.2f}")
        finally:
            for node in nodes:
                node.process.terminate()
            for node in nodes:
                node.process.wait()


if __name__ == "__main__":
    main()
