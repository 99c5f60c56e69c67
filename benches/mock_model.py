"""The process of `harness.MockModel`: mock_model.py PORT TOKEN_SECONDS. It does not parse requests, to use little CPU."""

import asyncio
import contextlib
import json
import re
import sys
import time

PORT, TOKEN_SECONDS = int(sys.argv[1]), float(sys.argv[2])
WORDS = "A supervisor restarts each child that fails and logs the reason for the restart , too".split() * 4


def event(**fields):
    return f"data: {json.dumps({'id': 'c', 'object': 'chat.completion.chunk', 'created': 1, 'model': 'm', **fields})}\n\n".encode()


def head(content_type, body):
    return f"HTTP/1.1 200 OK\r\ncontent-type: {content_type}\r\ncontent-length: {len(body)}\r\n\r\n".encode()


TOKENS = [event(choices=[{"index": 0, "delta": {"content": " " + it}, "finish_reason": None}]) for it in WORDS]
END = event(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}])
END += event(choices=[], usage={"prompt_tokens": 9, "completion_tokens": len(WORDS), "total_tokens": 9 + len(WORDS)})
END += b"data: [DONE]\n\n"
ANSWER = b"".join(TOKENS) + END
ANSWER_HEAD = head("text/event-stream", ANSWER)
MODELS = b'{"object": "list", "data": [{"id": "m", "object": "model"}]}'


async def serve(reader, writer):
    with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError), contextlib.closing(writer):
        while True:
            request = (await reader.readuntil(b"\r\n\r\n")).lower()
            if not request.startswith(b"post"):
                writer.write(head("application/json", MODELS) + MODELS)
                continue
            await reader.readexactly(int(re.search(rb"content-length: (\d+)", request)[1]))
            if not TOKEN_SECONDS:
                writer.write(ANSWER_HEAD + ANSWER)
                continue
            writer.write(ANSWER_HEAD)
            start = time.monotonic()
            for number, token in enumerate(TOKENS, 1):
                await asyncio.sleep(start + number * TOKEN_SECONDS - time.monotonic())
                writer.write(token)
            writer.write(END)


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", PORT, limit=1 << 22, backlog=1024)
    await server.serve_forever()


asyncio.run(main())
