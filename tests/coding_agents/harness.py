"""A node with a scripted model, and the environment in which real coding agents run against it."""

import contextlib
import http.server
import json
import os
import pathlib
import re
import socket
import struct
import subprocess
import tempfile
import threading
import time
import urllib.request
import zlib

PROGRAMS = pathlib.Path(os.environ["BIZRA_TEST_PROGRAMS"])
MODEL = "scripted"

# A step at which the model fails, until a request in Anthropic's API takes over.
OUTAGE = {"outage": True}

# Phrases with which Claude Code and Codex request the summary that replaces their history.
SUMMARY_REQUESTS = ("detailed summary of", "CHECKPOINT COMPACTION")


def text_of(message):
    content = message.get("content") or ""
    return content if isinstance(content, str) else "".join(part.get("text", "") for part in content)


def is_summary_request(body):
    return any(phrase in text_of(message) for message in body["messages"][-2:] for phrase in SUMMARY_REQUESTS)


class Model(http.server.BaseHTTPRequestHandler):
    """An OpenAI-style server with a strict chat template. It answers with the next of `server.steps`."""

    def log_message(self, *_):
        pass

    def reply(self, status, body):
        self.send_response(status)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self):
        kind = "vlm" if self.server.has_vision else "llm"
        self.reply(200, {"data": [{"id": MODEL, "max_model_len": self.server.context, "type": kind}]})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path.endswith("/messages"):
            return self.reply_with_message(body)
        if self.server.steps[:1] == [OUTAGE]:
            return self.reply(503, {"error": {"message": "the model has crashed"}})
        if not self.path.endswith("/chat/completions"):
            return self.reply(404, {})
        if any(message["role"] == "system" for message in body["messages"][1:]):
            return self.reply(400, {"error": {"message": "the template takes one system message, at the beginning"}})
        characters = sum(len(text_of(it) + json.dumps(it.get("tool_calls"))) for it in body["messages"])
        tokens = (characters + len(json.dumps(body.get("tools")))) // 4
        if tokens >= self.server.context:
            limit = f"This model's maximum context length is {self.server.context} tokens. However, you requested {tokens} tokens."
            return self.reply(400, {"error": {"message": limit}})
        self.server.requests.append(body)
        self.server.tokens_max = max(self.server.tokens_max, tokens)
        step = {"text": "The task is under way."} if is_summary_request(body) else self.server.steps.pop(0)
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        for _ in range(step.get("reasoning_seconds", 0) * 5):
            self.send({"reasoning_content": "hm "})
            time.sleep(0.2)
        self.send({"reasoning_content": f"Thought {len(self.server.requests)}."})
        time.sleep(step.get("silent_seconds", 0))
        self.send({"content": step.get("text", "")})
        if step.get("breaks_off"):
            return
        for index, (name, arguments) in enumerate(step.get("calls", [])):
            placeholder = re.search(r"BZR_SECRET_\w{16}|$", json.dumps(body["messages"]))[0]
            function = {"name": name, "arguments": json.dumps(arguments).replace("@placeholder", placeholder)}
            self.send({"tool_calls": [{"index": index, "id": f"call_{len(self.server.requests)}_{index}", "function": function}]})
        self.send({}, "stop", {"prompt_tokens": tokens, "completion_tokens": 20})
        self.wfile.write(b"data: [DONE]\n\n")

    def reply_with_message(self, body):
        """Answers in Anthropic's API, which accepts only its own signatures, and a result for each call."""
        blocks = [it for message in body["messages"] if isinstance(message["content"], list) for it in message["content"]]
        ids = lambda kind, key: [it[key] for it in blocks if it["type"] == kind]
        if any("thinking" in it["type"] for it in blocks) or ids("tool_use", "id") != ids("tool_result", "tool_use_id"):
            return self.reply(400, {"error": {"type": "invalid_request_error", "message": "invalid signature or tool result"}})
        self.server.steps = [it for it in self.server.steps if it is not OUTAGE]
        self.server.messages_requests.append(body)
        step, number = self.server.steps.pop(0), len(self.server.messages_requests)
        calls = [{"type": "tool_use", "id": f"toolu_{number}", "name": name, "input": it} for name, it in step.get("calls", [])]
        events = [{"type": "message_start", "message": {"role": "assistant", "content": [], "usage": {"input_tokens": 9, "output_tokens": 1}}}]
        for index, block in enumerate(calls or [{"type": "text", "text": step["text"]}]):
            delta = {"type": "input_json_delta", "partial_json": json.dumps(block["input"])} if calls else {**block, "type": "text_delta"}
            events += [
                {"type": "content_block_start", "index": index, "content_block": block | ({"input": {}} if calls else {"text": ""})},
                {"type": "content_block_delta", "index": index, "delta": delta},
                {"type": "content_block_stop", "index": index},
            ]
        events += [{"type": "message_delta", "delta": {"stop_reason": "tool_use" if calls else "end_turn"}, "usage": {"output_tokens": 9}}]
        self.send_response(200)
        self.end_headers()
        self.wfile.write("".join(f"event: {it['type']}\ndata: {json.dumps(it)}\n\n" for it in [*events, {"type": "message_stop"}]).encode())

    def send(self, delta, finish_reason=None, usage=None):
        chunk = {"choices": [{"delta": delta, "finish_reason": finish_reason}], "usage": usage}
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())


class Workspace(contextlib.ExitStack):
    """A scripted model, a node in front of it, a home and a git repository, all temporary."""

    def __init__(self, context=131_072, has_vision=False, settings=""):
        super().__init__()
        self.root = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory())).resolve()
        self.home, self.repo, self.data = (self.root / name for name in ("home", "repo", "data"))
        for folder in self.home / ".codex", self.repo, self.data:
            folder.mkdir(mode=0o700, parents=True)
        self.model = self.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Model))
        vars(self.model).update(steps=[], requests=[], messages_requests=[], tokens_max=0, context=context, has_vision=has_vision)
        threading.Thread(target=self.model.serve_forever, daemon=True).start()
        self.callback(self.model.shutdown)
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.url = f"http://127.0.0.1:{(port := free.getsockname()[1])}"
        (self.data / "node.toml").write_text(
            f'[http]\nport = {port}\ndrain_seconds = 0\n[inference.ollama]\nurl = ""\n'
            f'[[inference.openai]]\nname = "script"\nurl = "http://127.0.0.1:{self.model.server_port}"\n'
            + settings.replace("@port", str(self.model.server_port))
        )
        command = [PROGRAMS / "bizra-api", "--data-dir", self.data, "--log-format", "json"]
        node = subprocess.Popen(command, env={}, stderr=self.enter_context((self.root / "log").open("w")))
        self.callback(lambda: (node.terminate(), node.wait()))
        for _ in range(1200):
            with contextlib.suppress(OSError):
                if any(model["id"] == MODEL for model in self.call("/v1/models")["data"]):
                    break
            assert node.poll() is None, (self.root / "log").read_text()
            time.sleep(0.05)
        self.run("git", "init", "--quiet")

    def call(self, path, body=None):
        headers = {"content-type": "application/json", "authorization": f"Bearer {(self.data / 'api-token').read_text().strip()}"}
        request = urllib.request.Request(self.url + path, None if body is None else json.dumps(body).encode(), headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return json.load(response)

    def run(self, *command, exit_code=0, **variables):
        """Runs a program that sees none of the developer's credentials or settings, and returns its output."""
        environment = {
            "PATH": f"{os.environ['BIZRA_TEST_AGENTS']}:{PROGRAMS}:/usr/local/bin:/usr/bin:/bin",
            "HOME": self.home, "SHELL": "/bin/bash", "LANG": "C.UTF-8", "DISABLE_TELEMETRY": "1", "DISABLE_AUTOUPDATER": "1",
            "HTTPS_PROXY": "http://127.0.0.1:9", "NO_PROXY": "127.0.0.1",
        }  # fmt: skip
        result = subprocess.run(
            command, cwd=self.repo, env=environment | variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600
        )
        assert result.returncode == exit_code, f"{command}\n{result.stdout[-3000:]}\n{result.stderr[-3000:]}\n{self.failed_requests()}"
        return result.stdout + result.stderr

    def failed_requests(self):
        """The log entries of requests with a status of 400 or above, or a stream that failed."""
        entries = (json.loads(line)["fields"] for line in (self.root / "log").read_text().splitlines())
        return [it for it in entries if "status" in it and (it["status"] >= 400 or it.get("code"))]

    def compactions(self):
        return sum(map(is_summary_request, self.model.requests))

    def cache_misses(self):
        """Indices of the requests that do not have the previous request as a prefix, compactions excepted."""
        requests = self.model.requests
        return [
            index
            for index, (previous, current) in enumerate(zip(requests, requests[1:]), 1)
            if not (is_summary_request(previous) or is_summary_request(current))
            and (current.get("tools") != previous.get("tools") or current["messages"][: len(previous["messages"])] != previous["messages"])
        ]

    def model_received(self, text):
        return any(text in json.dumps(request["messages"]) for request in self.model.requests)


def png(side):
    """Returns a square PNG of random noise, which is incompressible: three bytes per pixel."""
    chunk = lambda kind, data: struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
    rows = b"".join(b"\0" + os.urandom(3 * side) for _ in range(side))
    header = struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")
