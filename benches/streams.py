"""Kills the engine, the router, the edge actor or a member at a random token of each stream.

Every second answer has a known text; the others go through `bizra envelope check`. The pause is compared with the time to
first token for the same context after a cold start of the engine. Exits with 1 if a client saw an error or wrong text.
"""

import collections
import json
import random
import signal
import statistics
import sys

from faults import chat, client_error, fault_option_parser, inject_fault, kill_engines, random_request, start_federation
from harness import model_file, print_header, print_row, wait_until


def kill_busy_member():
    for member in [it for it in members if any(backend["in_flight"] for backend in it.api("/inference/backends")["backends"])]:
        member.stop(signal.SIGKILL)


def restart_members():
    for member in [it for it in members if it.process.poll() is not None]:
        member.start()
        # The gateway may not have noticed the restart yet.
        for peer in gateway.api("/federation/peers")["peers"]:
            greeting = {"prompt": "Hi", "max_tokens": 1, "backend": peer["node_id"]}
            wait_until("a member answers again", lambda: "text" in json.load(gateway.request("/api/v1/inference/generate", greeting)))


def is_accepted(node, body, envelope):
    bundle = node.home / "bundle"
    bundle.write_text(json.dumps(node.api(f"/pci/envelope/{envelope['id']}/bundle", {"request": body})))
    return node.run_cli("envelope", "check", bundle, "--model", model).returncode == 0


def cold_start_seconds(body, text):
    kill_engines(node)
    wait_until("the engine has exited", lambda: not node.engine_pids())
    context = [*body["messages"], {"role": "assistant", "content": text.rstrip()}]
    return chat(node, body | {"messages": context, "max_tokens": 4})[1][:1]


def interrupt(name, entry_node, kill):
    """Prints a row, and returns the number of errors."""
    counts, pauses, cold_starts = collections.Counter(), [], []
    while counts["streams"] < options.kills:
        body, kill_at = random_request(rng, counts["streams"] % 2), rng.randint(1, 24)
        chunks, times, envelope = chat(entry_node, body, on_token=lambda count: count == kill_at and kill())
        restart_members()
        if len(chunks) <= kill_at and "error" not in envelope:
            continue
        counts["streams"] += 1
        if error := client_error(body, chunks, envelope):
            counts["errors"] += 1
            print(f"{name} at token {kill_at}: {error}", file=sys.stderr)
            continue
        counts["continued"] += "parts" in envelope["payload"]
        if "response_format" not in body:
            counts.update(checked=1, accepted=is_accepted(entry_node, body, envelope))
            pauses.append(max(later - earlier for earlier, later in zip(times, times[1:])))
        if counts["streams"] % 6 == 1:
            cold_starts += cold_start_seconds(body, "".join(chunks[:kill_at]))
    pause, cold_start = (1000 * statistics.median(it or [float("nan")]) for it in (pauses, cold_starts))
    accepted = f"{counts['accepted']} of {counts['checked']}"
    print_row(name, counts["streams"], counts["continued"], counts["errors"], accepted, pause, cold_start, pause / cold_start)
    return counts["errors"]


options = fault_option_parser(kills=6).parse_args()
model, rng = model_file(options.model), random.Random(options.seed)
gateway, members = start_federation(model, options)
node = members[0]
print_header("killed", "streams", "continued", "errors", "`envelope check` accepts", "pause in ms", "cold start in ms", "ratio")
errors = interrupt("engine", node, lambda: kill_engines(node))
for actor in "edge", "inference-router":
    errors += interrupt(f"`{actor}`", node, lambda: inject_fault(node, actor))
errors += interrupt("a member", gateway, kill_busy_member)
sys.exit(errors > 0)
