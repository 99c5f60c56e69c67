"""MCP peer built on the official SDK.

mcp_peer.py URL TOKEN tests the node's MCP endpoint as a client
mcp_peer.py           serves tools over stdio
mcp_peer.py --http    serves tools over streamable HTTP, and prints its URL
"""

import asyncio
import os
import socket
import sys

import httpx2
import uvicorn
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from mcp.server import MCPServer
from mcp_types import CallToolResult

server = MCPServer("sdk", log_level="ERROR")

RESULTS = {
    "structured": {"content": [], "structuredContent": {"sum": 42}},
    "embedded": {"content": [{"type": "resource", "resource": {"uri": "file:///a.txt", "text": "inside"}}]},
    "link": {"content": [{"type": "resource_link", "uri": "file:///b.txt", "name": "b"}]},
    "image": {"content": [{"type": "image", "data": "AAAA", "mimeType": "image/png"}]},
}


@server.tool()
def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


@server.tool()
def give(kind: str) -> CallToolResult:
    """Returns a result without plain text."""
    return CallToolResult.model_validate(RESULTS[kind])


@server.tool()
def leave() -> None:
    """Ends the server."""
    os._exit(0)


async def check(url, headers, mode):
    async with (
        httpx2.AsyncClient(headers=headers, timeout=120) as http,
        Client(streamable_http_client(url, http_client=http), mode=mode) as client,
    ):
        names = [tool.name for tool in (await client.list_tools()).tools]
        served = [f"{owner}__{tool}" for owner in ("sdk", "web") for tool in ("add", "give", "leave")]
        assert names == ["generate", "parrot__echo", *served], names
        for name, arguments, is_error, text in [
            ("generate", {"prompt": "Once upon a time", "max_tokens": 4}, False, ""),
            ("generate", {}, True, "prompt"),
            ("parrot__echo", {"a": 1}, False, '{"a":1}'),
            ("sdk__add", {"a": 1}, True, ""),
            ("sdk__leave", {}, True, "exited"),
            ("sdk__add", {"a": 40, "b": 2}, False, "42"),
            ("web__add", {"a": 40, "b": 2}, False, "42"),
            ("sdk__give", {"kind": "structured"}, False, '{"sum":42}'),
            ("web__give", {"kind": "embedded"}, False, "inside"),
            ("sdk__give", {"kind": "link"}, False, "file:///b.txt"),
            ("web__give", {"kind": "image"}, False, "image/png left out"),
        ]:
            result = await client.call_tool(name, arguments)
            assert result.is_error == is_error and text in result.content[0].text, result
            assert is_error or result.meta["bizra/envelope"].startswith("pci_"), result


if sys.argv[1:] == ["--http"]:
    listener = socket.create_server(("127.0.0.1", 0))
    print(f"http://127.0.0.1:{listener.getsockname()[1]}/mcp", flush=True)
    uvicorn.Server(uvicorn.Config(server.streamable_http_app(), log_level="error")).run([listener])
elif sys.argv[1:]:
    url, token = sys.argv[1:]
    headers = {"authorization": f"Bearer {token}"}
    for mode in "2026-07-28", "legacy", "auto":
        asyncio.run(asyncio.wait_for(check(url, headers, mode), 120))
    for version, code in ("2099-01-01", -32022), ("2026-07-28", -32020):
        ping = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
        response = httpx2.post(url, json=ping, headers=headers | {"mcp-protocol-version": version})
        assert (response.status_code, response.json()["error"]["code"]) == (400, code), response.text
else:
    server.run()
