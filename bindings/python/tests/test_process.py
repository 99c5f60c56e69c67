"""Native calls release the GIL and do not leak memory."""

import gc
import sys
import threading
import time

import pytest

import bizra

IDENTITY = bizra.NodeIdentity.from_secret(bytes(range(1, 33)))
CHAIN = bizra.GateChain()
BIG = bytes(64 * 2**20)
JSON = b'{"text":"' + b"a word or two, " * 50_000 + b'"}'
ENVELOPE = bizra.PCIEnvelope.create(IDENTITY, JSON)
TEXT = ENVELOPE.to_json().encode()
SIGNATURE = IDENTITY.sign(BIG)


@pytest.mark.parametrize(
    "call",
    [
        lambda: bizra.domain_separated_digest(BIG),
        lambda: IDENTITY.sign(BIG),
        lambda: bizra.NodeIdentity.verify(BIG, SIGNATURE, IDENTITY.public_key),
        lambda: bizra.PCIEnvelope.create(IDENTITY, JSON),
        lambda: bizra.PCIEnvelope.from_json(TEXT),
        lambda: bizra.PCIEnvelope.verify_json(TEXT),
        lambda: CHAIN.check(JSON, 0.9, 0.97),
    ],
    ids=["digest", "sign", "verify", "create", "read", "verify envelope", "gates"],
)
def test_long_calls_release_the_gil(call):
    # The long switch interval disables preemption, so this thread runs only if a call releases the
    # GIL. On a busy machine that may take several calls.
    main_thread_ran = []
    worker_done = []

    def work():
        deadline = time.monotonic() + 60
        while not main_thread_ran and time.monotonic() < deadline:
            call()
        worker_done.append(True)

    switch_interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    try:
        thread = threading.Thread(target=work)
        thread.start()
        if not worker_done:
            main_thread_ran.append(True)
        thread.join()
    finally:
        sys.setswitchinterval(switch_interval)
    assert main_thread_ran


def resident_bytes():
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * 4096


def cheap_calls():
    digest = bizra.domain_separated_digest(b"message")
    assert bizra.NodeId(digest[:32]).id == digest[:32]
    assert not bizra.GateChain.all_passed(CHAIN.verify(b'{"a": 1}', 0.5, 0.97))
    assert bizra.TaskComplexity.estimate("Explain it").level == "complex"
    assert not bizra.PCIEnvelope.verify_json("{}")
    for invalid_call in (lambda: bizra.NodeId("?"), lambda: CHAIN.verify(b"{}", 7.0)):
        try:
            invalid_call()
        except bizra.InvalidInput as error:
            assert error.code


def expensive_calls():
    assert bizra.NodeIdentity.verify(b"x", IDENTITY.sign(b"x"), IDENTITY.public_key)
    assert bizra.PCIEnvelope.create(IDENTITY, {"a": [1, 2]}).verify()
    assert CHAIN.check(b"{}", 0.9, 0.97).to_dict()["passed"]


def test_calls_do_not_leak_memory():
    def calls(rounds):
        for number in range(rounds):
            cheap_calls()
            if number % 20 == 0:
                expensive_calls()

    calls(1_000)
    gc.collect()
    before = resident_bytes()
    # Seven calls per round.
    calls(15_000)
    gc.collect()
    # Leaking one byte per round would add 15 KB; leaking an object, a megabyte or more.
    assert resident_bytes() - before < 2**20
