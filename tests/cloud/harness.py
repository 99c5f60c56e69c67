"""A node process, and strict stand-ins for cloud providers that keep their own bill."""

import contextlib
import http.client
import http.server
import json
import os
import pathlib
import signal
import socket
import subprocess
import threading
import time

PROGRAMS = pathlib.Path(os.environ["BIZRA_TEST_PROGRAMS"])
KEY = "sk-provider-0123456789"
INPUT_TOKENS = 20


def eventually(condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)
    return result


class Handler(http.server.BaseHTTPRequestHandler):
    """Serves chat completions and messages, also as an HTTP proxy. An answer has `max_tokens` tokens, or else 10."""

    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def reply(self, status, body=None, **headers):
        self.send_response(status)
        for name, value in ({"content-type": "application/json" if body else "text/event-stream"} | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode() if body else b"")

    def has_wrong_key(self):
        self.server.headers.append((self.path, self.headers))
        key = self.headers["x-api-key"] or (self.headers["authorization"] or "").removeprefix("Bearer ")
        if key not in self.server.keys:
            self.reply(401, {"error": {"message": f"Incorrect API key: {key}"}})
        return key not in self.server.keys

    def do_CONNECT(self):
        self.server.headers.append((self.path, self.headers))
        self.reply(403)

    def do_GET(self):
        if self.server.models is None:
            self.reply(404, {"error": {"message": "no such route"}})
        elif not self.has_wrong_key():
            self.reply(200, {"data": [{"id": it} for it in self.server.models]})

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path.endswith("/responses"):
            return self.reply(404, {"error": {"message": "no such route"}})
        if self.has_wrong_key():
            return
        self.server.requests.append(body)
        if failure := self.server.before_answer(body):
            return self.reply(failure[0], {"error": failure[1]}, **{"retry-after": "30"})
        count = min(body.get("max_tokens") or 10, self.server.tokens_max)
        self.server.output_tokens.append(count)
        is_chat = self.path.endswith("/chat/completions")
        names = ("prompt_tokens", "completion_tokens") if is_chat else ("input_tokens", "output_tokens")
        usage = dict(zip(names, (INPUT_TOKENS, count))) | self.server.usage
        block = {"type": "text", "text": "word " * count}
        if not body.get("stream"):
            choice = {"message": {"role": "assistant", "content": block["text"]}, "finish_reason": "stop"}
            content = {"choices": [choice]} if is_chat else {"content": [block], "stop_reason": "end_turn"}
            return self.reply(200, content | {"model": body["model"], "usage": usage})
        self.reply(200)
        if is_chat:
            start, word = [], {"choices": [{"delta": {"content": "word "}}]}
            end = [{"choices": [{"delta": {}, "finish_reason": "stop"}], "usage": usage}, "[DONE]"]
        else:
            start = [
                {"type": "message_start", "message": {"content": [], "usage": usage | {"output_tokens": 1}}},
                {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
            ]
            word = {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "word "}}
            end = [{"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage}, {"type": "message_stop"}]
        self.send_events(start + [word] * (count // 2))
        if not self.server.halfway(body):
            self.send_events([word] * (count - count // 2) + end)

    def send_events(self, events):
        self.wfile.write("".join(f"data: {it if it == '[DONE]' else json.dumps(it)}\n\n" for it in events).encode())


class Provider(http.server.ThreadingHTTPServer):
    """`before_answer` may block, or return a status and an error. `halfway` may block, or return true to break off."""

    request_queue_size, block_on_close = 256, False

    def __init__(self, models):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url, self.models, self.keys, self.usage, self.tokens_max = f"http://127.0.0.1:{self.server_port}", models, {KEY}, {}, 1000
        self.requests, self.headers, self.output_tokens = [], [], []
        self.before_answer = self.halfway = lambda body: None
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def handle_error(self, *_):
        pass

    def toml(self, name, settings="", api="openai", key=KEY, external=True):
        return f'[[inference.{api}]]\nname = "{name}"\nurl = "{self.url}"\napi_key = "{key}"\nexternal = {json.dumps(external)}\n{settings}\n'


class Node:
    def __init__(self, data):
        self.data, self.process = data, None
        data.chmod(0o700)
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        self.environment = {"BIZRA_HTTP__PORT": str(self.port), "BIZRA_HTTP__DRAIN_SECONDS": "0", "BIZRA_INFERENCE__OLLAMA__URL": ""}
        self.file = data / "node.toml"

    def start(self, config=None):
        if config is not None:
            self.file.write_text(config)
        with (self.data / "log").open("a") as log:
            self.process = subprocess.Popen([PROGRAMS / "bizra-api", "--data-dir", self.data], env=self.environment, stderr=log)

        def is_up():
            assert self.process.poll() is None, self.log()
            with contextlib.suppress(OSError):
                return self.call("/v1/models")[0] == 200

        eventually(is_up)
        return self

    def kill(self):
        if self.process:
            self.process.send_signal(signal.SIGKILL)
            self.process.wait()

    def log(self):
        return (self.data / "log").read_text()

    def token(self):
        return (self.data / "api-token").read_text().strip()

    def open(self, path, body=None, key=None, method=None, **headers):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)
        headers = {"content-type": "application/json", "authorization": f"Bearer {key or self.token()}"} | headers
        connection.request(method or ("GET" if body is None else "POST"), path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        response.connection = connection
        return response

    def call(self, *arguments, **options):
        """Returns the status and the JSON; for a stream, the last event that has a proof or an error."""
        response = self.open(*arguments, **options)
        with contextlib.closing(response.connection):
            text = response.read().decode()
        if response.headers["content-type"].startswith("text/event-stream"):
            events = [json.loads(it[5:]) for it in text.splitlines() if it.startswith("data: {")]
            events = [it.get("response", it) for it in events]
            return response.status, [it for it in events if it.get("bizra") or it.get("error")][-1]
        return response.status, json.loads(text)

    def chat(self, model, *turns, path="/v1/chat/completions", key=None, headers={}, **fields):
        return self.call(path, request(model, *turns, path=path, **fields), key, **headers)

    def cli(self, *arguments, exit_code=0, stdin="", **variables):
        command = [PROGRAMS / "bizra", "--data-dir", self.data, *arguments]
        result = subprocess.run(command, env=variables, input=stdin, capture_output=True, text=True, timeout=120)
        assert result.returncode == exit_code, result
        return result.stdout + result.stderr

    def reload(self, config):
        self.file.write_text(config)
        return self.call("/api/v1/config/reload", {})

    def create_key(self, name, **limits):
        return self.call(f"/api/v1/keys/{name}", limits)[1]["secret"]

    def spent_nanousd(self):
        return sum(it.get("cost_nanousd", 0) for it in self.call("/api/v1/usage")[1]["usage"])

    def actors(self):
        """Returns the children of the supervisor `inference`."""
        return next(it for it in self.call("/api/v1/actors")[1]["actors"] if it["name"] == "inference")["children"]


def request(model, *turns, path="/v1/chat/completions", **fields):
    messages = [{"role": ("user", "assistant")[index % 2], "content": it} for index, it in enumerate(turns or ["Hello."])]
    limit = {"max_tokens": 10} if path == "/v1/messages" else {}
    return {"model": model, "input" if path == "/v1/responses" else "messages": messages} | limit | fields
