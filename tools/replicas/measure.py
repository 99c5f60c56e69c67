#!/usr/bin/env python3
"""Cost, scaling and fault tolerance of three replicas with 64 callers and 1,000 API keys.

Usage: BIZRA_TEST_PROGRAMS=target/release measure.py [cost] [scaling] [faults] [rolling]

Uses the PostgreSQL and nginx that `cargo xtask test-replicas` installs. All parts together take about ten minutes.
"""

import os
import statistics
import sys
import time
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[2] / it) for it in ("tests/replicas", "tools/gateway")]
from compare import cpu_ms
from harness import Load, Service, eventually, run_faults, run_rolling_restart

KEYS, CALLERS, SECONDS, ROUNDS = 1000, 64, 6, 3


def create_keys(node):
    return [node.create_key(f"k{i}", tokens_per_day=10**7, requests_per_minute=10**4) for i in range(KEYS)]


def measure(service, nodes, endpoint, secrets):
    """Returns answers per second, and the costs per answer."""

    def counters():
        database = [int(it.parent.name) for it in Path("/proc").glob("[0-9]*/cwd") if os.path.realpath(it) == str(service.postgres.root / "data")]
        return {
            "node CPU ms": sum(cpu_ms(it.process.pid) for it in nodes),
            "database CPU ms": sum(map(cpu_ms, database)),
            "round trips": sum(it.link.round_trips for it in nodes),
            "answers": len(load.results),
            "seconds": time.monotonic(),
            "WAL bytes": int(service.postgres.query("SELECT pg_current_wal_lsn() - '0/0'")),
        }

    with Load(endpoint, secrets, CALLERS) as load:
        time.sleep(2)
        before = counters()
        time.sleep(SECONDS)
        deltas = {name: value - before[name] for name, value in counters().items()}
    assert set(load.outcomes()) == {"ok"}, load.outcomes()
    answers = deltas.pop("answers")
    return {"answers per second": answers / deltas.pop("seconds")} | {name: value / answers for name, value in deltas.items()}


def compare(service, setups):
    """Measures the setups in alternating rounds, and prints the medians."""
    endpoints = {name: service.balancer(nodes) for name, (nodes, _) in setups.items()}
    rounds = [{name: measure(service, nodes, endpoints[name], keys) for name, (nodes, keys) in setups.items()} for _ in range(ROUNDS)]
    for name in setups:
        print(name, {metric: round(statistics.median(it[name][metric] for it in rounds), 3) for metric in rounds[0][name]}, flush=True)


def cost(service):
    single, replicas = service.replicas(1, CLUSTER__POSTGRES_URL=""), service.replicas(3)
    secrets, own_secrets = create_keys(replicas[0]), create_keys(single[0])
    # Three unconnected nodes show the cost of splitting the load, apart from that of the database.
    single[0].stop()
    copies = service.replicas(2, copy_of=single[0], CLUSTER__POSTGRES_URL="")
    single[0].spawn().ready()
    for node in copies:
        for i in range(KEYS):
            node.owner(f"/keys/k{i}/confirm", {})
    standalone = {"single node": (single, own_secrets), "three single nodes": (single + copies, own_secrets)}
    compare(service, standalone | {"one replica": (replicas[:1], secrets), "three replicas": (replicas, secrets)})
    delays = []
    with Load(service.balancer(replicas), secrets[20:], CALLERS):
        for i, secret in enumerate(secrets[:20]):
            start = time.monotonic()
            replicas[0].owner(f"/keys/k{i}", method="DELETE")
            eventually(lambda: all(it.request("/api/v1/key", secret)[0] == 401 for it in replicas))
            delays.append(time.monotonic() - start)
    size = service.postgres.query("SELECT pg_total_relation_size('bizra.envelopes') / count(*) FROM bizra.envelopes")
    print({"longest revocation under load, seconds": round(max(delays), 2), "database bytes per envelope": size})


def scaling(service):
    """Each replica has an engine with 16 slots that takes 0.4 s per answer."""
    service.engine.seconds = 0.4
    replicas = service.replicas(3, slots=16)
    secrets = create_keys(replicas[0])
    compare(service, {"one replica": (replicas[:1], secrets), "three": (replicas, secrets)})


PARTS = {
    "cost": cost,
    "scaling": scaling,
    "faults": lambda service: print(run_faults(service, KEYS, CALLERS, outage_seconds=60)),
    "rolling": lambda service: print(run_rolling_restart(service, KEYS, CALLERS)),
}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        print(f"# {part}", flush=True)
        with Service() as service:
            PARTS[part](service)
