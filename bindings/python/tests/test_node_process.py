"""The embedded node and its host process: signals, forks, interpreter exit and leaks."""

import asyncio
import gc
import os
import signal
import threading
import time

import pytest

import bizra
from nodes import LONG, actor, python, soak_size, start, until


# Shells start background jobs with SIGINT ignored, and Python would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)


def interrupt_later(node):
    """Sends SIGINT to this process once the edge backend is busy."""

    def run():
        until(lambda: actor(node, "edge").queue_depth > 0)
        time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=run)
    thread.start()
    return thread


def test_sigint_interrupts_a_long_call():
    with start() as node:
        for call in (
            lambda: node.inference.generate(**LONG, timeout=600),
            lambda: [chunk for chunk in node.inference.stream(**LONG, timeout=600)],
        ):
            interrupter = interrupt_later(node)
            with pytest.raises(KeyboardInterrupt):
                call()
                # If the model finished first, wait here for the signal.
                time.sleep(60)
            interrupter.join()
            until(lambda: actor(node, "edge").queue_depth == 0)
        assert node.identity.sign(b"still there")


def test_non_raising_signal_handler_does_not_cancel_the_call():
    received = []
    previous_handler = signal.signal(signal.SIGINT, lambda *_: received.append(1))
    try:
        with start() as node:
            interrupter = interrupt_later(node)
            assert node.inference.generate(**LONG).text
            interrupter.join()
            until(lambda: received)
    finally:
        signal.signal(signal.SIGINT, previous_handler)


FORK = """
import os, sys, warnings
import bizra, nodes
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
node = nodes.start()
stream = node.inference.stream("a", max_tokens=1)
folder = node.data_dir
child = os.fork()
if child == 0:
    try:
        for call in (
            lambda: node.identity.sign(b"a"),
            lambda: node.actors(),
            lambda: next(stream),
            lambda: node.stop(),
            lambda: nodes.start(),
        ):
            try:
                call()
                os._exit(2)
            except bizra.Unavailable as error:
                if error.code != "FORKED" or str(os.getpid()) not in str(error):
                    os._exit(3)
        if node.is_running:
            os._exit(4)
        # Dropping the node in the child must not delete the parent's data directory.
        del stream, node
        if not os.path.exists(folder):
            os._exit(5)
        os._exit(0)
    except BaseException:
        import traceback
        traceback.print_exc()
        os._exit(1)
_, status = os.waitpid(child, 0)
assert os.waitstatus_to_exitcode(status) == 0, status
assert node.identity.sign(b"a") and os.path.exists(folder)
node.stop()
print("both went on")
"""


def test_a_forked_process_is_refused():
    result = python(FORK)
    assert (result.stdout, result.returncode) == ("both went on\n", 0), result.stderr


FORK_BEFORE = """
import os
import bizra, nodes
child = os.fork()
with nodes.start() as node:
    node.identity.sign(b"a")
if child:
    _, status = os.waitpid(child, 0)
    assert os.waitstatus_to_exitcode(status) == 0, status
"""


def test_fork_before_first_node_is_allowed():
    result = python(FORK_BEFORE)
    assert (result.stderr, result.returncode) == ("", 0)


EXIT_OF_A_FORK = """
import os, sys, warnings
import nodes
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
node = nodes.start()
child = os.fork()
if child == 0:
    sys.exit(0)
_, status = os.waitpid(child, 0)
assert os.waitstatus_to_exitcode(status) == 0, status
assert os.path.exists(node.data_dir) and node.identity.sign(b"a")
print(node.data_dir)
"""


def test_forked_child_exit_does_not_stop_parent_node():
    result = python(EXIT_OF_A_FORK)
    assert (result.stderr, result.returncode) == ("", 0)
    assert not os.path.exists(result.stdout.strip())


EXIT = """
import asyncio, sys, threading, time
import nodes
scenario = sys.argv[1]
node = nodes.start()
print(node.data_dir, flush=True)
if scenario == "thread":
    for _ in range(nodes.soak_size(3, 8)):
        threading.Thread(target=lambda: node.inference.generate(**nodes.LONG), daemon=True).start()
    nodes.until(lambda: nodes.actor(node, "edge").queue_depth > 0)
elif scenario == "stream":
    stream = node.inference.stream(**nodes.LONG)
    next(stream)
elif scenario == "loop":
    async def run():
        asyncio.ensure_future(node.inference.agenerate(**nodes.LONG))
        await asyncio.sleep(0.05)
    asyncio.run(run())
elif scenario == "global":
    import builtins
    builtins.kept_for_ever = [node, node.inference, node.inference.stream(**nodes.LONG)]
elif scenario == "error":
    node.inference.stream(**nodes.LONG)
    raise SystemExit(7)
elif scenario == "frozen":
    node.stop_actor("identity", "freeze")
"""


@pytest.mark.parametrize(
    "scenario", ["plain", "thread", "stream", "loop", "global", "error", "frozen"]
)
def test_interpreter_exit_does_not_hang(scenario):
    started = time.monotonic()
    result = python(EXIT, scenario)
    elapsed = time.monotonic() - started
    assert (result.stderr, result.returncode) == ("", 7 if scenario == "error" else 0)
    assert not os.path.exists(result.stdout.strip())
    assert elapsed < 25, f"{elapsed} s"


STOP_AT_EXIT = """
import atexit
late = []
atexit.register(lambda: [node.stop() for node in late])
import bizra, nodes
node = nodes.start()
late.append(node)
def call():
    try:
        node.identity.sign(b"a")
    except bizra.Unavailable as error:
        print(error.code)
late.append(type("Late", (), {"stop": staticmethod(call)}))
"""


BUSY_EXIT = """
import asyncio, threading
import bizra, nodes
node = nodes.start()
calls = [0] * 12
big = bytes(2**20)
async def tasks(at):
    while True:
        await asyncio.gather(*(node.identity.asign(b"a") for _ in range(10)))
        calls[at] += 1
def work(at):
    def chunks():
        return list(node.inference.stream("a", max_tokens=2))
    kinds = [
        lambda: node.identity.sign(b"a"),
        lambda: bizra.domain_separated_digest(big),
        lambda: bizra.NodeId("?"),
        chunks,
        lambda: asyncio.run(tasks(at)),
        bizra.Node,
    ]
    while True:
        try:
            kinds[at % len(kinds)]()
        except bizra.InvalidInput:
            pass
        calls[at] += 1
for at in range(len(calls)):
    threading.Thread(target=work, args=(at,), daemon=True).start()
nodes.until(lambda: all(calls))
raise SystemExit(7)
"""


def test_busy_daemon_threads_exit_silently(tmp_path):
    result = python(BUSY_EXIT, env={**os.environ, "TMPDIR": str(tmp_path)})
    assert (result.stdout, result.stderr, result.returncode) == ("", "", 7)
    assert os.listdir(tmp_path) == [], "a node left its folder behind"


def test_call_after_atexit_shutdown_is_rejected():
    result = python(STOP_AT_EXIT)
    assert (result.stdout, result.stderr, result.returncode) == ("NODE_STOPPED\n", "", 0)


def resident_bytes():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.skipif(not os.path.exists("/proc/self/statm"), reason="requires /proc")
def test_calls_do_not_leak_memory():
    # The fewer the calls, the longer their messages, so that a leak is as visible.
    rounds = soak_size(4, 143)
    message, long = b"x" * (15_000 // rounds), b"x" * 10_000

    async def tasks(node, count):
        await asyncio.gather(*(node.identity.asign(message) for _ in range(count)))

    def work(node, rounds):
        for _ in range(rounds):
            for _ in range(100):
                node.identity.sign(message)
                node.gates.check("claimed", 0.9, 0.97)
            node.identity.sign_many([long] * 300)
            asyncio.run(tasks(node, 500))

    with start() as node:
        work(node, soak_size(4, 20))
        gc.collect()
        before = resident_bytes()
        work(node, rounds)
        gc.collect()
        growth = resident_bytes() - before
    # Leaking every message would add 9 MB, and the batches 3 MB in each round.
    assert growth < 6_000_000, f"{growth} bytes"


@pytest.mark.skipif(not os.path.exists("/proc/self/task"), reason="requires /proc")
def test_stopped_node_leaks_no_threads_or_file_descriptors():
    def resource_counts():
        return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd"))

    with start() as node:
        node.identity.sign(b"a")
    before = resource_counts()
    for _ in range(5):
        with start() as node:
            node.identity.sign(b"a")
    until(lambda: resource_counts()[0] <= before[0] and resource_counts()[1] <= before[1])
