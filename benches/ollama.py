"""Cold starts, decoding and embeddings of a node and of Ollama, with the same GGUF files and the same requests.

The node has llama.cpp and its built-in engine, and chooses between them as it does by default.
"""

import subprocess
import time

from harness import CHAT_MODEL, Node, Server, alternate, model_file, option_parser, peer, print_comparison, print_header, version, wait_until

SENTENCE = "The supervisor restarts an actor that fails, and its callers hardly notice. "


def generate(server, tokens):
    """Returns the seconds from the request to each token."""
    sampling = {"temperature": 0, "num_predict": tokens, "repeat_penalty": 1}
    events = server.stream("/api/generate", {"model": "chat", "prompt": "1, 2, 3, 4, 5, 6,", "raw": True, "options": sampling})
    return [seconds for seconds, event in events if event["response"]]


def generation(server):
    for model in server.call("/api/ps")["models"]:
        server.request("/api/generate", {"model": model["name"], "keep_alive": 0}).read()
    wait_until("the models are unloaded", lambda: not server.call("/api/ps")["models"])
    # The engine's process may still be exiting.
    time.sleep(1)
    cold_start = generate(server, 2)[0]
    times = generate(server, options.tokens)
    return {"cold starts, to the first token": 1 / cold_start, "decoded tokens": (len(times) - 1) / (times[-1] - times[0])}


def embeddings(server):
    def rate(inputs, sentences, requests=1):
        start = time.perf_counter()
        for _ in range(requests):
            server.call("/api/embed", {"model": "embedder", "input": [f"{i}. {SENTENCE * sentences}" for i in range(inputs)]})
        return inputs * requests / (time.perf_counter() - start)

    return {
        "embeddings, 1 sentence per request": rate(1, 1, requests=32),
        "embeddings, 64 sentences per request": rate(64, 1),
        "embeddings, 16 paragraphs per request": rate(16, 12),
    }


options = option_parser(model=CHAT_MODEL, embedder="all-minilm", tokens=96, rounds=5).parse_args()
node, ollama = Node(f'inference.edge.llama_server = "{peer("llama-server")}"').start(), Server()
ollama.env["OLLAMA_HOST"] = ollama.url
ollama.spawn(peer("ollama"), "serve").ready("/api/version")
for name, file in ("chat", model_file(options.model)), ("embedder", model_file(options.embedder)):
    (ollama.home / "Modelfile").write_text(f"FROM {file}")
    subprocess.run([peer("ollama"), "create", name], env=ollama.env, cwd=ollama.home, check=True, capture_output=True)
    node.cli("models", "import", file, "--name", name)
print_header("per second", "node", "Ollama", "ratio (range)", peers=f"Ollama {version('ollama')}, llama.cpp b{version('llama-server')}")
for measure in generation, embeddings:
    print_comparison(*alternate(measure, [node, ollama], options.rounds))
