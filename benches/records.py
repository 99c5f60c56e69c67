"""Time for the first page of request records, with many records and with a thousand.

With --other DIR, instead the CPU time per answer beside the bizra-api in DIR, such as a build without records.
"""

import socket
import statistics
import sys
import time
from pathlib import Path

from gateway import conversation
from harness import MockModel, Node, alternate, cpu_ms, load, option_parser, print_comparison, print_header, wait_until

# The node drops records that come faster than it stores them.
BATCH, RECORDS_PER_SECOND = 200, 6000


def node_with_records(count):
    """Starts a node, and sends it `count` invalid requests, which are the cheapest that leave a record."""
    node = Node(f"requests.records_max = {count}\nlog.filter = \"warn\"\n").start()
    head = f"POST /v1/chat/completions HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer {node.key}\r\ncontent-type: application/json\r\n"
    start = time.monotonic()
    with socket.create_connection(("127.0.0.1", node.port)) as connection:
        for sent in range(0, count, BATCH):
            ids = (f"x-request-id: r{it}\r\n" for it in range(sent, sent + BATCH))
            connection.sendall("".join(f"{head}{it}content-length: 2\r\n\r\n{{}}" for it in ids).encode())
            responses = b""
            while responses.count(b'"request_id"') < BATCH:
                responses += connection.recv(1 << 20) or sys.exit(f"the node closed the connection: {responses[-500:]}")
            time.sleep(max(0, sent / RECORDS_PER_SECOND - (time.monotonic() - start)))
            if sent % 100_000 == 0:
                print(f"{sent:,} of {count:,} records", file=sys.stderr)
    # A restart stores the last ones, so that the page comes from the disk.
    node.stop()
    node.start()
    wait_until("the first record", lambda: node.api("/requests?id=r0")["ended"])
    return node


def first_page(node):
    def milliseconds():
        start = time.perf_counter()
        assert len(node.api("/requests")["ended"]) == 50
        return (time.perf_counter() - start) * 1000

    return {"ms for the first page": statistics.median(milliseconds() for _ in range(100))}


def cpu_per_answer(node):
    results = {}
    for label, body, connections in ("short prompt", conversation(0), 64), ("next turn of 200 kB", conversation(200_000), 8):
        before, answers = cpu_ms(node.process.pid), len(load(node, body, connections, options.seconds))
        # Records are written every two seconds.
        time.sleep(2.2)
        results[f"CPU ms per answer, {label}"] = (cpu_ms(node.process.pid) - before) / answers
    return results


options = option_parser(records=1_000_000, other="", seconds=3.0, rounds=7).parse_args()
if options.other:
    settings = MockModel().settings(parallel=256)
    node, other = Node(settings).start(), Node(settings)
    other.launch = lambda: other.spawn(Path(options.other) / "bizra-api", "--data-dir", other.data)
    nodes = [it.ready("/v1/models", b'"m"') for it in (node, other.start())]
    print_header("lower is better", "node", "other", "ratio (range)")
    print_comparison(*alternate(cpu_per_answer, nodes, options.rounds))
else:
    nodes = [node_with_records(options.records), node_with_records(1000)]
    print_header("lower is better", f"{options.records:,} records", "1,000 records", "ratio (range)")
    print_comparison(*alternate(first_page, nodes, options.rounds))
