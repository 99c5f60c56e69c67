"""RustAPIClient: requests, error handling, timeouts and concurrency."""

from __future__ import annotations

import asyncio
import json
import socket
import time
from typing import Any, Callable

import pytest
from support import MockNode, until

from core.sovereign import (
    RustAPIClient,
    RustAPIError,
    RustServiceStatus,
    RustUnreachable,
    api_client,
)


def unused_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


async def test_json_response_is_returned(mock_node: MockNode) -> None:
    mock_node.respond("/status", {"uptime_seconds": 1.5})
    async with RustAPIClient(mock_node.url) as client:
        assert await client.status() == {"uptime_seconds": 1.5}
        assert await client.get_status() == {"uptime_seconds": 1.5}
    method, path, headers, body = mock_node.requests[0]
    assert (method, path, body) == ("GET", "/api/v1/status", b"")
    assert headers["accept"] == "application/json"


async def test_error_response_fields_are_preserved(mock_node: MockNode) -> None:
    error_body = {"error": "too many", "code": "RATE_LIMITED", "details": "$.x", "request_id": "r1"}
    mock_node.respond("/federation/peers", {**error_body, "more": [1]}, 429, retry_after="7")
    async with RustAPIClient(mock_node.url) as client:
        with pytest.raises(RustAPIError) as caught:
            await client.federation_peers()
    error = caught.value
    assert (error.status, error.code, error.message) == (429, "RATE_LIMITED", "too many")
    assert (error.details, error.request_id, error.retry_after) == ("$.x", "r1", 7.0)
    assert error.body["more"] == [1]
    assert "429" in str(error)
    assert "too many" in str(error)


async def test_non_json_error_body_is_preserved(mock_node: MockNode) -> None:
    mock_node.respond("/status", b"<html>gateway</html>", 502, x_request_id="r2")
    async with RustAPIClient(mock_node.url) as client:
        with pytest.raises(RustAPIError) as caught:
            await client.status()
        assert caught.value.body == {"text": "<html>gateway</html>"}
        assert (caught.value.code, caught.value.request_id) == ("HTTP_502", "r2")
        mock_node.respond("/status", b"[1]")
        with pytest.raises(RustUnreachable, match="JSON object"):
            await client.status()


async def test_refused_connection_raises_unreachable() -> None:
    async with RustAPIClient(f"http://127.0.0.1:{unused_port()}") as client:
        with pytest.raises(RustUnreachable):
            await client.status()
        health = await client.health_check()
    assert health.status is RustServiceStatus.UNHEALTHY
    assert health.error


async def test_a_redirect_is_not_followed(mock_node: MockNode) -> None:
    mock_node.respond("/status", b"", 307, location=f"{mock_node.url}/api/v1/other")
    async with RustAPIClient(mock_node.url, token="secret") as client:
        with pytest.raises(RustAPIError) as caught:
            await client.status()
    assert caught.value.status == 307
    assert len(mock_node.requests) == 1


async def test_proxy_environment_variables_are_ignored(
    mock_node: MockNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{unused_port()}")
    mock_node.respond("/status", {"ok": 1})
    async with RustAPIClient(mock_node.url) as client:
        assert await client.status() == {"ok": 1}


async def test_timeout_covers_the_whole_response(mock_node: MockNode) -> None:
    mock_node.respond("/status", {})
    mock_node.delay = 30.0
    async with RustAPIClient(mock_node.url, timeout=0.2) as client:
        started = time.monotonic()
        with pytest.raises(RustUnreachable, match=r"within 0\.2 s"):
            await client.status()
        assert time.monotonic() - started < 5


async def test_cancellation_closes_the_connection(mock_node: MockNode) -> None:
    mock_node.respond("/inference/generate", {"text": "late"})
    mock_node.delay = 30.0
    async with RustAPIClient(mock_node.url) as client:
        request = asyncio.ensure_future(client.inference("prompt"))
        await until(lambda: mock_node.requests)
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request
        await until(mock_node.disconnected.is_set)


async def test_request_does_not_block_the_event_loop(mock_node: MockNode) -> None:
    mock_node.respond("/status", {"ok": 1})
    mock_node.delay = 0.5
    async with RustAPIClient(mock_node.url) as client:
        await client.close()
        request = asyncio.ensure_future(client.status())
        ticks = 0
        while not request.done():
            await asyncio.sleep(0.005)
            ticks += 1
        assert request.result() == {"ok": 1}
        # A blocking call would allow at most one tick, regardless of machine load.
        assert ticks > 5


async def test_connection_limit_is_enforced(mock_node: MockNode) -> None:
    mock_node.respond("/status", {"ok": 1})
    mock_node.delay = 0.1
    async with RustAPIClient(mock_node.url, max_connections_per_host=4) as client:
        started = time.monotonic()
        actual = await asyncio.gather(*(client.status() for _ in range(12)))
        assert actual == [{"ok": 1}] * 12
        assert time.monotonic() - started >= 0.29


def test_a_client_outlives_its_event_loop(mock_node: MockNode) -> None:
    mock_node.respond("/status", {"ok": 1})
    client = RustAPIClient(mock_node.url)

    async def use() -> None:
        assert await client.status() == {"ok": 1}
        await client.close()

    asyncio.run(use())
    asyncio.run(use())


async def test_oversized_response_is_rejected(
    mock_node: MockNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_client, "ANSWER_BYTES_MAX", 1000)
    mock_node.respond("/status", {"x": "y" * 2000})
    async with RustAPIClient(mock_node.url) as client:
        with pytest.raises(RustUnreachable, match="more than 1000 bytes"):
            await client.status()


ClientCall = Callable[[RustAPIClient], Any]

#: Every endpoint except the WebSocket: the call, and the expected method, path and body.
ENDPOINTS: list[tuple[ClientCall, str, str, Any]] = [
    (lambda api: api.health(), "GET", "/health", None),
    (lambda api: api.status(), "GET", "/status", None),
    (lambda api: api.metrics(), "GET", "/metrics", None),
    (
        lambda api: api.identity_generate("a", activate=False),
        "POST",
        "/identity/generate",
        {"label": "a", "activate": False},
    ),
    (lambda api: api.identity_sign("x"), "POST", "/identity/sign", {"message": "x"}),
    (lambda api: api.identity_sign(b"\xff"), "POST", "/identity/sign", {"message_b64": "/w=="}),
    (
        lambda api: api.identity_verify(b"x", "s", "k"),
        "POST",
        "/identity/verify",
        {"message": "x", "signature": "s", "public_key": "k"},
    ),
    (
        lambda api: api.envelope_create({"a": 1}, ttl=5, provenance=("p",), audience="n"),
        "POST",
        "/pci/envelope/create",
        {"payload": {"a": 1}, "ttl": 5, "provenance": ["p"], "audience": "n"},
    ),
    (
        lambda api: api.envelope_create(None),
        "POST",
        "/pci/envelope/create",
        {"payload": None},
    ),
    (
        lambda api: api.envelope_verify({"id": "e"}),
        "POST",
        "/pci/envelope/verify",
        {"envelope": {"id": "e"}},
    ),
    (
        lambda api: api.envelope_verify({"id": "e", "envelope": {"id": "e"}}, consume=True),
        "POST",
        "/pci/envelope/verify?consume=true",
        {"envelope": {"id": "e"}},
    ),
    (
        lambda api: api.gates_check(b"x", 0.9, 0.97),
        "POST",
        "/pci/gates/check",
        {"content": "x", "snr_score": 0.9, "ihsan_score": 0.97},
    ),
    (
        lambda api: api.inference("p", tier="edge", max_tokens=3, stop=("x",)),
        "POST",
        "/inference/generate",
        {"prompt": "p", "tier": "edge", "max_tokens": 3, "stop": ["x"]},
    ),
    (lambda api: api.inference_models(), "GET", "/inference/models", None),
    (lambda api: api.inference_tier("p"), "POST", "/inference/tier", {"prompt": "p"}),
    (lambda api: api.federation_status(), "GET", "/federation/status", None),
    (lambda api: api.federation_peers(), "GET", "/federation/peers", None),
    (
        lambda api: api.federation_propose("pat_1", (0.5,), "n", 0.97, "c"),
        "POST",
        "/federation/propose",
        {
            "pattern_id": "pat_1",
            "pattern_embedding": [0.5],
            "source_node": "n",
            "confidence": 0.97,
            "content": "c",
        },
    ),
    (lambda api: api.constitution(), "GET", "/constitution", None),
    (
        lambda api: api.constitution_check(0.97, has_signature=True),
        "POST",
        "/constitution/check",
        {"ihsan_score": 0.97, "has_signature": True},
    ),
]


@pytest.mark.parametrize(("call", "method", "path", "body"), ENDPOINTS)
async def test_each_endpoint_sends_the_expected_request(
    call: ClientCall, method: str, path: str, body: Any, mock_node: MockNode
) -> None:
    mock_node.respond(path, {"ok": 1})
    async with RustAPIClient(mock_node.url) as client:
        await call(client)
    sent_method, sent_path, headers, sent = mock_node.requests[0]
    assert (sent_method, sent_path) == (method, f"/api/v1{path}")
    assert (json.loads(sent) if sent else None) == body
    assert ("content-type" in headers) == (body is not None)


async def test_legacy_methods_return_errors_as_dictionaries(
    mock_node: MockNode,
) -> None:
    error_body = {"error": "no model answers", "code": "INFERENCE_UNAVAILABLE", "details": "why"}
    for path in ("/inference/generate", "/federation/status", "/status", "/pci/gates/check"):
        mock_node.respond(path, error_body, 503)
    async with RustAPIClient(mock_node.url) as client:
        responses = [
            await client.inference_generate("p"),
            await client.get_federation_status(),
            await client.get_status(),
            await client.check_gates(b"x", 0.9, 0.97),
        ]
        refused = await client.check_gates(b"x", float("nan"), 0.97)
    for response in responses:
        assert {**response, **error_body} == response
        assert response["status"] == 503
    assert responses[0]["text"] == ""
    assert (responses[1]["connected"], responses[1]["peers"]) == (False, 0)
    assert responses[3]["passed"] is False
    # A request that cannot be serialized does not pass either.
    assert (refused["passed"], refused["code"]) == (False, "INVALID_ARGUMENT")


HEALTHY = {"status": "healthy", "version": "1", "uptime_seconds": 12.5, "requests_served": 3}


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (200, HEALTHY, RustServiceStatus.HEALTHY),
        (200, {**HEALTHY, "status": "degraded"}, RustServiceStatus.DEGRADED),
        (503, {**HEALTHY, "status": "unhealthy"}, RustServiceStatus.UNHEALTHY),
        (200, {"something": "else"}, RustServiceStatus.DEGRADED),
        (404, {"error": "x"}, RustServiceStatus.DEGRADED),
    ],
)
async def test_health_check_maps_response_to_status(
    status: int, body: Any, expected: RustServiceStatus, mock_node: MockNode
) -> None:
    mock_node.respond("/health", body, status)
    async with RustAPIClient(mock_node.url) as client:
        health = await client.health_check()
    assert health.status is expected
    assert health.is_healthy() == (expected is RustServiceStatus.HEALTHY)
    assert (health.error is None) == health.is_healthy()
    if "uptime_seconds" in body:
        actual = (health.version, health.uptime_seconds, health.requests_served)
        assert actual == ("1", 12.5, 3)


@pytest.mark.parametrize(
    "url", ["", "localhost:3001", "ftp://localhost", "http://", "http://a@b", "http://a/?x=1"]
)
def test_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match=r"is not of the form|has more than"):
        RustAPIClient(url)


def test_non_positive_limit_is_rejected() -> None:
    for limits in ({"timeout": 0}, {"max_connections": 0}, {"max_connections_per_host": -1}):
        with pytest.raises(ValueError, match="positive"):
            RustAPIClient(**limits)  # type: ignore[arg-type]
    assert RustAPIClient("http://localhost:3001/").base_url == "http://localhost:3001"
