"""The SDK of MCP on both sides of a node: its client with the node's address, its server without."""

import asyncio
import os
import sys

from mcp import Client
from mcp.server import MCPServer

server = MCPServer("sdk")


@server.tool()
def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


@server.tool()
def leave() -> None:
    """Ends the server."""
    os._exit(0)


async def check(url):
    async with Client(url) as client:
        names = [tool.name for tool in (await client.list_tools()).tools]
        assert names == ["generate", "parrot__echo", "sdk__add", "sdk__leave"], names
        for name, arguments, is_error, text in [
            ("generate", {"prompt": "Once upon a time", "max_tokens": 4}, False, ""),
            ("generate", {}, True, "prompt"),
            ("parrot__echo", {"a": 1}, False, '{"a":1}'),
            ("sdk__add", {"a": 1}, True, ""),
            ("sdk__leave", {}, True, "ended"),
            ("sdk__add", {"a": 40, "b": 2}, False, "42"),
        ]:
            result = await client.call_tool(name, arguments)
            assert result.is_error == is_error and text in result.content[0].text, result
            assert is_error or result.meta["bizra/envelope"].startswith("pci_"), result


if sys.argv[1:]:
    asyncio.run(asyncio.wait_for(check(sys.argv[1]), 120))
else:
    server.run()
