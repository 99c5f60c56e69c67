"""Eight API keys share one llama.cpp engine, with prompts of 5 to 70 % of the context. Exits with 1 if a request fails.

A third of the requests have no max_tokens, and half of them are streamed. A new node then gets them one at a time.
"""

import concurrent.futures
import random
import sys
import time

from harness import CHECKOUT, Node, engine_settings, model_file, option_parser, peer, print_header, print_row

KEYS = 8
WORDS = "river stone garden window market winter letter bridge forest engine island kitchen mountain teacher".split()


def request(rng, sentences, max_tokens, stream=False):
    """The text is random, so that no prompt cache helps. The stop string ends a small model that loops."""
    text = " ".join("The {} is near the {}.".format(*rng.choices(WORDS, k=2)) for _ in range(max(sentences, 1)))
    messages = [{"role": "user", "content": f"{text}\nSay in one sentence what this text is about."}]
    body = {"model": "auto", "messages": messages, "temperature": 0, "stop": ["."]}
    body |= {"max_tokens": max_tokens} if max_tokens else {}
    return body | ({"stream": True, "stream_options": {"include_usage": True}} if stream else {})


def usage(node, body, key=None):
    """Returns the token counts of the answer, or None if the request failed."""
    *_, (_, last) = node.stream("/v1/chat/completions", body, key)
    if not last.get("usage"):
        print(f"failed: {last}", file=sys.stderr)
    return last.get("usage")


def start_node():
    settings = engine_settings(model_file(options.model), peer("llama-server"))
    node = Node(settings + f"inference.edge.memory_bytes = {options.memory_bytes}").start()
    usage(node, request(random.Random(0), 1, 1))
    return node


def workload():
    """Returns the requests of each key."""
    node = start_node()
    short, long = (usage(node, request(random.Random(0), sentences, 1))["prompt_tokens"] for sentences in (1, 11))
    context = node.api("/inference/models")["models"][0]["context_length"]
    node.stop()
    rng = random.Random(options.seed)

    def mixed_request():
        sentences = 1 + (context * rng.uniform(0.05, 0.7) - short) * 10 / (long - short)
        return request(rng, int(sentences), rng.choice([None, 32, 128]), rng.random() < 0.5)

    return [[mixed_request() for _ in range(options.requests_per_key)] for _ in range(KEYS)]


def run(clients):
    """Prints a row, and returns the number of failed requests."""
    node = start_node()
    keys = [node.api(f"/keys/user{n}", {})["secret"] for n in range(KEYS)]
    start = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        results = sum(pool.map(lambda key, bodies: [usage(node, it, key) for it in bodies], keys, requests), [])
    seconds = time.monotonic() - start
    node.stop()
    prompt, completion = (sum(it[name] for it in results if it) for name in ("prompt_tokens", "completion_tokens"))
    print_row(clients, len(results), results.count(None), prompt, completion, (prompt + completion) / seconds)
    return results.count(None)


options = option_parser(model=str(CHECKOUT / "models/bizra-demo.gguf"), requests_per_key=40, memory_bytes=0, seed=1).parse_args()
requests = workload()
print_header("concurrent keys", "requests", "failed", "prompt tokens", "generated tokens", "tokens per second")
sys.exit(run(KEYS) + run(1) > 0)
