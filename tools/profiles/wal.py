"""Throughput with and without the write-ahead log: python3 tools/profiles/wal.py MODEL.gguf PROGRAM"""

import concurrent.futures
import contextlib
import http.server
import statistics
import sys
import threading
import time

from compare import ROUNDS, Node, Upstream

REQUESTS = 250


def rate(node, callers):
    start = time.perf_counter()
    with concurrent.futures.ThreadPoolExecutor(callers) as pool:
        list(pool.map(lambda _: node.chat(0), range(REQUESTS)))
    return REQUESTS / (time.perf_counter() - start)


def main(model, program):
    upstream = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Upstream)
    threading.Thread(target=upstream.serve_forever, daemon=True).start()
    with contextlib.ExitStack() as stack:
        with_wal, without_wal = (Node(stack, program, model, upstream.server_port) for _ in range(2))
        # A store that cannot write its log falls back to transactions.
        (without_wal.home / "node.wal").unlink(missing_ok=True)
        (without_wal.home / "node.wal").mkdir()
        for callers in (1, 8):
            ratios = [rate(with_wal, callers) / rate(without_wal, callers) for _ in range(ROUNDS)]
            print(f"{callers} callers: {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) == 3 else __doc__)
