#!/usr/bin/env bash
# Claude Code 2.1.358 (in claude-agent-sdk 0.2.205) does not take status 400 or 422 as final. Whatever the message says, and even with
# `x-should-retry: false`, it sends the turn again in other forms. 402 and 403 end it at once. So a gateway that wants to end a
# conversation must not use 400, although that is the status that Anthropic's SDKs never retry.
# Seen: {'400': 4, '400, x-should-retry: false': 4, '422': 4, '402': 1, '403': 1}, and the four bodies are not all the same.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --no-deps --target sdk claude-agent-sdk==0.2.205
venv/bin/python - <<'END'
import http.server, json, os, subprocess, tempfile, threading

class Refusing(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_POST(self):
        bodies.append(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(int(case[:3]))
        self.send_header("content-type", "application/json")
        if "retry" in case:
            self.send_header("x-should-retry", "false")
        self.end_headers()
        self.wfile.write(json.dumps({"type": "error", "error": {"type": "invalid_request_error", "message": "stopped by the owner"}}).encode())

server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Refusing)
threading.Thread(target=server.serve_forever, daemon=True).start()
seen = {}
for case in "400", "400, x-should-retry: false", "422", "402", "403":
    bodies, home = [], tempfile.mkdtemp(dir=os.getcwd())
    environment = {
        "HOME": home, "PATH": "/usr/bin:/bin", "ANTHROPIC_BASE_URL": f"http://127.0.0.1:{server.server_port}", "ANTHROPIC_AUTH_TOKEN": "none",
        "DISABLE_TELEMETRY": "1", "HTTPS_PROXY": "http://127.0.0.1:9", "NO_PROXY": "127.0.0.1",
    }
    command = [os.path.abspath("sdk/claude_agent_sdk/_bundled/claude"), "-p", "Hello.", "--model", "scripted"]
    subprocess.run(command, env=environment, cwd=home, stdin=subprocess.DEVNULL, capture_output=True, timeout=120)
    seen[case] = len(bodies)
    assert len(bodies) == 1 or len(set(bodies)) > 1
print(seen)
assert list(seen.values()) == [4, 4, 4, 1, 1]
END
