"""Benchmarks an embedded node against the standalone classes and the REST API in one run.

    cd bindings/python
    maturin build --release
    python -m venv target/bench
    target/bench/bin/pip install -r benches/requirements.txt target/wheels/bizra-*.whl
    target/bench/bin/python benches/node_bench.py

Variants are interleaved, as in bench.py. "Concurrent" means tasks on one event loop. A batch is one
message, whose items the node spreads over the cores. Standalone objects run on the calling thread.
Unlike them, a node persists each envelope before it returns it.
"""

import asyncio
import http.client
import json
import os
import statistics
import tempfile
import time
from pathlib import Path

import bizra
from bench import MESSAGE, SAMPLE_SECONDS, SAMPLES, format_rate

#: Batch size, and number of concurrent tasks.
BATCH_SIZE = 256

CONTENT = b'{"action":"transfer","amount":42,"note":"agree"}'
PAYLOAD = {"action": "transfer", "amount": 42, "note": "as agreed on Tuesday"}


class RestClient:
    """REST client with one keep-alive connection to the node."""

    def __init__(self, node):
        self._connection = http.client.HTTPConnection(node.address)
        token = (Path(node.data_dir) / "api-token").read_text().strip()
        self._headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}

    def post(self, path, body):
        self._connection.request("POST", f"/api/v1/{path}", json.dumps(body), self._headers)
        response = self._connection.getresponse()
        result = json.loads(response.read())
        assert response.status == 200, result
        return result


def concurrently(loop, call):
    async def run():
        await asyncio.gather(*(call() for _ in range(BATCH_SIZE)))

    return lambda: loop.run_until_complete(run())


def benchmarks(node, loop):
    """Yields each operation with its variants, as (call, items per call), baseline first."""
    rest, identity = RestClient(node), bizra.NodeIdentity()
    text, messages = MESSAGE.decode(), [MESSAGE] * BATCH_SIZE
    signature, key = node.identity.sign(MESSAGE), node.identity.public_key
    claims = [(MESSAGE, signature, key)] * BATCH_SIZE
    chain, contents = bizra.GateChain(), [CONTENT] * BATCH_SIZE
    envelope = node.envelopes.create(PAYLOAD)
    envelope_json = envelope.to_json()
    envelopes = [envelope_json] * BATCH_SIZE
    gate_options = {"content_type": "json"}

    yield (
        "sign 48 B",
        {
            "standalone": (lambda: identity.sign(MESSAGE), 1),
            "node, sequential": (lambda: node.identity.sign(MESSAGE), 1),
            f"node, {BATCH_SIZE} concurrent": (
                concurrently(loop, lambda: node.identity.asign(MESSAGE)),
                BATCH_SIZE,
            ),
            f"node, batches of {BATCH_SIZE}": (
                lambda: node.identity.sign_many(messages),
                BATCH_SIZE,
            ),
            "REST, sequential": (lambda: rest.post("identity/sign", {"message": text}), 1),
        },
    )
    claim = {"message": text, "signature": signature, "public_key": key}
    yield "verify 48 B", {
        "standalone": (lambda: bizra.NodeIdentity.verify(MESSAGE, signature, key), 1),
        "node, sequential": (lambda: node.identity.verify(MESSAGE, signature, key), 1),
        f"node, batches of {BATCH_SIZE}": (lambda: node.identity.verify_many(claims), BATCH_SIZE),
        "REST, sequential": (lambda: rest.post("identity/verify", claim), 1),
    }
    gate_request = {"content": CONTENT.decode(), "content_type": "application/json"}
    gate_request |= {"snr_score": 0.9, "ihsan_score": 0.97}
    yield "gate check 48 B", {
        "standalone": (lambda: chain.check(CONTENT, 0.9, 0.97), 1),
        "node, sequential": (lambda: node.gates.check(CONTENT, 0.9, 0.97, **gate_options), 1),
        f"node, batches of {BATCH_SIZE}": (
            lambda: node.gates.check_many(contents, 0.9, 0.97, **gate_options),
            BATCH_SIZE,
        ),
        "REST, sequential": (lambda: rest.post("pci/gates/check", gate_request), 1),
    }
    yield (
        "envelope create",
        {
            "standalone, nothing on disk": (lambda: bizra.PCIEnvelope.create(identity, PAYLOAD), 1),
            "node, sequential": (lambda: node.envelopes.create(PAYLOAD), 1),
            f"node, {BATCH_SIZE} concurrent": (
                concurrently(loop, lambda: node.envelopes.acreate(PAYLOAD)),
                BATCH_SIZE,
            ),
            "REST, sequential": (lambda: rest.post("pci/envelope/create", {"payload": PAYLOAD}), 1),
        },
    )
    envelope_dict = envelope.to_dict()
    yield (
        "envelope verify",
        {
            "standalone": (lambda: bizra.PCIEnvelope.verify_json(envelope_json), 1),
            "node, sequential": (lambda: node.envelopes.verify(envelope_json), 1),
            f"node, batches of {BATCH_SIZE}": (
                lambda: node.envelopes.verify_many(envelopes),
                BATCH_SIZE,
            ),
            "REST, sequential": (lambda: rest.post("pci/envelope/verify", envelope_dict), 1),
        },
    )


def time_per_call(call, rounds):
    started = time.perf_counter()
    for _ in range(rounds):
        call()
    return (time.perf_counter() - started) / rounds


def measure(variants):
    rounds = {}
    for name, (call, _) in variants.items():
        time_per_call(call, 3)
        rounds[name] = max(1, int(SAMPLE_SECONDS / time_per_call(call, 3)))
    times = {name: [] for name in variants}
    for _ in range(SAMPLES):
        for name, (call, items) in variants.items():
            times[name].append(time_per_call(call, rounds[name]) / items)
    return {name: statistics.median(samples) for name, samples in times.items()}


def main():
    print(f"{os.cpu_count()} cores")
    print("| operation | variant | throughput | time per call | speed relative to standalone |")
    print("|---|---|---|---|---|")
    loop = asyncio.new_event_loop()
    with tempfile.TemporaryDirectory() as folder:
        config = {"http": {"port": 0, "drain_seconds": 0}}
        with bizra.Node(folder, config, http=True) as node:
            for operation, variants in benchmarks(node, loop):
                medians = measure(variants)
                baseline = next(iter(medians.values()))
                for name, seconds in medians.items():
                    ratio = "" if seconds is baseline else f"{baseline / seconds:.2f}"
                    latency = f"{seconds * 1e6:.3g} us"
                    print(
                        f"| {operation} | {name} | {format_rate(seconds)} | {latency} | {ratio} |",
                        flush=True,
                    )
    loop.close()


if __name__ == "__main__":
    main()
