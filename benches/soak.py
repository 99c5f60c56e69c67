"""Three nodes serve four API keys under random faults.

Exits with 1 if a stream breaks off or has wrong text, or if an acknowledged envelope is lost or not charged exactly once.
"""

import collections
import concurrent.futures
import json
import random
import signal
import sys
import time

from faults import chat, client_error, fault_option_parser, inject_fault, kill_engines, random_request, start_federation
from harness import model_file, print_header, print_row

FAILURES = ["broken off", "wrong text", "lost", "charged wrongly"]


def user(name, key, rng):
    """Returns the outcome of each request, with its envelope or error."""
    results = []
    while time.monotonic() < deadline:
        body = random_request(rng, rng.random() < 0.5)
        chunks, _, envelope = chat(gateway, body, key)
        outcome = "answered"
        if error := client_error(body, chunks, envelope):
            outcome = "wrong text" if error.startswith("wrong") else "broken off" if chunks else "refused"
            print(f"{time.strftime('%X')} {name} after {len(chunks)} chunks: {error}", file=sys.stderr)
        results.append((outcome, envelope))
        time.sleep(rng.expovariate(1 / options.think_seconds))
    return results


def inject_random_fault():
    node, roll = rng.choice([gateway, *members]), rng.random()
    if node is not gateway and roll < 0.1:
        node.stop(rng.choice([signal.SIGKILL, signal.SIGTERM])).start()
        time.sleep(2)
    elif roll < 0.3:
        kill_engines(node)
    else:
        actor = rng.choice([it for it in node.actors() if ":" not in it] + ["inference-router", "edge"] * 3)
        inject_fault(node, actor, rng.choice(["kill", "panic", "error", "stop", "freeze"]))
    # Never take both members down at once: no backend would be left.
    gateway.wait_for_members(2)


options = fault_option_parser(minutes=1.0, think_seconds=1.0).parse_args()
rng, counts = random.Random(options.seed), collections.Counter()
gateway, members = start_federation(model_file(options.model), options)
keys = {f"user{n}": gateway.api(f"/keys/user{n}", {})["secret"] for n in range(4)}
deadline = time.monotonic() + options.minutes * 60
with concurrent.futures.ThreadPoolExecutor(len(keys)) as pool:
    users = {name: pool.submit(user, name, key, random.Random(rng.random())) for name, key in keys.items()}
    try:
        while time.monotonic() < deadline:
            time.sleep(rng.expovariate(1))
            inject_random_fault()
            counts["faults"] += 1
    finally:
        deadline = 0
gateway.stop(signal.SIGKILL).start()
usage = gateway.api("/usage?days=2")["usage"]
for name, future in users.items():
    for outcome, envelope in future.result():
        counts[outcome] += 1
        if outcome == "answered":
            counts["continued"] += "parts" in envelope["payload"]
            counts["lost"] += json.load(gateway.request(f"/api/v1/pci/envelope/{envelope['id']}")).get("envelope") != envelope
    # Text that was sent is charged, even if the stream was interrupted.
    charged = sum(it["requests"] for it in usage if it["account"].endswith(name))
    counts["charged wrongly"] += abs(charged - sum(outcome != "refused" for outcome, _ in future.result()))
columns = ["faults", "answered", "continued", "refused", *FAILURES]
print_header(*columns)
print_row(*(counts[it] for it in columns))
sys.exit(not counts["answered"] or any(counts[it] for it in FAILURES))
