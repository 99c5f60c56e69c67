"""Chaos tests: concurrent calls return correct results while actors fail at random."""

import asyncio
import contextlib
import random
import threading

import bizra
from nodes import start

THREADS = 32
TASKS = 1000

#: Actors that handle the calls in these tests, and their dependencies.
ACTORS = ("identity", "gate-chain", "envelope", "inference-router", "gossip", "consensus")

#: Faults that are detected immediately. A freeze is detected only by a missed heartbeat.
FAULT_KINDS = ("error", "stop", "kill")


@contextlib.contextmanager
def inject_faults(node, seed=20_260_131):
    """Injects random actor faults. Yields a list with one entry per fault."""
    rng, done, failures = random.Random(seed), threading.Event(), []

    def run():
        while not done.wait(0.01):
            # Fault injection fails while the actor is restarting.
            with contextlib.suppress(bizra.Unavailable):
                node.stop_actor(rng.choice(ACTORS), rng.choice(FAULT_KINDS))
                failures.append(1)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield failures
    finally:
        done.set()
        thread.join()


def restarts(node):
    return sum(info.restarts for top in node.actors() for info in (top, *top.children))


def test_threads_lose_nothing_while_actors_fail():
    errors = []

    def work(node, key, number):
        try:
            for step in range(12):
                message = f"{number}/{step}".encode()
                signature = node.identity.sign(message, timeout=60)
                assert bizra.NodeIdentity.verify(message, signature, key)
                claims = [(message, signature, key), (b"other", signature, key)]
                assert node.identity.verify_many(claims, timeout=60) == [True, False]
                snr = step / 11
                receipt = node.gates.check("claimed", snr, 1.0, timeout=60)
                assert receipt.passed == (snr >= 0.85), (snr, receipt)
                if step % 4 == 0:
                    envelope = node.envelopes.create({"by": number, "turn": step}, timeout=60)
                    assert envelope.payload and envelope.verify()
                    assert node.envelopes.get(envelope.id, timeout=60) == envelope
                    assert node.envelopes.verify(envelope, timeout=60)
                    assert node.inference.tier("why?", timeout=60).complexity == "medium"
        except BaseException as error:
            errors.append((number, repr(error)))

    with start() as node:
        key = node.identity.public_key
        threads = [threading.Thread(target=work, args=(node, key, i)) for i in range(THREADS)]
        with inject_faults(node) as failures:
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        assert errors == []
        assert failures and restarts(node) > 0
        assert len(node.envelopes.log(1000)) == THREADS * 3


def test_tasks_lose_nothing_while_actors_fail():
    async def work(node, key, number):
        message = str(number).encode()
        signature = await node.identity.asign(message, timeout=60)
        assert bizra.NodeIdentity.verify(message, signature, key)
        assert await node.identity.averify(message, signature, key, timeout=60)
        snr = number / TASKS
        receipt = await node.gates.acheck(f"claimed {number}", snr, 1.0, timeout=60)
        assert receipt.passed == (snr >= 0.85)
        envelope = await node.envelopes.acreate(number, timeout=60)
        assert envelope.verify()
        return envelope.id

    async def run(node, key):
        return await asyncio.gather(*(work(node, key, number) for number in range(TASKS)))

    with start() as node:
        key = node.identity.public_key
        with inject_faults(node) as failures:
            ids = asyncio.run(run(node, key))
        assert failures and restarts(node) > 0
        # Each envelope was created exactly once and stored.
        assert len(set(ids)) == TASKS
        assert {entry["id"] for entry in node.envelopes.log(1000)} == set(ids)


def test_tasks_that_are_cancelled_at_random_leave_nothing_behind():
    async def run(node):
        rng = random.Random(7)
        tasks = []
        for number in range(TASKS):
            tasks.append(asyncio.ensure_future(node.identity.asign(str(number).encode())))
            if rng.random() < 0.3:
                rng.choice(tasks).cancel()
            if number % 100 == 0:
                await asyncio.sleep(0.001)
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for number, outcome in enumerate(outcomes):
            if not isinstance(outcome, asyncio.CancelledError):
                assert bizra.NodeIdentity.verify(str(number).encode(), outcome, key)
        return sum(isinstance(outcome, asyncio.CancelledError) for outcome in outcomes)

    with start() as node:
        key = node.identity.public_key
        assert asyncio.run(run(node)) > 0
        assert node.identity.sign(b"and on it goes")
        assert all(info.queue_depth <= 1 for info in node.actors())
