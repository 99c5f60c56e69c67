"""Measures the error rates and the cost of `bizra check-endpoint`, against honest and dishonest llama.cpp servers.

    python3 tools/checks/measure.py target/release MODEL.gguf CHEAPER.gguf LLAMA_SERVER [LLAMA_SERVER ...]

CHEAPER is MODEL in the next cheaper quantization (llama-quantize --allow-requantize). Honest answers come from every
LLAMA_SERVER, on one and two threads. The first also writes the dishonest answers, and checks a model that the built-in
engine cannot run. Seeds are random. The check's noise levels and threshold were chosen on other prompts.
"""

import argparse
import contextlib
import http.server
import itertools
import json
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

TASKS = [
    "Write a long story about {}.",
    "Write a detailed guide to {}.",
    "Give ten facts about {}, and explain each.",
    "Write a dialogue between two students about {}.",
    "Write a Python program that has to do with {}, and describe it.",
    "Erkläre ausführlich auf Deutsch: {}.",
    "Write a long newspaper article on {}.",
]
SUBJECTS = (
    "glaciers,chess,the printing press,coral reefs,sorting a list,tea,the stock market,a missing cat,bridges,sleep,"
    "the Roman calendar,rain forests,electric cars,a school trip,vaccines,jazz,deserts,the moon landing,gardening"
).split(",")
LONG_TOKENS = 300
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def request(url, body=None):
    data = body and json.dumps(body).encode()
    with HTTP.open(urllib.request.Request(url, data, {"content-type": "application/json"}), timeout=3600) as response:
        return response.read(), response.headers["content-type"]


@contextlib.contextmanager
def serve(command, health_path):
    """Runs `command` with a free port as its last argument, and yields its URL."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with subprocess.Popen([*map(str, command), str(port)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            for _ in range(600):
                with contextlib.suppress(OSError):
                    request(f"http://127.0.0.1:{port}{health_path}")
                    break
                time.sleep(0.2)
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


def llama(program, model, threads=2):
    return serve([program, "--model", model, "--threads", threads, "--parallel", 4, "--ctx-size", 2048, "--port"], "/health")


@contextlib.contextmanager
def shifted_temperature(url, shift):
    """Yields the URL of a proxy to `url` that adds `shift` to each request's temperature."""

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self, body=None):
            content, content_type = request(url + self.path, body)
            self.send_response(200)
            self.send_header("content-type", content_type)
            self.end_headers()
            self.wfile.write(content)

        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["content-length"])))
            self.do_GET({**body, "temperature": body["temperature"] + shift})

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{proxy.server_port}"
        proxy.shutdown()


def check(writer, url, count, tokens):
    """Checks `count` answers of up to `tokens` tokens, prints a table row, and returns the answers."""
    command = [args.binaries / "bizra", "--json", "--data-dir", home, "check-endpoint", f"{url}/v1"]
    command += ["--model", args.model, "--prompts", home / "prompts", "--answers", count, "--max-tokens", tokens]
    report = json.loads(subprocess.run(list(map(str, command)), stdout=subprocess.PIPE).stdout)
    answers = report.get("answers") or sys.exit(report)
    if args.log:
        args.log.writelines(json.dumps({"writer": writer, "max_tokens": tokens, **it}) + "\n" for it in answers)
        args.log.flush()
    verdicts = [it["verdict"] for it in answers]
    counts = " | ".join(str(verdicts.count(it)) for it in ["accepted", "not accepted", "cannot check"])
    ratios = sorted(it["evidence"]["log_likelihood_ratio"] for it in answers if it["evidence"])
    print(f"| {writer} | {tokens} | {counts} | {ratios[0]:.0f}, {statistics.median(ratios):.0f}, {ratios[-1]:.0f} |", flush=True)
    return answers


def full_length(answers):
    """Drops the answers that ended well before the limit."""
    return [it for it in answers if it["evidence"] and it["evidence"]["tokens"] >= 0.9 * LONG_TOKENS]


def prefill_ms(url, answer):
    """Returns the time that the node at `url` takes to prefill the question and the answer, scaled to a cold cache."""
    messages = [{"role": "user", "content": answer["prompt"]}, {"role": "assistant", "content": answer["text"]}]
    response = json.loads(request(f"{url}/v1/chat/completions", {"messages": messages, "max_tokens": 1})[0])
    usage = response["usage"]
    uncached_tokens = usage["prompt_tokens"] - usage.get("prompt_tokens_details", {}).get("cached_tokens", 0)
    return response["bizra"]["ttft_ms"] * usage["prompt_tokens"] / uncached_tokens


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("binaries", type=pathlib.Path, help="directory with bizra and bizra-api")
parser.add_argument("model", type=pathlib.Path)
parser.add_argument("cheaper", type=pathlib.Path)
parser.add_argument("servers", nargs="+", type=pathlib.Path)
parser.add_argument("--short", type=int, nargs="+", default=[64], help="honest answers per thread count, for each server")
parser.add_argument("--short-tokens", type=int, default=64)
parser.add_argument("--long", type=int, default=24, help=f"answers of {LONG_TOKENS} tokens per writer")
parser.add_argument("--cost", action="store_true", help="compare with a prefill; needs a model of the built-in engine")
parser.add_argument("--log", type=argparse.FileType("a"), help="file for every answer with its evidence, as JSON lines")
args = parser.parse_args()

with tempfile.TemporaryDirectory() as directory:
    home, first = pathlib.Path(directory), args.servers[0].absolute()
    (home / "prompts").write_text("\n".join(task.format(it) for it in SUBJECTS for task in TASKS), "utf-8")
    (home / "node.toml").write_text(f'[inference.edge]\nengine = "built-in"\nllama_server = "{first}"\n')
    print("| writer | tokens | accepted | refused | cannot check | log-likelihood ratio: min, median, max |\n|---|---|---|---|---|---|")
    with llama(first, args.model) as url:
        honest = check("the model", url, args.long, LONG_TOKENS)
        if args.cost:
            with serve([args.binaries / "bizra-api", "--data-dir", home, "--model", args.model, "--port"], "/readyz") as node:
                # The first check includes loading the model.
                costs = sorted(it["check_ms"] / prefill_ms(node, it) for it in full_length(honest[1:]))
            print(f"cost relative to a prefill: median {statistics.median(costs):.2f}, min {costs[0]:.2f}, max {costs[-1]:.2f}", file=sys.stderr)
        shifted = []
        for shift in [-0.3, 0.3]:
            with shifted_temperature(url, shift) as proxy:
                shifted += full_length(check(f"temperature {shift:+}", proxy, args.long, LONG_TOKENS))
    with llama(first, args.cheaper) as url:
        cheaper = full_length(check(args.cheaper.name, url, args.long, LONG_TOKENS))
    long_honest = full_length(honest)
    for (number, server), count in zip(enumerate(args.servers, 1), itertools.cycle(args.short)):
        for threads in [1, 2]:
            with llama(server, args.model, threads) as url:
                honest = honest + check(f"the model, server {number}, {threads} threads", url, count, args.short_tokens)

pairs = [b["evidence"]["log_likelihood_ratio"] > a["evidence"]["log_likelihood_ratio"] for a in long_honest for b in cheaper]
print(f"\nhonest answers refused: {sum(it['verdict'] == 'not accepted' for it in honest)} of {len(honest)}")
print(f"cheaper quantization: AUC {statistics.mean(pairs):.4f} over {len(cheaper)} by {len(long_honest)} full-length answers")
print(f"other temperature: found in {sum(it['verdict'] == 'not accepted' for it in shifted)} of {len(shifted)} full-length answers")
