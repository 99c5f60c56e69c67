#!/usr/bin/env python3
"""Decode speed through a node, as a ratio to the node's own llama.cpp process when it is called directly. Linux only.

Usage: decode.py BIZRA_API LLAMA_SERVER MODEL.gguf

Both stream the same greedy completion, alternately. Time runs from the request to the end of the stream, so it includes
the gates and the signature.
"""

import contextlib
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

ROUNDS, TOKENS = 15, 128


def tokens_per_second(port, key):
    body = {"prompt": "1, 2, 3, 4, 5, 6,", "model": "auto", "max_tokens": TOKENS, "temperature": 0, "stream": True}
    body["stream_options"] = {"include_usage": True}
    headers = {"content-type": "application/json", "authorization": f"Bearer {key}"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/completions", json.dumps(body).encode(), headers)
    start = time.perf_counter()
    with urllib.request.urlopen(request, timeout=600) as response:
        events = [line for line in response if line.startswith(b"data: {")]
    seconds = time.perf_counter() - start
    return json.loads(events[-1][6:])["usage"]["completion_tokens"] / seconds


def find_engine(node_pid):
    """Returns the port and the API key of the llama.cpp process that the node has started."""
    children = "".join(path.read_text() for path in Path(f"/proc/{node_pid}/task").glob("*/children")).split()
    for process in (Path("/proc", pid) for pid in children):
        arguments = (process / "cmdline").read_text().split("\0")
        if "--port" in arguments:
            variables = dict(it.split("=", 1) for it in (process / "environ").read_text().split("\0") if it)
            return arguments[arguments.index("--port") + 1], variables["LLAMA_API_KEY"]
    sys.exit("the node has not started llama.cpp")


def main(api, llama_server, model):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with tempfile.TemporaryDirectory() as home:
        env = {"HOME": home, "BIZRA_INFERENCE__EDGE__ENGINE": "llama-server", "BIZRA_INFERENCE__EDGE__LLAMA_SERVER": llama_server}
        with subprocess.Popen([api, "--port", str(port), "--model", model], env=env, stderr=subprocess.DEVNULL) as node:
            try:
                for _ in range(150):
                    with contextlib.suppress(OSError):
                        tokens_per_second(port, "none")
                        break
                    time.sleep(0.2)
                engine = find_engine(node.pid)
                rounds = [(tokens_per_second(*engine), tokens_per_second(port, "none")) for _ in range(ROUNDS)]
            finally:
                node.terminate()
    direct, via_node = map(statistics.median, zip(*rounds))
    ratios = sorted(ours / theirs for theirs, ours in rounds)
    print(f"tokens/s: llama.cpp {direct:.1f}, node {via_node:.1f}")
    print(f"ratio: {statistics.median(ratios):.3f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) == 4 else sys.exit(__doc__)
