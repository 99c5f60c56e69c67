"""Cost, scaling and fault tolerance of three replicas on PostgreSQL behind nginx.

`faults` and `rolling` are the tests of tests/replicas at a larger size, and exit with 1 if they fail.
"""

import concurrent.futures
import itertools
import os
import statistics
import sys
import time
from pathlib import Path

from harness import CHECKOUT, alternate, cpu_ms, memory_mb, option_parser, print_header, print_row

sys.path.append(str(CHECKOUT))
from tests.replicas.harness import Load, Replica, Service, eventually, run_faults, run_rolling_restart


def create_keys(node):
    return [node.create_key(f"k{i}", tokens_per_day=10**7, requests_per_minute=10**4) for i in range(options.keys)]


def compare(setups):
    """Prints a table with a column for each of `setups`, which maps a name to its service, its nodes and their API keys."""
    endpoints = {name: service.balancer(nodes) for name, (service, nodes, _) in setups.items()}
    # An account's first request of a day on a replica fetches a lease, which would dominate so short a run.
    for _, nodes, secrets in setups.values():
        with concurrent.futures.ThreadPoolExecutor(options.clients) as pool:
            list(pool.map(lambda it: it[0].chat(it[1]), itertools.product(nodes, secrets)))

    def measure(name):
        service, nodes, secrets = setups[name]
        data_dir = str(service.postgres.root / "data")

        def counters():
            database = [it.parent.name for it in Path("/proc").glob("[0-9]*/cwd") if os.path.realpath(it) == data_dir]
            return {
                "node CPU ms": sum(cpu_ms(it.process.pid) for it in nodes),
                "database CPU ms": sum(map(cpu_ms, database)),
                "database round trips": sum(it.link.round_trips for it in nodes),
                "answers": len(load.results),
                "seconds": time.monotonic(),
            }

        with Load(endpoints[name], secrets, options.clients) as load:
            time.sleep(options.seconds / 3)
            before = counters()
            time.sleep(options.seconds)
            deltas = {metric: value - before[metric] for metric, value in counters().items()}
        assert set(load.outcomes()) == {"ok"}, load.outcomes()
        answers = deltas.pop("answers")
        totals = {"answers per second": answers / deltas.pop("seconds"), "MB per node": statistics.mean(memory_mb(it.process.pid) for it in nodes)}
        return totals | {f"{it} per answer": deltas[it] / answers for it in deltas}

    results = alternate(measure, list(setups), options.rounds)
    print_header("", *setups)
    for metric in results[0]:
        print_row(metric, *(statistics.median(it[metric]) for it in results))


def cost(service):
    (first,), replicas = service.replicas(1, CLUSTER__POSTGRES_URL=""), service.replicas(3)
    own_secrets, secrets = create_keys(first), create_keys(replicas[0])
    # Copies have the same keys.
    first.stop()
    nodes = [Replica(service, copy_of=first, CLUSTER__POSTGRES_URL="").ready() for _ in range(2)] + [first.spawn().ready()]
    with Service() as unused:
        unused.postgres.stop()
        compare({"three nodes": (unused, nodes, own_secrets), "three replicas": (service, replicas, secrets)})
    delays = []
    with Load(service.balancer(replicas), secrets[20:], options.clients):
        for i, secret in enumerate(secrets[:20]):
            start = time.monotonic()
            replicas[0].owner(f"/keys/k{i}", method="DELETE")
            eventually(lambda: all(it.request("/api/v1/key", secret)[0] == 401 for it in replicas))
            delays.append(time.monotonic() - start)
    print(f"\nThe slowest of 20 revocations under load reached every replica in {max(delays):.1f} s.")


def scaling(service):
    """Each replica has an engine with 16 slots that takes 0.4 s per answer."""
    service.engine.seconds = 0.4
    replicas = service.replicas(3, slots=16)
    secrets = create_keys(replicas[0])
    compare({"one replica": (service, replicas[:1], secrets), "three replicas": (service, replicas, secrets)})


def accounts(service):
    """Two clusters with the same active accounts, of which one also has idle ones."""
    with Service() as other:
        setups = {}
        for it, total in (service, options.keys), (other, options.accounts):
            replicas = it.replicas(3)
            if total > options.keys:
                it.postgres.add_idle_accounts(total - options.keys)
            start = time.monotonic()
            eventually(lambda: it.postgres.query("SELECT min(r.revision) = max(c.revision) FROM bizra.replicas r, bizra.cluster_info c") == "t", 600)
            print(f"{total:,} accounts reached the replicas in {time.monotonic() - start:.0f} s.")
            setups[f"{total:,} accounts"] = it, replicas, create_keys(replicas[0])
        compare(setups)


PARTS = {
    "cost": cost,
    "scaling": scaling,
    "accounts": accounts,
    "faults": lambda service: print(run_faults(service, options.keys, options.clients, outage_seconds=options.outage_seconds)),
    "rolling": lambda service: print(run_rolling_restart(service, options.keys, options.clients)),
}

parser = option_parser(keys=1000, accounts=100_000, clients=64, seconds=4.0, rounds=3, outage_seconds=60)
parser.add_argument("part", nargs="?", choices=PARTS, default="cost", help="default: cost")
options = parser.parse_args()
with Service() as service:
    PARTS[options.part](service)
