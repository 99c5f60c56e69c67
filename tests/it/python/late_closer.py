#!/usr/bin/env python3
"""Mock llama-server that, after a stream, closes the keep-alive connection just as the next request arrives.

Reproduces the race in findings/llama-keep-alive.sh.
"""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

STREAM = b'data: {"choices": [{"text": "It falls.", "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n'


class Server(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def respond(self, content_type: str, body: bytes) -> None:
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.respond("application/json", b"{}")

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.respond("text/event-stream", STREAM)
        self.rfile.read(1)
        self.close_connection = True


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[sys.argv.index("--port") + 1])), Server).serve_forever()
