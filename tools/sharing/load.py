"""Eight API keys on one llama.cpp engine: python3 tools/sharing/load.py MODEL.gguf LLAMA_SERVER PROGRAM [BASELINE]

mixed: each key sends prompts of 5 to 70 % of the context, a third of them without max_tokens and half of them streamed.
Then a new node gets the same requests one at a time. Exits with 1 if a request failed.

short: eight callers send short prompts to PROGRAM and to BASELINE (an earlier bizra-api), alternately.
"""

import argparse
import concurrent.futures
import contextlib
import http.client
import json
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import time

KEYS = 8
WORDS = "river stone garden window market winter letter bridge forest engine island kitchen mountain teacher".split()


class Node(contextlib.ExitStack):
    def __init__(self, program, options):
        super().__init__()
        home = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.log = home / "log"
        engine = f'engine = "llama-server"\nllama_server = "{options.llama_server.absolute()}"\nmemory_bytes = {options.memory_bytes}'
        (home / "node.toml").write_text(f"[inference.edge]\n{engine}\n")
        arguments = ["--data-dir", home, "--port", "0", "--model", options.model]
        process = self.enter_context(subprocess.Popen([program, *arguments], env={}, stderr=self.enter_context(self.log.open("w"))))
        self.callback(process.terminate)
        while '"address"' not in (lines := self.log.read_text()):
            assert process.poll() is None, lines
            time.sleep(0.05)
        self.address = lines.split('"address":"')[1].split('"')[0]
        token = (home / "api-token").read_text().strip()
        self.keys = [json.loads(self.call(f"/api/v1/keys/user{n}", token, {})[1])["secret"] for n in range(KEYS)]
        short_tokens, long_tokens = (self.chat(0, request(random.Random(0), sentences, 1))[0] for sentences in (1, 11))
        self.sentence_tokens = (long_tokens - short_tokens) / 10
        self.template_tokens = short_tokens - self.sentence_tokens
        self.context = json.loads(self.call("/api/v1/inference/models", token)[1])["models"][0]["context_length"]

    def call(self, path, key, body=None):
        with contextlib.closing(http.client.HTTPConnection(self.address)) as connection:
            headers = {"content-type": "application/json", "authorization": f"Bearer {key}"}
            connection.request(*(("GET", path, None) if body is None else ("POST", path, json.dumps(body))), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def chat(self, user, body):
        """Returns the prompt and completion tokens, or None if the request failed."""
        status, text = self.call("/v1/chat/completions", self.keys[user], body)
        last = [line.removeprefix("data: ") for line in text.splitlines() if "{" in line][-1]
        usage = json.loads(last).get("usage")
        if status != 200 or not usage:
            print(f"failed: {status} {last}", file=sys.stderr)
            return None
        return usage["prompt_tokens"], usage["completion_tokens"]

    def load(self, seconds, make_request):
        """Sends requests with all keys for `seconds`. Returns (user, body, tokens) of each request, and the wall time."""
        start = time.monotonic()

        def run(user):
            completed, rng = [], random.Random(f"{user} {start}")
            while time.monotonic() < start + seconds:
                body = make_request(rng)
                completed.append((user, body, self.chat(user, body)))
            return completed

        with concurrent.futures.ThreadPoolExecutor(KEYS) as pool:
            completed = [record for records in pool.map(run, range(KEYS)) for record in records]
        return completed, time.monotonic() - start


def request(rng, sentences, max_tokens, stream=False):
    """The text is random, so that no prompt cache helps. The stop string ends a small model that loops, which
    it would do in one run and not in the other."""
    text = " ".join("The {} is near the {}.".format(*rng.choices(WORDS, k=2)) for _ in range(max(sentences, 1)))
    messages = [{"role": "user", "content": f"{text}\nSay in one sentence what this text is about."}]
    body = {"model": "auto", "messages": messages, "temperature": 0, "stop": ["."]}
    body |= {"max_tokens": max_tokens} if max_tokens else {}
    return body | ({"stream": True, "stream_options": {"include_usage": True}} if stream else {})


def report(title, results, seconds):
    """Prints one line, and returns the tokens per second."""
    prompt, completion = (sum(column) for column in zip(*filter(None, results)))
    rate = (prompt + completion) / seconds
    print(f"{title:14} {len(results)} requests, {results.count(None)} failed, {prompt} + {completion} tokens, {seconds:.0f} s, {rate:.1f} tokens/s")
    return rate


def mixed(options):
    def make_request(rng):
        tokens = node.context * rng.uniform(0.05, 0.7) - node.template_tokens
        return request(rng, int(tokens / node.sentence_tokens), rng.choice([None, 32, 128]), rng.random() < 0.5)

    with Node(options.program, options) as node:
        completed, seconds = node.load(options.minutes * 60, make_request)
        results = [tokens for _, _, tokens in completed]
        concurrent_rate = report(f"{KEYS} keys", results, seconds)
        print(f"{'':14} context {node.context}, {node.log.read_text().count('preempting a request')} preemptions", flush=True)
    with Node(options.program, options) as node:
        start = time.monotonic()
        sequential_rate = report("one at a time", [node.chat(user, body) for user, body, _ in completed], time.monotonic() - start)
    print(f"mixed: ratio {concurrent_rate / sequential_rate:.2f}", flush=True)
    return results.count(None)


def short(options):
    with Node(options.program, options) as new, Node(options.baseline, options) as old:
        def rate(title, node):
            completed, seconds = node.load(15, lambda rng: request(rng, 1, 32, stream=True))
            return report(title, [tokens for _, _, tokens in completed], seconds)

        ratios = [rate("program", new) / rate("baseline", old) for _ in range(options.rounds)]
    print(f"short: ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("model", "llama_server", "program"):
        parser.add_argument(name, type=pathlib.Path)
    parser.add_argument("baseline", type=pathlib.Path, nargs="?")
    parser.add_argument("--minutes", type=float, default=10, help="length of the mixed load; 0 skips it")
    parser.add_argument("--memory-bytes", type=int, default=0, help="inference.edge.memory_bytes, which limits the context")
    parser.add_argument("--rounds", type=int, default=5, help="rounds of the short load")
    options = parser.parse_args()
    failed = options.minutes and mixed(options)
    if options.baseline:
        short(options)
    sys.exit(1 if failed else 0)
