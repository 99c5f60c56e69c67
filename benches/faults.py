"""The nodes and requests of `streams` and `soak`."""

import contextlib
import json
import os
import signal

from harness import CHAT_MODEL, Node, engine_settings, free_port, option_parser

CONSTANT = {"text": "Gr\u00fc\u00dfe aus \u6771\u4eac \U0001f600, and one line\nafter another, until the river meets the sea."}
TOPICS = "rivers bridges winter gardens engines islands bread music maps trains".split()


def fault_option_parser(**defaults):
    parser = option_parser(model=CHAT_MODEL, seed=1, **defaults)
    parser.add_argument("--llama-server", type=os.path.abspath, help="default: the built-in engine")
    parser.add_argument("--continue-seconds", type=int, default=10, help="0 shows that the run can fail")
    return parser


def start_federation(model, options):
    """Returns a node without a model, and two members with it."""

    def start(model):
        return Node(f"""{engine_settings(model, options.llama_server)}
            inference.edge.memory_bytes = 1000000000
            inference.retry.continue_seconds = {options.continue_seconds}
            gossip = {{ host = "127.0.0.1", port = {free_port()}, check_percent = 0, parallel = 4, member_requests_per_minute = 6000 }}
            supervisor = {{ max_restarts = 100000, group_max_restarts = 100000, backoff_max_ms = 10 }}
            chaos.enabled = true
        """).start()

    gateway, *members = start(None), start(model), start(model)
    gateway.add_members(members)
    gateway.wait_for_members(2)
    return gateway, members


def kill_engines(node):
    for pid in node.engine_pids():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def inject_fault(node, actor, kind="kill"):
    # An actor that is already down refuses the fault, which is no error.
    node.request(f"/api/v1/actors/{actor}/stop", {"kind": kind}).close()


def random_request(rng, is_constant):
    """With `is_constant`, a schema allows only CONSTANT, so that the text of the answer is known."""
    prompt = f"Write a long essay about {' and '.join(rng.sample(TOPICS, 3))}."
    body = {"messages": [{"role": "user", "content": prompt}], "temperature": 0, "max_tokens": 96 if is_constant else 40}
    schema = {"type": "json_schema", "json_schema": {"name": "constant", "schema": {"const": CONSTANT}}}
    return body | ({"response_format": schema} if is_constant else {})


def chat(node, body, key=None, on_token=lambda count: None):
    """Returns the text chunks, the seconds from the request to each, and the envelope or the error."""
    chunks, times = [], []
    for seconds, event in node.stream("/v1/chat/completions", {"model": "auto", **body, "stream": True}, key):
        if "error" in event:
            return chunks, times, event
        if chunk := "".join(it["delta"].get("content") or "" for it in event.get("choices", [])):
            chunks.append(chunk)
            times.append(seconds)
            on_token(len(chunks))
        if "envelope" in event.get("bizra", {}):
            return chunks, times, event["bizra"]["envelope"]
    return chunks, times, {"error": "the stream ended without an envelope"}


def client_error(body, chunks, envelope):
    """Returns the error that the client saw, or None if the answer is correct."""
    if "error" in envelope:
        return json.dumps(envelope["error"])
    text, payload = "".join(chunks), envelope["payload"]
    if text != payload["text"] or "response_format" in body and payload["finish_reason"] == "stop" and json.loads(text) != CONSTANT:
        return f"wrong text {text!r}"
    return None
