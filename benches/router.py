"""CPU time, latency and memory of a node and of vLLM's router, in front of a server that streams 64 tokens at once."""

from gateway import compare_gateway
from harness import MockModel, Server, free_port, option_parser, peer, version

options = option_parser(seconds=2.0, rounds=3).parse_args()
model, router = MockModel(), Server()
arguments = f"--host 127.0.0.1 --port {router.port} --worker-urls {model.url} --policy round_robin --log-level warning"
arguments += f" --worker-startup-check-interval 1 --prometheus-host 127.0.0.1 --prometheus-port {free_port()}"
router.spawn(peer("vllm-router"), *arguments.split()).ready("/v1/models", b'"m"')
compare_gateway(f"vllm-router {version('vllm-router')}", router, model, options)
