"""InferenceGateway: routing to registered backends, gate checks and signed answers."""

import gc
import json
import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

import bizra
from nodes import python

IDENTITY = bizra.NodeIdentity.from_secret(bytes(range(1, 33)))
SECRET = "AKIAQX7C5WTRB3DKM2LF"


class Handler(BaseHTTPRequestHandler):
    """Minimal mock of an OpenAI-compatible server."""

    def log_message(self, *_):
        pass

    def do_GET(self):
        self.respond("application/json", json.dumps({"data": [{"id": "double"}]}))

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append(request)
        chunk = {
            "choices": [{"index": 0, "delta": {"content": self.server.text}, "finish_reason": None}]
        }
        last = {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
        lines = [json.dumps(chunk), json.dumps(last), "[DONE]"]
        self.respond("text/event-stream", "".join(f"data: {line}\n\n" for line in lines))

    def respond(self, content_type, body):
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests = []
        server.text = "as you wish"
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
def gateway():
    with bizra.InferenceGateway(IDENTITY, bizra.Constitution()) as gateway:
        yield gateway


def test_infer_without_a_backend_raises_unavailable(gateway):
    with pytest.raises(RuntimeError, match="No backend for tier Edge") as caught:
        gateway.infer("hello", max_tokens=16)
    assert isinstance(caught.value, bizra.Unavailable)
    assert not gateway.health_check("edge")
    with pytest.raises(ValueError, match="Tier must be"):
        gateway.infer("hello", tier="cloud")
    with pytest.raises(ValueError, match="local or pool"):
        gateway.register_ollama("model", "edge")


def test_default_gateway_uses_the_demo_model():
    with bizra.InferenceGateway() as gateway:
        answer = gateway.infer("Hello world")
        assert answer.text
        assert (answer.model, answer.tier) == ("bizra-demo", "Edge")
        assert answer.envelope.verify()
        assert gateway.health_check("edge")
        # The demo model is the fallback only while no backend is registered.
        gateway.register_ollama("none", base_url="http://127.0.0.1:9")
        with pytest.raises(bizra.Unavailable):
            gateway.infer("Hello world")


def test_unclosed_gateway_exits_cleanly():
    result = python(
        "import bizra; gateway = bizra.InferenceGateway(); print(gateway.infer('a').tier)"
    )
    assert (result.stdout, result.stderr, result.returncode) == ("Edge\n", "", 0)


def test_edge_model_returns_a_signed_answer(gateway):
    gateway.register_gguf()
    assert gateway.health_check("edge")
    answer = gateway.infer("The function returns", max_tokens=8, temperature=0.0, tier="edge")
    assert (answer.tier, answer.model, answer.degraded) == ("Edge", "bizra-demo", False)
    assert answer.text == str(answer)
    assert 0 < answer.completion_tokens <= 8
    assert answer.duration_ms > 0
    assert answer.envelope.sender == IDENTITY.node_id
    assert answer.envelope.verify()
    assert json.loads(answer.envelope.payload)["text"] == answer.text
    assert repr(answer).startswith("InferenceResponse(model='bizra-demo', tier='Edge', tokens=")
    higher = gateway.infer("The function returns", max_tokens=4, tier="pool")
    assert (higher.tier, higher.requested_tier, higher.degraded) == ("Edge", "Pool", True)


def test_a_server_answers_with_its_own_model(gateway, server):
    gateway.register_lmstudio(port=server.server_port)
    assert gateway.health_check("local")
    assert not gateway.health_check("pool")
    answer = gateway.infer("hello", "be brief", 16, 0.5, "local")
    assert (answer.text, answer.model, answer.tier) == ("as you wish", "double", "Local")
    assert [message["role"] for message in server.requests[0]["messages"]] == ["system", "user"]
    # A requested tier is an upper limit.
    with pytest.raises(bizra.Unavailable, match="No backend for tier Edge"):
        gateway.infer("hello", tier="edge", max_tokens=16)
    assert len(server.requests) == 1


def test_the_pool_is_no_fallback(gateway, server):
    gateway.register_ollama("none", base_url="http://127.0.0.1:9")
    gateway.register_lmstudio("pool", port=server.server_port, model="double")
    with pytest.raises(bizra.Unavailable):
        gateway.infer("hello", max_tokens=4000)
    assert not server.requests
    assert gateway.infer("hello", tier="pool", max_tokens=16).tier == "Pool"


def test_rejected_answer_is_not_leaked(gateway, server):
    server.text = f"the key is {SECRET}"
    gateway.register_lmstudio(port=server.server_port, model="double")
    with pytest.raises(bizra.GateRejected) as caught:
        gateway.infer("hello", max_tokens=16)
    assert caught.value.code == "RejectGateIhsan"
    assert SECRET not in repr(caught.value.details)


def test_unreachable_server_fails_over_to_edge(gateway):
    gateway.register_ollama("none", base_url="http://127.0.0.1:9")
    assert not gateway.health_check("local")
    with pytest.raises(bizra.Unavailable):
        gateway.infer("hello", tier="local", max_tokens=4)
    gateway.register_gguf()
    answer = gateway.infer("The function returns", tier="local", max_tokens=4)
    assert (answer.tier, answer.degraded) == ("Edge", True)


def test_closed_gateway_deletes_data_dir_and_can_restart(gateway):
    gateway.register_gguf()
    gateway.infer("The function returns", max_tokens=2)
    folder = gateway._node.data_dir
    assert os.path.exists(folder)
    gateway.close()
    assert not os.path.exists(folder)
    assert gateway.infer("The function returns", max_tokens=2).text is not None


def test_garbage_collected_gateway_deletes_data_dir():
    gateway = bizra.InferenceGateway(IDENTITY)
    gateway.register_gguf()
    gateway.infer("The function returns", max_tokens=2)
    folder = gateway._node.data_dir
    del gateway
    gc.collect()
    assert not os.path.exists(folder)
