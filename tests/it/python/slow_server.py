#!/usr/bin/env python3
"""Stands in for a llama-server that takes half a second for each of up to six tokens."""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Server(BaseHTTPRequestHandler):
    def start_response(self, content_type: str) -> None:
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.end_headers()

    def do_GET(self) -> None:
        self.start_response("application/json")
        self.wfile.write(b"{}")

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if "max_tokens" not in body:
            return self.do_GET()
        self.start_response("text/event-stream")
        for _ in range(min(body["max_tokens"], 6)):
            time.sleep(0.5)
            self.wfile.write(b'data: {"choices":[{"text":"a"}]}\n\n')
        self.wfile.write(b'data: {"choices":[{"text":"","finish_reason":"length"}]}\n\ndata: [DONE]\n\n')


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[sys.argv.index("--port") + 1])), Server).serve_forever()
