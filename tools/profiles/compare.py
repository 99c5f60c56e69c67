"""Compares builds of the node in alternating rounds (Linux): python3 tools/profiles/compare.py MODEL.gguf PROGRAM PROGRAM...

Prints medians: the speed of the built-in engine, and the node's CPU time per request in front of a model server that
streams 64 chunks without delay.
"""

import contextlib
import http.client
import http.server
import itertools
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import threading
import time

ROUNDS = 5
TEXT = "A supervisor restarts each worker that fails, and the caller waits for the next one. "
COUNTER = itertools.count()


class Upstream(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def reply(self, content_type, body):
        self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-type: {content_type}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())

    def do_GET(self):
        self.reply("application/json", '{"data": [{"id": "mock"}]}')

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        choices = [{"delta": {"content": " " + word}} for word in (TEXT * 5).split()[:64]]
        choices.append({"delta": {}, "finish_reason": "stop"})
        events = [json.dumps({"choices": [{"index": 0, **choice}]}) for choice in choices] + ["[DONE]"]
        self.reply("text/event-stream", "".join(f"data: {event}\n\n" for event in events))


class Node:
    def __init__(self, stack, program, model, upstream):
        self.home = home = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (home / "node.toml").write_text(f'[[inference.openai]]\nname = "mock"\nurl = "http://127.0.0.1:{upstream}/v1"\n')
        arguments = ["--data-dir", home, "--port", "0", "--model", model]
        log = stack.enter_context(open(home / "log", "w"))
        self.process = stack.enter_context(subprocess.Popen([program, *arguments], env={}, stderr=log))
        stack.callback(self.process.terminate)
        while '"address"' not in (lines := (home / "log").read_text()):
            assert self.process.poll() is None, lines
            time.sleep(0.05)
        self.address = lines.split('"address":"')[1].split('"')[0]

    def call(self, path, body=None):
        """Returns the wall time in seconds."""
        start = time.perf_counter()
        with contextlib.closing(http.client.HTTPConnection(self.address)) as connection:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), {"content-type": "application/json"})
            response = connection.getresponse()
            self.last_body = response.read()
        assert response.status == 200, self.last_body
        return time.perf_counter() - start

    def tokens_per_second(self, model, sentences, max_tokens, usage_field):
        body = {"model": model, "prompt": f"{next(COUNTER) % 10}. " + TEXT * sentences, "max_tokens": max_tokens, "temperature": 0}
        seconds = self.call("/v1/completions", body)
        return json.loads(self.last_body)["usage"][usage_field] / seconds

    def cpu_ms(self, requests, call):
        def ticks():
            fields = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
            return int(fields[11]) + int(fields[12])

        before = ticks()
        for _ in range(requests):
            call()
        return (ticks() - before) * 1000 / os.sysconf("SC_CLK_TCK") / requests

    def chat(self, size):
        history = [{"role": role, "content": TEXT * 60} for _ in range(size // 10_000) for role in ("user", "assistant")]
        question = {"role": "user", "content": f"What does supervisor {next(COUNTER)} do?"}
        self.call("/v1/chat/completions", {"model": "mock", "stream": True, "messages": [*history, question]})


def main(model, *programs):
    upstream = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Upstream)
    threading.Thread(target=upstream.serve_forever, daemon=True).start()
    name = pathlib.Path(model).stem
    rows = {
        "decode, tokens/s": lambda node: node.tokens_per_second(name, 1, 64, "completion_tokens"),
        "prefill, tokens/s": lambda node: node.tokens_per_second(name, 12, 1, "prompt_tokens"),
        "GET /livez, CPU ms": lambda node: node.cpu_ms(500, lambda: node.call("/livez")),
        "streamed answer, CPU ms": lambda node: node.cpu_ms(60, lambda: node.chat(0)),
        "the same after 200 kB, CPU ms": lambda node: node.cpu_ms(8, lambda: node.chat(200_000)),
    }
    with contextlib.ExitStack() as stack:
        nodes = [Node(stack, program, model, upstream.server_port) for program in programs]
        for title, measure in rows.items():
            rounds = [[measure(node) for node in nodes] for _ in range(ROUNDS)]
            print(f"{title:32}", *(f"{statistics.median(column):9.2f}" for column in zip(*rounds)), flush=True)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 2 else __doc__)
