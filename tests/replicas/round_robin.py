"""PostgreSQL and a load balancer for the browser tests; see tests/it/page.rs.

Prints the database's URL, reads a line with the replicas' ports, prints the balancer's URL, and runs until its input ends.
"""

import sys
from types import SimpleNamespace

from harness import Service

with Service() as service:
    print(service.postgres.url(), flush=True)
    replicas = [SimpleNamespace(port=int(it)) for it in input().split()]
    # The tests begin as a guest, and a caller behind a known proxy is none.
    print(f"http://127.0.0.1:{service.balancer(replicas, method='', is_transparent=True).port}", flush=True)
    sys.stdin.read()
