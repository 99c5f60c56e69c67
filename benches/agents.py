"""Four recorded coding agents and one chat user share a model: in a node, in llama-server alone and in Ollama.

All three have the same 2,048 tokens of KV cache. The recordings are scaled down to that: prompts by 64, answers by 8 and
pauses by 10, which keeps their proportions in time near those on a GPU. --traces is a file with one conversation per line,
whose `requests` are [input tokens, output tokens, seconds of pause before it, tokens repeated, 1 for a tool call].
--baseline names a directory with the programs of an earlier version. Exits with 1 if a request to the node fails.
"""

import concurrent.futures
import contextlib
import json
import os
import random
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

from harness import CHAT_MODEL, CHECKOUT, PROGRAMS, Node, Server, engine_settings, model_file, option_parser, peer, print_header, print_row, version

CONTEXT = 2048
AGENTS = 4
WORDS = "the a of is to in and for that with as by an be if it or not this are".split()  # One token each.


def read_traces():
    """Returns the first long recordings whose scaled prompts fit in the context, as (pause, repeated, new, output)."""
    traces = []
    for line in open(options.traces):
        fitting = [it for it in json.loads(line)["requests"][:40] if it[0] / 64 < 0.85 * CONTEXT]
        if len(fitting) == 40:
            scaled = [(min(pause, 60) / 10, repeated // 64, (tokens - repeated) // 64 + 1, min(output // 8 + 1, 200)) for tokens, output, pause, repeated, _ in fitting]
            traces.append(scaled)
    return traces[:AGENTS]


def chat_trace():
    """A person who adds 30 tokens every 3 seconds, and starts a new chat after five turns."""
    return [(3, turn % 5 * 30, 30, 20) for turn in range(1000)]


def complete(server, key, prompt, tokens):
    """Returns the seconds to the first token, or None if the request failed."""
    if server is ollama:
        sampling = {"temperature": 0, "num_predict": tokens, "num_ctx": CONTEXT, "num_thread": options.threads, "repeat_penalty": 1}
        events = list(server.stream("/api/generate", {"model": "chat", "prompt": prompt, "raw": True, "options": sampling}))
        is_answer = lambda event: "response" in event
    else:
        events = list(server.stream("/v1/completions", {"prompt": prompt, "temperature": 0, "max_tokens": tokens, "stream": True}, key))
        is_answer = lambda event: any(it.get("text") or it.get("finish_reason") for it in event.get("choices", []))
    if any("error" in event for _, event in events):
        return None
    return next((seconds for seconds, event in events if is_answer(event)), None)


def converse(server, key, seed, trace, end):
    """Returns the result of `complete` for each turn that began before `end`, and whether it also ended before."""
    rng, words, results = random.Random(seed), [], []
    for pause, repeated, new, output in trace:
        time.sleep(max(0, min(pause, end - time.monotonic())))
        words = words[:repeated] + rng.choices(WORDS, k=new)
        # As an agent does, send a failed request again.
        while time.monotonic() < end:
            results.append((complete(server, key, " " + " ".join(words), output), time.monotonic() < end))
            if results[-1][0] is not None:
                break
            time.sleep(1)
    return results


def share(server, keys, kills=0):
    """Returns the agents' turns per hour, the chat's p95 time to first token, and the number of failed requests."""
    end = time.monotonic() + options.seconds
    with concurrent.futures.ThreadPoolExecutor(AGENTS + 1) as pool:
        futures = [pool.submit(converse, server, key, seed, trace, end) for seed, (key, trace) in enumerate(zip(keys, [*traces, chat_trace()]))]
        for _ in range(kills):
            time.sleep(options.seconds / (kills + 1))
            while not (pids := server.engine_pids()):
                time.sleep(0.1)
            with contextlib.suppress(ProcessLookupError):
                os.kill(pids[0], signal.SIGKILL)
        *agents, chat = [it.result() for it in futures]
    turns = sum(wait is not None and is_in_time for results in agents for wait, is_in_time in results)
    waits = sorted(wait for wait, _ in chat if wait is not None)
    failed = sum(wait is None for results in [*agents, chat] for wait, _ in results)
    return turns * 3600 / options.seconds, waits[len(waits) * 95 // 100] if waits else float("inf"), failed


def alone(servers):
    """Returns the median, over an agent's turns without pauses, of the first server's speed to the second's."""
    rng, words, ratios = random.Random(9), [], []
    for turn, (_, repeated, new, output) in enumerate(traces[0][:30]):
        words, seconds = words[:repeated] + rng.choices(WORDS, k=new), {}
        for server in servers[:: -1 if turn % 2 else 1]:
            start = time.perf_counter()
            complete(server, None, " " + " ".join(words), output)
            seconds[server] = time.perf_counter() - start
        ratios.append(seconds[servers[1]] / seconds[servers[0]])
    return statistics.median(ratios)


def start_node(programs=PROGRAMS):
    node = Node(engine_settings(model, engine) + f"inference.edge.threads = {options.threads}\n")
    node.env["PATH"] = os.environ["PATH"]
    node.spawn(Path(programs) / "bizra-api", "--data-dir", node.data).ready("/readyz")
    node.key = (node.data / "api-token").read_text().strip()
    return node, [node.api(f"/keys/user{number}", {})["secret"] for number in range(AGENTS + 1)]


def start_llama_server():
    server = Server()
    arguments = ["--ctx-size", CONTEXT, "--kv-unified", "--parallel", 4, "--threads", options.threads]
    return server.spawn(engine, "--model", model, "--port", server.port, *arguments).ready(), [None] * (AGENTS + 1)


def start_ollama():
    # Ollama gives each slot its own context, so the same memory holds one.
    ollama.env |= {"OLLAMA_HOST": ollama.url, "OLLAMA_NUM_PARALLEL": "1"}
    ollama.spawn(peer("ollama"), "serve").ready("/api/version")
    (ollama.home / "Modelfile").write_text(f"FROM {model}")
    subprocess.run([peer("ollama"), "create", "chat"], env=ollama.env, cwd=ollama.home, check=True, capture_output=True)
    return ollama, [None] * (AGENTS + 1)


def measure(start, kills=0):
    server, keys = start()
    complete(server, None, "Load the model.", 1)
    result = share(server, keys, kills)
    server.stop()
    return result


def draw(results):
    """Returns an SVG image with a bar per system for each of the two measures."""
    height, shapes = 44 + 28 * len(results), []
    for column, (title, left, unit) in enumerate([("Agents' turns per hour", 130, "{:,.0f}"), ("Chat's time to first token, p95", 450, "{:.1f} s")]):
        shapes.append(f'<text x="{left}" y="22" font-weight="bold">{title}</text>')
        longest = max(it[column] for it in results.values())
        for row, (name, values) in enumerate(results.items()):
            top, width = 36 + 28 * row, max(2, 240 * values[column] / longest)
            shapes.append(f'<rect x="{left}" y="{top}" width="{width:.0f}" height="20" fill="{"#8c959f" if row else "#1f883d"}"/>')
            shapes.append(f'<text x="{left + width + 6:.0f}" y="{top + 15}">{unit.format(values[column])}</text>')
            shapes += [f'<text x="120" y="{top + 15}" text-anchor="end">{name}</text>'] * (column == 0)
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="760" height="{height}" font-family="sans-serif" font-size="14" fill="#1f2328">'
    return "\n".join([head, '<rect width="100%" height="100%" rx="6" fill="#fff"/>', *shapes, "</svg>\n"])


options = option_parser(traces="", model=CHAT_MODEL, seconds=180, threads=2, kills=20, baseline="", chart="").parse_args()
if not options.traces:
    sys.exit("pass the recordings with --traces FILE")
traces, model, ollama = read_traces(), model_file(options.model), Server()
# The node needs one program, and this one also limits the context to that of the others.
engine = ollama.home / "llama-server"
engine.write_text(f'#!/bin/sh\nexec "{peer("xllamacpp")}" "{CHECKOUT}/tests/it/python/llama_server.py" "$@"\n')
engine.chmod(0o755)

systems = {"bizra-omega": start_node, "llama-server": start_llama_server, "Ollama": start_ollama}
systems |= {"earlier version": lambda: start_node(options.baseline)} if options.baseline else {}
print_header("", "agents' turns per hour", "chat's p95 time to first token, s", "failed requests", peers=f"llama.cpp b{version('xllamacpp').split('.')[-1]}, Ollama {version('ollama')}")
results = {}
for name, start in systems.items():
    results[name] = measure(start)
    print_row(name, *results[name])
with_kills = measure(start_node, options.kills)
print_row(f"bizra-omega, {options.kills} engine kills", *with_kills)
print(f"\nOne agent alone runs at {alone([start_node()[0], start_llama_server()[0]]):.3f} of its speed in llama-server.")
if options.chart:
    Path(options.chart).write_text(draw(results))
sys.exit(bool(results["bizra-omega"][2] or with_kills[2]))
