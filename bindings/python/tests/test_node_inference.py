"""Inference on the embedded node: generation, streaming, cancellation and concurrency."""

import asyncio
import json
import threading
import time
from pathlib import Path

import pytest

import bizra
from nodes import LONG, actor, soak_size, start, until

SHORT = {"prompt": "The function returns", "max_tokens": 8, "temperature": 0.0}


@pytest.fixture(scope="module")
def node():
    with start() as node:
        node.inference.generate(**SHORT)
        yield node


def is_idle(node):
    return actor(node, "edge").queue_depth == 0 and actor(node, "inference-router").queue_depth == 0


def test_answer_has_a_valid_envelope(node):
    answer = node.inference.generate(**SHORT)
    assert str(answer) == answer.text != ""
    assert (answer.tier, answer.degraded, answer.finish_reason) == ("Edge", False, "length")
    assert 0 < answer.completion_tokens <= 8
    assert [attempt.outcome for attempt in answer.attempts] == ["ok"]
    assert answer.envelope.verify() and node.envelopes.verify(answer.envelope)
    assert answer.envelope.sender == node.identity.node_id
    assert node.envelopes.get(answer.envelope.id) == answer.envelope
    assert node.inference.generate(**SHORT).text == answer.text
    # No model server is running, and the demo model is not a fallback for one.
    with pytest.raises(bizra.Unavailable, match="bizra models pull"):
        node.inference.generate(**SHORT, tier="local")
    stopped = node.inference.generate(**SHORT, stop=answer.text[2:5])
    assert stopped.text == answer.text[:2] and stopped.finish_reason == "stop"


def test_models_and_tiers_are_reported(node):
    models = node.inference.models()
    assert models[0].tier == "Edge" and models[0].available
    by_name = node.inference.generate(**SHORT, model=models[0].name)
    assert by_name.model == models[0].name
    assert node.inference.tier("why?").available == ["Edge"]
    for prompt in ("why?", "a " * 40, "Explain it", "Explain it. " * 200):
        # The node and the standalone estimator both use the lower-case names of the HTTP API.
        complexity = bizra.TaskComplexity.estimate(prompt).level
        assert node.inference.tier(prompt).complexity == complexity == complexity.lower()


@pytest.mark.parametrize(
    ("arguments", "argument", "code"),
    [
        ({"prompt": " "}, "prompt", "EMPTY_PROMPT"),
        ({"prompt": "a" * (2**23 + 1)}, "prompt", "PROMPT_TOO_LONG"),
        ({"max_tokens": 0}, "max_tokens", "OUT_OF_RANGE"),
        ({"max_tokens": 2**70}, "max_tokens", "OUT_OF_RANGE"),
        ({"temperature": 2.1}, "temperature", "OUT_OF_RANGE"),
        ({"top_p": 1.1}, "top_p", "OUT_OF_RANGE"),
        ({"min_p": -0.1}, "min_p", "OUT_OF_RANGE"),
        ({"repeat_penalty": 0}, "repeat_penalty", "OUT_OF_RANGE"),
        ({"presence_penalty": 2.1}, "presence_penalty", "OUT_OF_RANGE"),
        ({"seed": 2**53}, "seed", "OUT_OF_RANGE"),
        ({"stop": ["x"] * 65}, "stop", "OUT_OF_RANGE"),
        ({"tier": "cloud"}, "tier", "UNKNOWN_TIER"),
    ],
)
def test_out_of_range_arguments_are_rejected(node, arguments, argument, code):
    for call in (node.inference.generate, node.inference.stream):
        with pytest.raises(bizra.InvalidInput) as caught:
            call(**{**SHORT, **arguments})
        assert (caught.value.code, caught.value.details) == (code, {"argument": argument})


def test_oversized_max_tokens_is_clamped(node):
    for max_tokens in (-1, 8192, 2**62):
        answer = node.inference.generate(**{**SHORT, "max_tokens": max_tokens}, stop=["", "the"])
        assert answer.text and answer.finish_reason in ("stop", "length")


def test_envelope_records_sampling_parameters(node):
    sampling = {"top_k": 40, "min_p": 0.05, "repeat_penalty": 1.5}
    sampling |= {"frequency_penalty": 0.5, "presence_penalty": -0.5}
    answer = node.inference.generate(**SHORT, **sampling, seed=-1)
    parameters = json.loads(answer.envelope.payload)["parameters"]
    assert {name: parameters[name] for name in sampling} == sampling
    assert "seed" not in parameters, "greedy decoding needs none"
    assert answer.text != node.inference.generate(**SHORT).text


def test_unknown_model_and_early_timeout_raise(node):
    with pytest.raises(bizra.NotFound) as caught:
        node.inference.generate(**SHORT, model="none")
    assert caught.value.code == "UNKNOWN_MODEL" and caught.value.details["available"]
    with pytest.raises(bizra.Timeout):
        node.inference.generate(**LONG, timeout=0.0001)
    until(lambda: is_idle(node))


def test_timeout_returns_partial_text(node):
    full = node.inference.generate(**LONG)
    # The load of the machine can change between two answers, so search for a timeout within the answer.
    timeout = full.duration_ms / 3000
    for _ in range(20):
        try:
            if (partial := node.inference.generate(**LONG, timeout=timeout)).text != full.text:
                break
            timeout /= 2
        except bizra.Timeout:
            timeout *= 1.5
    assert partial.text and full.text.startswith(partial.text) and partial.text != full.text
    assert partial.finish_reason == "timeout" and partial.envelope.verify()


def test_gate_rejection_raises_with_receipt(tmp_path):
    built_in = Path(__file__).parents[3] / "config" / "constitution.toml"
    text, lenient = built_in.read_text(), 'gates = { schema = "strict", harm = "advisory"'
    assert lenient in text
    strict = tmp_path / "constitution.toml"
    strict.write_text(text.replace(lenient, lenient.replace("advisory", "strict"), 1))
    with start(gates={"constitution": str(strict)}) as node:
        harmful = "The key is AKIAQX7C5WTRB3DKM2LF, is it not?"
        for call in (node.inference.generate, lambda prompt: list(node.inference.stream(prompt))):
            with pytest.raises(bizra.GateRejected) as caught:
                call(harmful)
            assert caught.value.code.startswith("RejectGate")
            assert caught.value.details["receipt"]["passed"] is False
            assert "AKIA" not in str(caught.value.details)
        assert node.inference.generate(**SHORT).text


def test_stream_yields_chunks(node):
    full = node.inference.generate(**SHORT)
    stream = node.inference.stream(**SHORT)
    chunks = list(stream)
    assert len(chunks) > 1 and all(chunks)
    assert "".join(chunks) == full.text == stream.answer.text
    assert stream.answer.envelope.verify()
    assert list(stream) == []

    async def run():
        stream = node.inference.stream(**SHORT)
        assert stream.answer is None
        chunks = [chunk async for chunk in stream]
        assert "".join(chunks) == full.text == stream.answer.text
        assert [chunk async for chunk in stream] == []

    asyncio.run(run())


def test_failed_stream_raises(node):
    stream = node.inference.stream(**SHORT, model="none")
    with pytest.raises(bizra.NotFound):
        next(stream)
    with pytest.raises(bizra.BizraError):
        next(stream)


def test_abandoned_stream_cancels_generation(node):
    for abandon in (lambda stream: stream.close(), lambda stream: None):
        stream = node.inference.stream(**LONG)
        assert next(stream)
        abandon(stream)
        del stream
        until(lambda: is_idle(node))
    with node.inference.stream(**LONG) as stream:
        for _ in stream:
            break
    until(lambda: is_idle(node))

    async def run():
        async with node.inference.stream(**LONG) as stream:
            async for _ in stream:
                break

    asyncio.run(run())
    until(lambda: is_idle(node))


def test_cancelled_task_cancels_generation(node):
    async def run():
        started = time.monotonic()
        task = asyncio.ensure_future(node.inference.agenerate(**LONG))
        while actor(node, "edge").queue_depth == 0:
            await asyncio.sleep(0.002)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(node.inference.agenerate(**LONG), 0.05)
        stream = node.inference.stream(**LONG)
        await stream.__anext__()
        waiting = asyncio.ensure_future(stream.__anext__())
        await asyncio.sleep(0)
        waiting.cancel()
        return time.monotonic() - started

    asyncio.run(run())
    until(lambda: is_idle(node))
    assert node.inference.generate(**SHORT).text


def test_generate_releases_the_gil(node):
    ticks, done = [], threading.Event()

    def tick():
        while not done.is_set():
            ticks.append(time.monotonic())
            time.sleep(0.001)

    ticker = threading.Thread(target=tick)
    ticker.start()
    try:
        started = time.monotonic()
        answer = node.inference.generate(**LONG)
        ended = time.monotonic()
        chunks = list(node.inference.stream(**LONG))
    finally:
        done.set()
        ticker.join()
    assert answer.completion_tokens > 50 and chunks
    ticks_during_call = [at for at in ticks if started <= at <= ended]
    # If the call held the GIL, there would be no ticks, regardless of machine load.
    assert len(ticks_during_call) > 5, (len(ticks_during_call), ended - started)


def test_agenerate_does_not_block_the_event_loop(node):
    async def run():
        ticks = 0
        task = asyncio.ensure_future(node.inference.agenerate(**LONG))
        while not task.done():
            await asyncio.sleep(0.001)
            ticks += 1
        # If the call blocked the event loop, there would be only one tick.
        assert ticks > 5
        assert (await task).text

    asyncio.run(run())


def test_requests_beyond_backend_capacity_are_queued(node):
    count = soak_size(30, 150)

    async def run():
        requests = [node.inference.agenerate("Count", max_tokens=1) for _ in range(count)]
        return await asyncio.gather(*requests)

    answers = asyncio.run(run())
    assert len({answer.request_id for answer in answers}) == count
