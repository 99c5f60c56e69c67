"""Benchmarks the module against cryptography, PyNaCl and blake3 in one run.

    cd bindings/python
    maturin build --release
    python -m venv target/bench
    target/bench/bin/pip install -r benches/requirements.txt target/wheels/bizra-*.whl
    cargo build --release --example rust_calls
    target/bench/bin/python benches/bench.py

The variants of an operation are sampled in turn, 20 ms each, so that background load affects all of
them equally. Each figure is the median of its samples. "Rust" is the same call without Python.
"""

import json
import statistics
import subprocess
import sys
import time
from pathlib import Path

import blake3
import nacl.signing
from cryptography.hazmat.primitives.asymmetric import ed25519

import bizra

SAMPLES = 31
SAMPLE_SECONDS = 0.02

SECRET = bytes(range(1, 33))
MESSAGE = b"m" * 48
PAYLOAD = '{"action":"transfer","amount":42,"note":"as agreed on Tuesday"}   '
CONTENT = b'{"action":"transfer","amount":42,"note":"agree"}'


def benchmarks():
    """Yields each operation with its variants. The first variant is the baseline for ratios."""
    identity = bizra.NodeIdentity.from_secret(SECRET)
    signature = identity.sign(MESSAGE)
    key = identity.public_key
    openssl = ed25519.Ed25519PrivateKey.from_private_bytes(SECRET)
    openssl_signature = openssl.sign(MESSAGE)
    openssl_key = openssl.public_key()
    sodium = nacl.signing.SigningKey(SECRET)
    sodium_signature = sodium.sign(MESSAGE).signature
    sodium_key = sodium.verify_key
    chain = bizra.GateChain()
    envelope = bizra.PCIEnvelope.create(identity, PAYLOAD)
    assert chain.check(CONTENT, 0.9, 0.97), chain.check(CONTENT, 0.9, 0.97)

    yield "sign 48 B", {
        "bizra": lambda: identity.sign(MESSAGE),
        "cryptography": lambda: openssl.sign(MESSAGE),
        "PyNaCl": lambda: sodium.sign(MESSAGE),
    }
    yield "verify 48 B", {
        "bizra": lambda: bizra.NodeIdentity.verify(MESSAGE, signature, key),
        "cryptography": lambda: openssl_key.verify(openssl_signature, MESSAGE),
        "PyNaCl": lambda: sodium_key.verify(MESSAGE, sodium_signature),
    }
    for size, name in ((13, "13 B"), (1024, "1 KiB"), (2**20, "1 MiB")):
        data = bytes(size)
        yield f"digest {name}", {
            "bizra": lambda data=data: bizra.domain_separated_digest(data),
            "blake3": lambda data=data: blake3.blake3(data).hexdigest(),
        }
    yield "envelope create and verify", {
        "bizra": lambda: bizra.PCIEnvelope.create(identity, PAYLOAD).verify(),
        "cryptography, sign and verify": lambda: openssl_key.verify(openssl.sign(MESSAGE), MESSAGE),
        "PyNaCl, sign and verify": lambda: sodium_key.verify(
            MESSAGE, sodium.sign(MESSAGE).signature
        ),
    }
    yield "envelope create", {"bizra": lambda: bizra.PCIEnvelope.create(identity, PAYLOAD)}
    yield "envelope verify", {"bizra": envelope.verify}
    yield "gate check 48 B", {
        "bizra": lambda: chain.verify(CONTENT, 0.9, 0.97),
        "json.loads and two comparisons": lambda: json.loads(CONTENT) and 0.9 >= 0.85 and 0.97 >= 0.95,
    }


def time_per_call(call, rounds):
    started = time.perf_counter()
    for _ in range(rounds):
        call()
    return (time.perf_counter() - started) / rounds


def measure(variants):
    rounds = {}
    for name, call in variants.items():
        time_per_call(call, 3)
        rounds[name] = max(1, int(SAMPLE_SECONDS / time_per_call(call, 3)))
    times = {name: [] for name in variants}
    for _ in range(SAMPLES):
        for name, call in variants.items():
            times[name].append(time_per_call(call, rounds[name]))
    return {name: statistics.median(samples) for name, samples in times.items()}


def rust_calls():
    """Returns the seconds per call of the same operations in Rust, if the example was built."""
    program = Path(__file__).parent.parent / "target/release/examples/rust_calls"
    if not program.exists():
        print(f"{program} is not built, so the Rust rows are missing", file=sys.stderr)
        return {}
    best: dict = {}
    # These runs are not interleaved with the others, so take the best of two.
    for _ in range(2):
        output = subprocess.run([program], check=True, capture_output=True, text=True).stdout
        for name, ns in (line.rsplit(" ", 1) for line in output.splitlines()):
            best[name] = min(int(ns) / 1e9, best.get(name, 1.0))
    return best


def format_rate(seconds):
    per_second = 1 / seconds
    for unit, size in (("M", 1e6), ("K", 1e3)):
        if per_second >= size:
            return f"{per_second / size:.2f} {unit}/s"
    return f"{per_second:.1f} /s"


def main():
    print("| operation | variant | throughput | time per call | speedup of bizra |")
    print("|---|---|---|---|---|")
    rust = rust_calls()
    for operation, variants in benchmarks():
        medians = measure(variants)
        if operation in rust:
            medians["Rust"] = rust[operation]
        baseline = medians["bizra"]
        for name, seconds in medians.items():
            ratio = "" if name == "bizra" else f"{seconds / baseline:.2f}"
            latency = f"{seconds * 1e6:.3g} us"
            print(
                f"| {operation} | {name} | {format_rate(seconds)} | {latency} | {ratio} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
