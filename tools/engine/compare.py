"""Compares a node with Ollama on the same GGUF files, in one run. Every ratio is above 1 where the node is better.

Usage: compare.py BIZRA_API OLLAMA CHAT.gguf EMBEDDING.gguf [LLAMA_SERVER]

Both get the same requests through Ollama's API, alternately. Without LLAMA_SERVER the node has only its built-in engine.
"""

import contextlib
import json
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

ROUNDS = 7
SENTENCE = "The supervisor restarts an actor that fails, and its callers hardly notice. "


class Server:
    def __init__(self, stack, command, environment):
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        self.home = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.environment = {"HOME": str(self.home), **environment(self)}
        self.process = subprocess.Popen(command, env=self.environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        stack.enter_context(self.process)
        stack.callback(self.process.terminate)
        self.unload_models()

    def open(self, path, body=None):
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.address}/api/{path}", data, {"content-type": "application/json"})
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=600)

    def unload_models(self):
        for _ in range(300):
            time.sleep(0.2)
            with contextlib.suppress(OSError):
                loaded = json.load(self.open("ps"))["models"]
                for model in loaded:
                    self.open("generate", {"model": model["name"], "keep_alive": 0}).read()
                if not loaded:
                    return time.sleep(1)
        sys.exit("a server did not start, or did not unload its models")

    def generate(self, tokens):
        """Returns the seconds to the first token, and the tokens per second after it."""
        options = {"temperature": 0, "num_predict": tokens, "repeat_penalty": 1}
        start = time.perf_counter()
        lines = self.open("generate", {"model": "chat", "prompt": "1, 2, 3, 4, 5, 6,", "raw": True, "options": options})
        times = [time.perf_counter() for line in lines if json.loads(line).get("response")]
        return times[0] - start, (len(times) - 1) / (times[-1] - times[0])

    def embed(self, count, sentences, requests=1):
        """Returns the embeddings per second."""
        start = time.perf_counter()
        for _ in range(requests):
            self.open("embed", {"model": "embedder", "input": [f"{i}. {SENTENCE * sentences}" for i in range(count)]}).read()
        return count * requests / (time.perf_counter() - start)

    def cold_starts_per_second(self):
        self.unload_models()
        return 1 / self.generate(2)[0]

    def resident_mb(self):
        status = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) / 1000


def main(api, ollama, chat, embedder, llama_server=""):
    def node_environment(server):
        port = server.address.split(":")[1]
        return {"BIZRA_DATA_DIR": str(server.home / "data"), "BIZRA_HTTP__PORT": port, "BIZRA_INFERENCE__OLLAMA__URL": "", "BIZRA_INFERENCE__EDGE__LLAMA_SERVER": llama_server}

    with contextlib.ExitStack() as stack:
        unused, ours = Server(stack, [api], node_environment), Server(stack, [api], node_environment)
        theirs = Server(stack, [ollama, "serve"], lambda server: {"OLLAMA_HOST": server.address})
        for name, file in [("chat", chat), ("embedder", embedder)]:
            (theirs.home / "Modelfile").write_text(f"FROM {pathlib.Path(file).resolve()}")
            subprocess.run([ollama, "create", name], env=theirs.environment, cwd=theirs.home, check=True, capture_output=True)
            bizra = pathlib.Path(api).with_name("bizra")
            subprocess.run([bizra, "models", "import", file, "--name", name], env=ours.environment, check=True, capture_output=True)

        def compare(name, measure):
            # The first round loads the model, and may time the engines.
            rounds = [(measure(ours), measure(theirs)) for _ in range(ROUNDS + 1)][1:]
            node, peer = map(statistics.median, zip(*rounds))
            ratios = sorted(a / b for a, b in rounds)
            print(f"| {name} | {node:.1f} | {peer:.1f} | {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}) |", flush=True)

        def print_memory():
            ours.unload_models()
            time.sleep(15)
            print(f"resident when idle: {ours.resident_mb():.1f} MB, and {unused.resident_mb():.1f} MB of an unused node")

        print("| per second | node | Ollama | ratio |\n|---|---|---|---|")
        compare("first tokens of a model that is not loaded", Server.cold_starts_per_second)
        compare("decoded tokens", lambda server: server.generate(96)[1])
        print_memory()
        compare("embeddings, one sentence per request", lambda server: server.embed(1, 1, requests=32))
        compare("embeddings, 64 sentences per request", lambda server: server.embed(64, 1))
        compare("embeddings, 16 paragraphs per request", lambda server: server.embed(16, 12))
        print_memory()


if __name__ == "__main__":
    main(*sys.argv[1:]) if len(sys.argv) >= 5 else sys.exit(__doc__)
