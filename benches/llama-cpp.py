"""Prefill and decode speed of a node, with llama.cpp and with its built-in engine, relative to llama.cpp alone.

Builds of llama.cpp differ several times in speed on some CPUs, so the built-in engine is compared with two of them.
"""

import re
from pathlib import Path

from harness import CHAT_MODEL, CHECKOUT, REQUEST_NUMBERS, Endpoint, Node, Server, alternate, engine_settings, model_file
from harness import option_parser, peer, print_comparison, print_header, version


def measure(endpoint):
    # The new first number defeats the prompt cache, and the model counts on until the limit.
    prompt = f"{next(REQUEST_NUMBERS)}. Count: " + " ".join(f"{number}," for number in range(1, options.prompt_tokens // 4))
    body = {"model": "auto", "prompt": prompt, "max_tokens": options.tokens, "temperature": 0, "stream": True}
    events = list(endpoint.stream("/v1/completions", body | {"stream_options": {"include_usage": True}}))
    first = next(seconds for seconds, event in events if event["choices"][0]["text"])
    # The last event follows the node's gates and signature, so their time counts.
    end, usage = events[-1][0], events[-1][1]["usage"]
    return {"prefill": usage["prompt_tokens"] / first, "decode": (usage["completion_tokens"] - 1) / (end - first)}


def engine_of(node):
    """Returns the node's own llama.cpp process, so that direct requests meet the same options and threads."""
    node.api("/inference/generate", {"prompt": "Hello", "max_tokens": 1})
    process = Path(f"/proc/{node.engine_pids()[0]}")
    port = re.search(r"--port\0(\d+)", (process / "cmdline").read_text())[1]
    return Endpoint(int(port), re.search(r"LLAMA_API_KEY=([^\0]*)", (process / "environ").read_text())[1])


options = option_parser(model=CHAT_MODEL, prompt_tokens=256, tokens=96, rounds=5).parse_args()
model = model_file(options.model)
node, built_in = (Node(engine_settings(model, it)).start() for it in (peer("llama-server"), None))
newer = Server()
newer.spawn(peer("xllamacpp"), CHECKOUT / "tests/it/python/llama_server.py", "--model", model, "--port", newer.port).ready()
through_node, direct, ours, newer_direct = alternate(measure, [node, engine_of(node), built_in, newer], options.rounds)
build, newer_build = f"b{version('llama-server')}", f"b{version('xllamacpp').split('.')[-1]}"
print_header("tokens per second", "node", "llama.cpp", "ratio (range)", peers=f"llama.cpp {build} (conda-forge) and {newer_build} (xllamacpp)")
print_comparison(through_node, direct, f"{{}}, {build} in a node and alone")
print_comparison(ours, direct, f"{{}}, built-in engine and {build}")
print_comparison(ours, newer_direct, f"{{}}, built-in engine and {newer_build}")
