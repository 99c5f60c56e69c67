"""OpenAI-compatible server whose model echoes the last message, for behavior that small real models cannot produce on demand.

Run as a program, it prints its URL. The start of a message selects other behavior:

    Think: TEXT    reasons before it answers
    Call: TOOL     calls that tool with a = 40 and b = 2, and then reports the result
    Stall: TEXT    never finishes the answer
    Request:       answers with the request that it received
    Hold: TEXT     pauses after its first word until POST /release

A message that has "Cite:" anywhere gets a short answer that cites the first source.
"""

import contextlib
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Characters per streamed token: about the average of English text.
TOKEN_CHARS = 4
RELEASES = threading.Semaphore(0)


class ScriptedModel(BaseHTTPRequestHandler):
    def do_GET(self):
        self.start("application/json")
        self.wfile.write(json.dumps({"data": [{"id": "scripted", "max_model_len": 131072}]}).encode())

    def do_POST(self):
        if self.path == "/release":
            RELEASES.release()
            return self.start("text/plain")
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.start("text/event-stream")
        count, finish = 0, "stop"
        with contextlib.suppress(ConnectionError):
            for count, delta in enumerate(self.deltas(request), 1):
                finish = "tool_calls" if "tool_calls" in delta else finish
                self.event({"choices": [{"index": 0, "delta": delta}]})
            usage = {"prompt_tokens": 1200, "completion_tokens": count}
            self.event({"choices": [{"index": 0, "delta": {}, "finish_reason": finish}], "usage": usage})
            self.wfile.write(b"data: [DONE]\n\n")

    def deltas(self, request):
        last = request["messages"][-1]
        text = f"The result is {last['content']}." if last["role"] == "tool" else last["content"]
        command, _, rest = text.partition(":")
        if "Cite:" in text:
            text = "It says so [1]."
        if command == "Hold":
            yield {"content": "Waiting here for a while, as a slow model would. "}
            RELEASES.acquire()
        if command == "Call":
            function = {"name": rest.strip(), "arguments": '{"a":40,"b":2}'}
            yield {"tool_calls": [{"index": 0, "id": "call_1", "type": "function", "function": function}]}
            return
        if command == "Think":
            yield {"reasoning_content": "Let me **consider** this."}
        if command == "Request":
            text = f"```json\n{json.dumps(request)}\n```"
        for offset in range(0, len(text), TOKEN_CHARS):
            yield {"content": text[offset : offset + TOKEN_CHARS]}
        while command == "Stall":
            time.sleep(0.2)
            yield {"content": " and so on"}

    def start(self, content_type):
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.end_headers()

    def event(self, data):
        self.wfile.write(f"data: {json.dumps(data)}\n\n".encode())

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 0), ScriptedModel)
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
