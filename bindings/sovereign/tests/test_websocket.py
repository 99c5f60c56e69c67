"""RustWebSocket, tested against a scripted server."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any, Callable

import pytest
from support import MockNode, until
from websockets.asyncio.server import ServerConnection, serve

from core.sovereign import RustAPIClient, RustAPIError, RustUnreachable, RustWebSocket, websocket

Script = Callable[[ServerConnection], Awaitable[None]]
WELCOME = {"type": "welcome", "version": "1", "node_id": "n"}


@asynccontextmanager
async def server(script: Script, *, greet: bool = True) -> AsyncIterator[str]:
    """Runs a server that sends the welcome message and passes each connection to ``script``."""

    async def handle(connection: ServerConnection) -> None:
        assert connection.request is not None
        assert connection.request.headers["authorization"] == "Bearer t"
        if greet:
            await send_json(connection, WELCOME)
        await script(connection)

    async with serve(handle, "127.0.0.1", 0) as listener:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"


async def send_json(connection: ServerConnection, value: Any) -> None:
    await connection.send(json.dumps(value))


async def receive_json(connection: ServerConnection) -> dict[str, Any]:
    message: dict[str, Any] = json.loads(await connection.recv())
    return message


async def wait_closed(connection: ServerConnection) -> None:
    await connection.wait_closed()


async def connect(url: str, timeout: float = 20.0) -> RustWebSocket:
    return await RustAPIClient(url, token="t").websocket(timeout=timeout)


async def test_responses_are_matched_to_calls_by_id() -> None:
    async def script(connection: ServerConnection) -> None:
        first, second = await receive_json(connection), await receive_json(connection)
        assert (first["method"], first["params"]) == ("inference.tier", {"prompt": "p"})
        await send_json(connection, {"type": "event", "topic": "actors", "seq": 1})
        # Respond in reverse order.
        await send_json(connection, {"type": "result", "id": second["id"], "data": {"which": 2}})
        await send_json(connection, {"type": "result", "id": first["id"], "data": {"which": 1}})
        await wait_closed(connection)

    async with server(script) as url, await connect(url) as socket:
        assert socket.welcome == WELCOME
        results = await asyncio.gather(
            socket.call("inference.tier", {"prompt": "p"}), socket.call("status")
        )
        assert list(results) == [{"which": 1}, {"which": 2}]
        assert (await socket.receive())["topic"] == "actors"


async def test_error_frame_raises_api_error() -> None:
    async def script(connection: ServerConnection) -> None:
        request = await receive_json(connection)
        error = {"type": "error", "code": "NO", "message": "because", "status": 403}
        await send_json(connection, {**error, "id": request["id"]})
        await wait_closed(connection)

    async with server(script) as url, await connect(url) as socket:
        with pytest.raises(RustAPIError) as caught:
            await socket.subscribe("actors")
    error = caught.value
    assert (error.status, error.code, error.message) == (403, "NO", "because")


async def test_socket_stays_usable_after_a_call_times_out() -> None:
    async def script(connection: ServerConnection) -> None:
        await receive_json(connection)
        request = await receive_json(connection)
        await send_json(connection, {"type": "result", "id": request["id"], "data": 7})
        await wait_closed(connection)

    async with server(script) as url, await connect(url) as socket:
        with pytest.raises(RustUnreachable, match="no response within"):
            await socket.call("status", timeout=0.1)
        assert await socket.call("status") == 7


async def test_generate_streams_tokens_and_cancels_on_early_close() -> None:
    requests: list[dict[str, Any]] = []

    async def script(connection: ServerConnection) -> None:
        async for content in connection:
            request = json.loads(content)
            requests.append(request)
            if request["type"] == "cancel":
                await send_json(connection, {"type": "cancelled", "id": request["id"]})
                continue
            for chunk in ("a", "b"):
                await send_json(connection, {"type": "token", "id": request["id"], "text": chunk})
            if request["prompt"] == "whole":
                await send_json(connection, {"type": "done", "id": request["id"], "text": "ab"})
            if request["prompt"] == "broken":
                await send_json(connection, {"type": "error", "id": request["id"], "message": "no"})

    async with server(script) as url, await connect(url) as socket:
        frames = [frame async for frame in socket.generate("whole", tier="edge", max_tokens=2)]
        assert [(frame["type"], frame["text"]) for frame in frames] == [
            *(("token", "a"), ("token", "b"), ("done", "ab"))
        ]
        assert requests[-1]["tier"] == "edge"

        stream = socket.generate("endless")
        assert (await stream.__anext__())["text"] == "a"
        await stream.aclose()
        await until(lambda: requests[-1]["type"] == "cancel")
        assert requests[-1]["id"] == requests[-2]["id"]

        chunks = []
        with pytest.raises(RustAPIError, match="no"):
            async for frame in socket.generate("broken"):
                chunks.append(frame["text"])
        assert chunks == ["a", "b"]
        with pytest.raises(RustUnreachable, match="no response within"):
            async for _ in socket.generate("endless", timeout=0.1):
                pass
        # No frame of these streams may reach receive().
        await socket.close()
        assert [frame async for frame in socket] == []


@pytest.mark.parametrize(
    ("last", "reason"),
    [("[1]", "not a JSON object"), (b"\xff", "not a JSON object"), (None, "1001.*going down")],
)
async def test_closed_socket_fails_every_operation(last: str | bytes | None, reason: str) -> None:
    async def script(connection: ServerConnection) -> None:
        await receive_json(connection)
        if last is None:
            await connection.close(1001, "going down")
        else:
            await connection.send(last)
        await wait_closed(connection)

    async with server(script) as url, await connect(url) as socket:
        for operation in (lambda: socket.call("status"), socket.receive, lambda: socket.send({})):
            with pytest.raises(RustUnreachable, match=reason):
                await operation()
        assert [message async for message in socket] == []


async def test_rejected_upgrade_raises_api_error(mock_node: MockNode) -> None:
    mock_node.respond("/ws", {"error": "not from here", "code": "ORIGIN"}, 403)
    with pytest.raises(RustAPIError) as caught:
        await connect(mock_node.url)
    assert (caught.value.status, caught.value.code) == (403, "ORIGIN")


async def test_token_is_not_sent_to_proxies_or_redirect_targets(
    mock_node: MockNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = MockNode()
    try:
        for name in ("http_proxy", "all_proxy", "ws_proxy"):
            monkeypatch.setenv(name, other.url)
        mock_node.respond("/ws", {}, 307, location=f"{other.url.replace('http', 'ws')}/api/v1/ws")
        with pytest.raises(RustUnreachable):
            await connect(mock_node.url)
        assert (len(mock_node.requests), other.requests) == (1, [])
    finally:
        other.close()


async def test_non_http_server_raises_unreachable() -> None:
    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"SSH-2.0-x\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(script, "127.0.0.1", 0) as listener:
        with pytest.raises(RustUnreachable):
            await connect(f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}")


async def test_missing_welcome_times_out() -> None:
    async with server(wait_closed, greet=False) as url:
        with pytest.raises(RustUnreachable, match="no response within"):
            await connect(url, timeout=0.5)


async def test_full_inbox_drops_and_counts_the_oldest_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(websocket, "_INBOX_MAX", 3)

    async def script(connection: ServerConnection) -> None:
        request = await receive_json(connection)
        for number in range(5):
            await send_json(connection, {"type": "event", "seq": number})
        await send_json(connection, {"type": "result", "id": request["id"], "data": None})
        await wait_closed(connection)

    async with server(script) as url, await connect(url) as socket:
        await socket.call("status")
        assert socket.missed == 2
        assert [(await socket.receive())["seq"] for _ in range(3)] == [2, 3, 4]


async def test_close_is_idempotent_and_wakes_receivers() -> None:
    async with server(wait_closed) as url:
        socket = await connect(url)
        waiting = asyncio.ensure_future(socket.receive())
        await asyncio.sleep(0)
        await socket.close()
        await socket.close()
        with pytest.raises(RustUnreachable, match="was closed by this client"):
            await waiting
