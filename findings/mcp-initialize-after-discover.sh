#!/usr/bin/env bash
# mcp 2.4.1 (Python SDK): after `server/discover`, a stdio server rejects an `initialize` that it otherwise accepts.
#
# Expected: discovery only asks what the server supports, so a client may still choose the older handshake.
# Seen: alone, `initialize` succeeds. After a discovery it fails with -32022, unsupported protocol version.
# Matters: a client that falls back when discovery times out, as rmcp 3.16 does after 10 s, cannot connect to a server
# that is slow to start, because that server then reads both requests. Reconnect with discovery alone.
. "$(dirname "$0")/lib.sh"
pips mcp==2.4.1

python - <<'END'
import json, subprocess, sys

client = {"name": "probe", "version": "1"}
meta = {"protocolVersion": "2026-07-28", "clientInfo": client, "clientCapabilities": {}}
discover = "server/discover", {"_meta": {f"io.modelcontextprotocol/{name}": value for name, value in meta.items()}}
initialize = "initialize", {"protocolVersion": "2025-11-25", "clientInfo": client, "capabilities": {}}


def outcomes(*requests):
    command = [sys.executable, "-c", "from mcp.server.mcpserver import MCPServer; MCPServer('empty').run()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        for id, (method, params) in enumerate(requests):
            print(json.dumps({"jsonrpc": "2.0", "id": id, "method": method, "params": params}), file=server.stdin, flush=True)
            yield json.loads(server.stdout.readline()).get("error", {}).get("code", "ok")


alone, after = list(outcomes(initialize)), list(outcomes(discover, initialize))
print("initialize:", alone, " discover, initialize:", after)
assert (alone, after) == (["ok"], ["ok", -32022])
END
