#!/usr/bin/env python3
"""CPU time, latency and memory of nodes and of vLLM's router, in front of a mock model server with no delay.

Usage: compare.py [--seconds N] [--rounds N] VLLM_ROUTER BIZRA_API [BIZRA_API ...]

Needs nginx and wrk (Debian: nginx-light, wrk) and `pip install vllm-router==0.1.17`. The server streams 64 chunks. Every
request ends with a new question. Gateways take turns, and each figure is the median of the rounds.
"""

import argparse
import contextlib
import json
import os
import re
import socket
import statistics
import subprocess
import sysconfig
import tempfile
import time
import urllib.request
from pathlib import Path

# The load generator replaces this mark with the number of the request.
MARK = "@N@"
ANSWER = "A supervisor restarts each child that fails and logs the reason for the restart .".split()
MESSAGE_BYTES = 6000

NGINX = """daemon off; master_process off; pid {dir}/nginx.pid; events {{ worker_connections 2048; }}
http {{ access_log off; client_max_body_size 64m; client_body_buffer_size 4m; client_body_temp_path {dir}/bodies;
  keepalive_requests 10000000;
  server {{ listen 127.0.0.1:{port}; root {dir}; default_type text/event-stream;
    location = /v1/chat/completions {{ error_page 405 =200 /answer; try_files /answer =404; }}
    location = /v1/models {{ default_type application/json; return 200 '{{"data":[{{"id":"m"}}]}}'; }}
    location /health {{ return 200; }} }} }}"""

WRK = """local parts, count = {{}}, os.time() * 1000
for part in (io.open("{body}"):read("*a") .. "{mark}"):gmatch("(.-){mark}") do parts[#parts + 1] = part end
request = function()
  count = count + 1
  return wrk.format("POST", nil, {{["content-type"] = "application/json"}}, table.concat(parts, count))
end"""


def answer_stream(chunks=64):
    head = {"id": "c", "object": "chat.completion.chunk", "created": 1, "model": "m"}
    deltas = [({"content": " " + ANSWER[i % len(ANSWER)]}, None) for i in range(chunks)] + [({}, "stop")]
    events = [{**head, "choices": [{"index": 0, "delta": delta, "finish_reason": end}]} for delta, end in deltas]
    events.append({**head, "choices": [], "usage": {"prompt_tokens": 9, "completion_tokens": chunks}})
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events) + "data: [DONE]\n\n"


def conversation(size, is_new=False, tools=0):
    """Returns a chat of `size` bytes of Python source. With `is_new`, no request repeats a long message."""
    files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    source = "".join(path.read_text(errors="ignore") for path in files)[:size]
    messages = []
    for start in range(0, size, MESSAGE_BYTES):
        text = (MARK if is_new else "") + source[start : start + MESSAGE_BYTES]
        messages += [{"role": "user", "content": text}, {"role": "assistant", "content": "I have read it."}]
    messages.append({"role": "user", "content": f"What does supervisor {MARK} do?"})
    body = {"model": "m", "stream": True, "max_tokens": 200, "messages": messages}
    if tools:
        properties = {f"option_{i}": {"type": "string", "description": " ".join(ANSWER)} for i in range(6)}
        function = {"description": " ".join(ANSWER * 10), "parameters": {"type": "object", "properties": properties}}
        body["tools"] = [{"type": "function", "function": {"name": f"tool_{i}", **function}} for i in range(tools)]
    return body


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def url(port):
    return f"http://127.0.0.1:{port}/v1/chat/completions"


def wait_until_answering(port):
    request = urllib.request.Request(url(port), json.dumps(conversation(0)).encode(), {"content-type": "application/json"})
    for _ in range(200):
        with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=10) as response:
            if b"[DONE]" in response.read():
                return
        time.sleep(0.2)
    raise SystemExit(f"no answer on port {port}")


def cpu_ms(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) * 1000 / os.sysconf("SC_CLK_TCK")


def peak_mb(pid):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def load(directory, port, pid, body, connections, seconds):
    """Returns the CPU time of process `pid` per request and the median latency, both in milliseconds."""
    (directory / "body").write_text(json.dumps(body))
    (directory / "post.lua").write_text(WRK.format(body=directory / "body", mark=MARK))
    before = cpu_ms(pid)
    options = ["-t1", f"-c{connections}", f"-d{seconds}s", "--latency", "--timeout", "20s", "-s", directory / "post.lua"]
    report = subprocess.run(["wrk", *options, url(port)], capture_output=True, text=True, check=True).stdout
    if "Non-2xx" in report:
        raise SystemExit(f"requests failed:\n{report}")
    number, unit = re.search(r"50%\s+([\d.]+)(us|ms|s)", report).groups()
    requests = int(re.search(r"(\d+) requests in", report)[1])
    return (cpu_ms(pid) - before) / requests, float(number) * {"us": 1e-3, "ms": 1, "s": 1e3}[unit]


def flush_ms(directory):
    """Returns the median time to overwrite and flush 1 kB, as the node's write-ahead log does."""
    times = []
    with open(directory / "flush", "wb", buffering=0) as file:
        for _ in range(200):
            start = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(1024), 0)
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - start) * 1000)
    return statistics.median(times)


def print_row(name, router, *nodes):
    print(f"| {name} | {router:.2f} | " + " | ".join(f"{it:.2f} ({it / router:.2f})" for it in nodes) + " |", flush=True)


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("router")
    parser.add_argument("nodes", nargs="+")
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory, upstream = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()

        def start(port, *command):
            home = directory / str(port)
            home.mkdir()
            env = {"PATH": os.environ["PATH"], "HOME": home}
            process = subprocess.Popen(list(map(str, command)), env=env, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            stack.callback(process.wait)
            stack.callback(process.terminate)
            wait_until_answering(port)
            return port, process.pid

        (directory / "answer").write_text(answer_stream())
        (directory / "nginx.conf").write_text(NGINX.format(dir=directory, port=upstream))
        config = directory / "node.toml"
        config.write_text(f'[[inference.openai]]\nname = "m"\nurl = "http://127.0.0.1:{upstream}/v1"\nparallel = 256\n')
        server = start(upstream, "nginx", "-e", directory / "nginx.log", "-c", directory / "nginx.conf")
        port = free_port()
        options = f"--host 127.0.0.1 --port {port} --worker-urls http://127.0.0.1:{upstream} --policy round_robin"
        options += f" --log-level warning --worker-startup-check-interval 1 --prometheus-host 127.0.0.1 --prometheus-port {free_port()}"
        gateways = [start(port, args.router, *options.split())]
        for node in args.nodes:
            port = free_port()
            gateways.append(start(port, node, "--port", port, "--config", config))

        def measure(targets, body, connections, column):
            rounds = [[load(directory, *it, body, connections, args.seconds)[column] for it in targets] for _ in range(args.rounds)]
            return [statistics.median(it) for it in zip(*rounds)]

        print("| | router | " + " | ".join(f"{it} (ratio)" for it in args.nodes) + " |\n" + "|---" * (len(gateways) + 1) + "|")
        print_row("CPU ms, short prompt", *measure(gateways, conversation(0), 64, 0))
        print_row("CPU ms, next turn of 200 kB", *measure(gateways, conversation(200_000), 8, 0))
        print_row("peak MB so far", *(peak_mb(pid) for _, pid in gateways))
        print_row("CPU ms, the same with 30 tools", *measure(gateways, conversation(200_000, tools=30), 8, 0))
        print_row("CPU ms, 200 kB seen first", *measure(gateways, conversation(200_000, is_new=True), 8, 0))
        small, large = (measure(gateways, conversation(size), 8, 0) for size in (10_000, 2_000_000))
        print_row("CPU ms per MB, 10 kB to 2 MB", *((high - low) / 1.99 for low, high in zip(small, large)))
        direct, *latencies = measure([server, *gateways], conversation(0), 1, 1)
        print_row("added latency ms, one caller", *(it - direct for it in latencies))
        print(f"\nOne disk flush takes {flush_ms(directory):.2f} ms.")


if __name__ == "__main__":
    main()
