"""Replays recorded exchanges with real providers through a node, and compares both directions with the recording,
and the cost with that of the Python package genai-prices.

The recordings are the VCR cassettes in the source distributions of pydantic-ai, langchain-openai and
langchain-anthropic. `cargo xtask test` downloads them.
"""

import contextlib
import dataclasses
import decimal
import gzip
import http.client
import http.server
import json
import os
import pathlib
import re
import socket
import subprocess
import threading
import time

import genai_prices.data
import pytest
import yaml

BIZRA = pathlib.Path(os.environ["BIZRA_API_BIN"]).with_name("bizra")
ENDPOINT = re.compile(r"https://[^?]*/(chat/completions|responses|messages)(\?.*)?$")


@dataclasses.dataclass
class Exchange:
    name: str
    path: str
    request: dict
    status: int
    body: str
    provider: str


def body_of(side):
    if "parsed_body" in side:
        return json.dumps(side["parsed_body"], default=str)
    body = side.get("body") or b""
    body = body["string"] if isinstance(body, dict) else body
    if isinstance(body, bytes):
        body = (gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body).decode()
    return body


def read_exchanges(directory):
    for file in sorted(pathlib.Path(directory).rglob("*.yaml*")):
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        if not re.search(rb"uri: ('\*\*REDACTED|https://\S+/(chat/completions|responses|messages))", text):
            continue
        cassette = yaml.load(text, yaml.CSafeLoader)
        pairs = [(it["request"], it["response"]) for it in cassette.get("interactions", [])]
        for number, (request, response) in enumerate(pairs or zip(cassette["requests"], cassette["responses"])):
            # Some bodies were recorded in Brotli, or cut off.
            with contextlib.suppress(ValueError):
                sent, body = json.loads(body_of(request) or "{}"), body_of(response)
                path = path_of(file, request["uri"], sent)
                # One recording is of a web server that is no provider.
                if path and "model" in sent and (body.lstrip().startswith("{") or events_of(body)) and "invalid_response" not in file.name:
                    name = provider_of(request["uri"], path)
                    yield Exchange(f"{file.name}#{number}", path, sent, response["status"]["code"], body, name)


def provider_of(uri, path):
    """Returns the name of the stand-in, by which the node also finds its prices."""
    known = [it.id for it in genai_prices.data.providers if re.match(it.api_pattern, uri)]
    if path == "messages":
        return "anthropic" if known == ["anthropic"] or "REDACTED" in uri else "other-messages"
    return "openai" if "REDACTED" in uri else known[0] if known and "_" not in known[0] else "other"


def path_of(file, uri, request):
    if endpoint := ENDPOINT.match(uri):
        return endpoint[1]
    if "REDACTED" in uri and "encoding_format" not in request:
        chat = "messages" if "langchain-anthropic" in file.name else "chat/completions"
        return chat if "messages" in request else "responses" if "input" in request else None


def events_of(body):
    return [json.loads(line[5:]) for line in body.split("\n") if re.match(r"data: ?\{", line)]


def merge(whole, delta):
    """Adds a chat delta to the message so far."""
    for key, value in delta.items():
        if key == "tool_calls":
            for call in value or []:
                merge(whole.setdefault(key, {}).setdefault(call.get("index", 0), {}), call)
        elif isinstance(value, dict):
            merge(whole.setdefault(key, {}), value)
        elif key in ("index", "role", "type", "id", "channel") or not value:
            whole.update({key: value} if value and key != "index" else {})
        elif isinstance(value, list) and key == "content":
            # Mistral mixes strings with lists of parts.
            merge(whole, {"parts": [it for it in value if it["type"] != "text"], key: "".join(it.get("text", "") for it in value)})
        else:
            whole[key] = whole[key] + value if key in whole and isinstance(value, str | list) else value


def canonical_chunks(chunks):
    whole, message = {}, {}
    for chunk in chunks:
        for choice in chunk.pop("choices", []):
            merge(message, {**choice.pop("delta", {}), "logprobs": choice.pop("logprobs", None)})
            whole.update({key: it for key, it in choice.items() if it})
        whole.update({key: it for key, it in chunk.items() if it and key not in ("id", "bizra", "obfuscation")})
    return {**whole, "message": {"role": "assistant", **message}}


def canonical_events(events):
    """Returns the events, with consecutive deltas joined: the node may split text differently."""
    joined = []
    # Such an event may overtake a word that the node holds back.
    for event in sorted(events, key=lambda it: it["type"] == "response.metadata"):
        for holder in event, event.get("response", {}):
            for key in "sequence_number", "obfuscation", "bizra":
                holder.pop(key, None)
        event.get("message", {}).pop("id", None)
        if event["type"].endswith("arguments.done"):
            event.pop("name", None)
        if event["type"] == "response.output_item.added" and "call_id" in event["item"]:
            event["item"].pop("status", None)
        delta = event.get("delta")
        holder, key = (event, "delta") if isinstance(delta, str) else (delta or {}, "text")
        key = "partial_json" if "partial_json" in holder else key
        text = holder.pop(key, None)
        if event["type"] in ("ping", "keepalive") or text == "":
            continue
        if text and joined and joined[-1][0] == event:
            joined[-1][1] += text
        else:
            joined.append([event, text])
    is_json = lambda event: event["type"] == "content_block_delta" and event["delta"]["type"] == "input_json_delta"
    parsed = [(event, json.loads(text) if is_json(event) else text) for event, text in joined]
    return [it for it in parsed if it[1] != {}]


def canonical(path, body):
    """Returns what a client gets from a response, apart from the node's id and proof."""
    if not body.lstrip().startswith("{"):
        return (canonical_chunks if path == "chat/completions" else canonical_events)(events_of(body))
    return {key: it for key, it in json.loads(body).items() if key != "bizra" and (key != "id" or path == "responses")}


def error_of(body):
    last = json.loads(body) if body.lstrip().startswith("{") else events_of(body)[-1]
    return last.get("error") or last.get("response", {}).get("error") or ("message" in last and "content" not in last and last)


def final_response(exchange):
    """Returns the response, or what the events of a stream say about it in the end."""
    if exchange.body.lstrip().startswith("{"):
        return json.loads(exchange.body)
    whole = {"usage": {}}
    for event in events_of(exchange.body):
        part = event.get("response") or event.get("message") or event.get("x_groq") or event
        usage = {key: it for key, it in (part.get("usage") or {}).items() if it is not None}
        whole |= {key: it for key, it in part.items() if it} | {"usage": whole["usage"] | usage}
    return whole


def reference_cost(exchange):
    """Returns the cost in US dollars according to genai-prices, or None if that does not know it."""
    response = {"model": exchange.request["model"]} | final_response(exchange)
    counts = response.get("usage") or {}
    # Its extractors miss three charges; see findings/genai-prices-missed-charges.sh.
    for key in ("input_tokens", "output_tokens") * bool(counts.get("iterations")):
        counts[key] = sum(it[key] for it in counts["iterations"])
    if exchange.path == "chat/completions" and counts:
        counts["completion_tokens"] = max(counts["completion_tokens"], counts["total_tokens"] - counts["prompt_tokens"])
    searches = sum(it["type"] == "web_search_call" for it in response.get("output", []))
    for flavor in {"chat/completions": "chat", "responses": "responses", "messages": "default"}[exchange.path], "default":
        with contextlib.suppress(LookupError, ValueError):
            usage = genai_prices.extract_usage(response, provider_id=exchange.provider, api_flavor=flavor).usage
            usage += genai_prices.Usage(web_searches=searches)
            context = {"service_tier": response.get("service_tier") or "default"}
            # Models whose price is missing cost 0 there.
            return float(genai_prices.calc_price(usage, response["model"], provider_id=exchange.provider, price_context=context).total_price) or None


def as_json(value):
    """Returns a part of the package's price table in the format in which its makers publish it."""
    if isinstance(value, genai_prices.types.ModelPrice):
        return {key: it for key, it in vars(value).items() if it is not None}
    if dataclasses.is_dataclass(value):
        fields = [it.name for it in dataclasses.fields(value) if it.name != "extractors"]
        return {key.rstrip("_"): getattr(value, key) for key in fields if getattr(value, key) is not None}
    return float(value) if isinstance(value, decimal.Decimal) else value.isoformat()


class Provider(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def reply(self, status, body):
        self.send_response(status)
        self.send_header("content-type", "application/json" if body.lstrip().startswith("{") else "text/event-stream")
        self.send_header("content-length", len(body.encode()))
        self.end_headers()
        self.wfile.write(body.encode())

    def do_GET(self):
        self.reply(200, json.dumps({"data": []}))

    def do_POST(self):
        self.server.received.append(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.reply(self.server.exchange.status, self.server.exchange.body)


def send(port, path, body=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST" if body else "GET", f"/v1/{path}", body and json.dumps(body), {"content-type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()


def is_valid(response):
    verify = [BIZRA, "envelope", "verify", "-"]
    return subprocess.run(verify, input=json.dumps(response).encode(), stdout=subprocess.DEVNULL).returncode == 0


EXCHANGES = list(read_exchanges(os.environ["BIZRA_TEST_CASSETTES"]))
FIRST_OF_EACH_KIND = list({(it.path, bool(it.request.get("stream"))): it for it in EXCHANGES[::-1] if not error_of(it.body)}.values())


@pytest.fixture(scope="module")
def provider():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def port(provider, tmp_path_factory):
    data = tmp_path_factory.mktemp("node")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    config = f'[http]\nport = {port}\n[inference]\nmax_tokens_max = 32768\n[inference.ollama]\nurl = ""\n'
    for name, kind in {it.provider: "anthropic" if it.path == "messages" else "openai" for it in EXCHANGES}.items():
        url = f"http://127.0.0.1:{provider.server_port}/{name}/v1"
        config += f'[[inference.{kind}]]\nname = "{name}"\nurl = "{url}"\nexternal = true\nprobe_timeout_ms = 20000\n'
    (data / "node.toml").write_text(config)
    # The crate's table is older than the package's.
    (data / "table.json").write_text(json.dumps(genai_prices.data.providers, default=as_json))
    subprocess.run([BIZRA, "--data-dir", data, "providers", "update-prices", "--from", data / "table.json"], env={}, check=True)
    with (data / "log").open("w") as log:
        node = subprocess.Popen([os.environ["BIZRA_API_BIN"], "--data-dir", data], env={}, stderr=log)
    try:
        for _ in range(1200):
            assert node.poll() is None, (data / "log").read_text()
            with contextlib.suppress(OSError):
                if send(port, "models")[0] == 200:
                    break
            time.sleep(0.05)
        yield port
    finally:
        node.kill()
        node.wait()


def test_the_recordings_are_there():
    assert len(EXCHANGES) > 500
    assert sum(reference_cost(it) is not None for it in EXCHANGES if not error_of(it.body)) > 500


@pytest.mark.parametrize("exchange", EXCHANGES, ids=lambda it: it.name)
def test_both_directions_are_as_recorded(exchange, provider, port):
    provider.exchange, provider.received = exchange, []
    status, body = send(port, exchange.path, exchange.request | {"model": f"{exchange.provider}/{exchange.request['model']}"})
    expected = dict(exchange.request)
    # The two edits that metering needs.
    if exchange.path == "chat/completions" and expected.get("stream"):
        expected["stream_options"] = {**expected.get("stream_options", {}), "include_usage": True}
    if (expected.get("max_tokens") or 0) > 32768:
        expected["max_tokens"] = 32768
    assert provider.received == [expected], body[:500]
    assert status == exchange.status, body[:500]
    if not (error := error_of(exchange.body)):
        assert canonical(exchange.path, body) == canonical(exchange.path, exchange.body)
        holders = [it.get("response", it) for it in events_of(body)] if exchange.request.get("stream") else [json.loads(body)]
        (proven,) = [it for it in holders if "bizra" in it]
        assert is_valid(proven), proven
        if (usd := reference_cost(exchange)) is not None:
            assert proven["bizra"]["cost"]["nanousd"] / 1e9 == pytest.approx(usd, abs=1e-6), proven["bizra"]["cost"]
        if exchange in FIRST_OF_EACH_KIND:
            assert is_valid({**proven, "added_by_an_sdk": None})
            assert not is_valid({**proven, "model": "another"})
            assert not is_valid({**proven, "output": [*proven.get("output", []), {"type": "shell_call", "call_id": "1"}]})
    elif status != 404:  # For an unknown model, the node lists those that there are.
        assert error["message"].split("\n")[0][:1000] in error_of(body)["message"]
