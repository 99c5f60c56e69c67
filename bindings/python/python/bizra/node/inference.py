"""Inference API of the embedded node."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import Any, AsyncIterator, Dict, Iterator, List, Optional, Sequence, Union

from bizra import _native
from bizra._native import PCIEnvelope
from bizra.node.call import Api, answer
from bizra.node.types import from_json


@dataclass(frozen=True)
class Attempt:
    """A backend that was tried for an answer."""

    #: Tier of the backend: Edge, Local or Pool.
    tier: str
    #: Backend name.
    backend: str
    #: ok, or the kind of failure.
    outcome: str
    #: Duration of the attempt in milliseconds.
    ms: float


@dataclass(frozen=True)
class Answer:
    """A generated answer with its signed envelope. ``str(answer)`` is its text."""

    #: Request id, as in the log and the envelope.
    request_id: str
    #: Generated text, without prompt and stop string.
    text: str
    #: Name of the model that generated it.
    model: str
    #: Tier that served the request: Edge, Local or Pool.
    tier: str
    #: Requested tier, or None.
    requested_tier: Optional[str]
    #: Whether a lower tier answered than was requested.
    degraded: bool
    #: The backends that were tried, in order.
    attempts: List[Attempt]
    #: Number of prompt tokens.
    prompt_tokens: int
    #: Number of generated tokens.
    completion_tokens: int
    #: Whether the two token counts are estimates.
    tokens_estimated: bool
    #: Finish reason, such as stop, length or timeout.
    finish_reason: str
    #: Total duration in milliseconds.
    duration_ms: float
    #: Milliseconds spent in the queues of busy backends.
    queue_ms: float
    #: Time to first token in milliseconds.
    ttft_ms: float
    #: Generation throughput.
    tokens_per_second: float
    #: Signed envelope that proves the answer.
    envelope: PCIEnvelope
    #: Salt of the envelope's ``prompt_hash``. Whoever has it can confirm a guess of the prompt.
    salt: str
    #: Name with which a model server replied, if it is not ``model``; otherwise None.
    served_model: Optional[str]

    def __str__(self) -> str:
        return self.text


@dataclass(frozen=True)
class Model:
    """A model discovered on a backend. Fields that the backend does not report are None."""

    #: Model name.
    name: str
    #: Tier of the model: Edge, Local or Pool.
    tier: str
    #: Name of the backend that serves it.
    backend: str
    #: Parameter count.
    parameters: Optional[int]
    #: Quantization format of the weights.
    quantization: Optional[str]
    #: Context window in tokens, for prompt and answer together.
    context_length: Optional[int]
    #: Whether it can serve requests now.
    available: bool
    #: Whether it is in memory.
    loaded: bool
    #: Whether it supports tool calls, as reported by its backend.
    calls_tools: bool
    #: Whether it accepts images, as reported by its backend.
    reads_images: bool
    #: Whether it is a decision model, as reported by its backend.
    decides: bool
    #: Time it was last seen, in Unix milliseconds.
    last_seen: int
    #: Additional human-readable information, or None.
    note: Optional[str]


@dataclass(frozen=True)
class Recommendation:
    """Recommended tier for a prompt."""

    #: Edge, Local or Pool.
    recommended_tier: str
    #: Estimated complexity: simple, medium, complex or expert.
    complexity: str
    #: Human-readable reason for the recommendation.
    reasoning: str
    #: Tiers that are currently available.
    available: List[str]


def _parse_answer(data: Dict[str, Any]) -> Answer:
    attempts = [Attempt(**attempt) for attempt in data["attempts"]]
    envelope = PCIEnvelope.from_json(json.dumps(data["envelope"]))
    return Answer(**{**data, "attempts": attempts, "envelope": envelope})


class Stream:
    """Streaming answer that yields non-empty text chunks, with ``for`` or ``async for``.

    After the last chunk, :attr:`answer` holds the complete answer with its envelope. Generation is
    cancelled when you close or drop the stream, cancel the wait for a chunk, or stop the node.
    Supports one reader at a time.
    """

    def __init__(self, port: _native.StreamPort) -> None:
        self._port = port
        self._answer: Optional[Answer] = None

    @property
    def answer(self) -> Optional[Answer]:
        """The complete answer with its envelope once the stream is exhausted; None before."""
        return self._answer

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        if self._answer is not None:
            raise StopIteration
        try:
            chunk = self._port.next().wait()
        except BaseException:
            self._port.close()
            raise
        if isinstance(chunk, str):
            return chunk
        self._answer = _parse_answer(chunk)
        raise StopIteration

    def __aiter__(self) -> AsyncIterator[str]:
        return self

    async def __anext__(self) -> str:
        if self._answer is not None:
            raise StopAsyncIteration
        try:
            call = self._port.next()
            if call.done():
                # Yield to other tasks even while chunks arrive faster than they are read.
                await asyncio.sleep(0)
            chunk = await answer(call)
        except BaseException:
            self._port.close()
            raise
        if isinstance(chunk, str):
            return chunk
        self._answer = _parse_answer(chunk)
        raise StopAsyncIteration

    def close(self) -> None:
        """Cancels the generation if it is still running."""
        self._port.close()

    def __enter__(self) -> "Stream":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> "Stream":
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class Inference:
    """Generates answers to prompts, each with a signed envelope.

    Prompt and system prompt together have up to ``inference.prompt_chars_max`` characters.
    ``max_tokens`` defaults to 512. An answer has at most ``inference.max_tokens_max`` (4096)
    tokens; a larger value or -1 requests as many as fit.

    ``temperature`` is 0 (greedy) to 2, by default 0.7. Sampling is restricted to the ``top_k``
    likeliest tokens, to those with cumulative probability ``top_p``, and to those with at least
    ``min_p`` (0 to 1) times the highest probability. ``repeat_penalty`` (0.1 to 10),
    ``frequency_penalty`` and ``presence_penalty`` (-2 to 2) apply to the last 64 tokens. ``seed``
    (0 to 2**53 - 1) makes sampling reproducible. ``stop`` is one or up to 8 stop strings of at most
    64 characters. ``tier`` is edge, local or pool; ``model`` is a name from :meth:`models`. To
    apply a user's preferences, pass the result of ``node.preferences.apply`` as ``system``.

    Generation continues as long as tokens arrive, unless ``timeout`` or ``http.generate_seconds``
    sets a limit in seconds, which includes queueing. At that limit the text so far is returned with
    the finish reason ``timeout``.

    Raises :class:`bizra.InvalidInput` for a value out of range, :class:`bizra.NotFound` for an
    unknown model, :class:`bizra.GateRejected` if the gates reject the prompt or the answer, with
    the receipt in its details, :class:`bizra.Unavailable` if no backend can serve the request, and
    :class:`bizra.Timeout` on a timeout before the first token.
    """

    def __init__(self, api: Api, port: _native.InferencePort) -> None:
        self._api = api
        self._port = port

    def with_key(self, secret: str) -> "Inference":
        """Returns a client that uses an API key from ``node.keys``, with its limits and budget."""
        return Inference(self._api, self._port.with_key(secret))

    def generate(
        self,
        prompt: str,
        *,
        system: Optional[str] = None,
        max_tokens: Optional[int] = None,
        temperature: Optional[float] = None,
        top_p: Optional[float] = None,
        top_k: Optional[int] = None,
        min_p: Optional[float] = None,
        repeat_penalty: Optional[float] = None,
        frequency_penalty: Optional[float] = None,
        presence_penalty: Optional[float] = None,
        seed: Optional[int] = None,
        stop: Union[str, Sequence[str]] = (),
        tier: Optional[str] = None,
        model: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> Answer:
        """Generates a complete answer to a prompt."""
        return _parse_answer(self._port.generate(_request(locals()), timeout).wait())

    async def agenerate(
        self,
        prompt: str,
        *,
        system: Optional[str] = None,
        max_tokens: Optional[int] = None,
        temperature: Optional[float] = None,
        top_p: Optional[float] = None,
        top_k: Optional[int] = None,
        min_p: Optional[float] = None,
        repeat_penalty: Optional[float] = None,
        frequency_penalty: Optional[float] = None,
        presence_penalty: Optional[float] = None,
        seed: Optional[int] = None,
        stop: Union[str, Sequence[str]] = (),
        tier: Optional[str] = None,
        model: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> Answer:
        """Async version of :meth:`generate`. Cancelling it cancels the generation."""
        return _parse_answer(await answer(self._port.generate(_request(locals()), timeout)))

    def stream(
        self,
        prompt: str,
        *,
        system: Optional[str] = None,
        max_tokens: Optional[int] = None,
        temperature: Optional[float] = None,
        top_p: Optional[float] = None,
        top_k: Optional[int] = None,
        min_p: Optional[float] = None,
        repeat_penalty: Optional[float] = None,
        frequency_penalty: Optional[float] = None,
        presence_penalty: Optional[float] = None,
        seed: Optional[int] = None,
        stop: Union[str, Sequence[str]] = (),
        tier: Optional[str] = None,
        model: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> Stream:
        """Streams the answer to a prompt in chunks, for use with ``for`` or ``async for``.

        Generation starts at once; a slow reader applies backpressure. A stream is not retried if an
        actor crashes.
        """
        return Stream(self._port.stream(_request(locals()), timeout))

    def models(self, *, timeout: Optional[float] = None) -> List[Model]:
        """Lists the discovered models, edge tier first."""
        call = self._api.get("inference/models", timeout)
        return [from_json(Model, it) for it in call.wait()["models"]]

    async def amodels(self, *, timeout: Optional[float] = None) -> List[Model]:
        """Async version of :meth:`models`."""
        call = self._api.get("inference/models", timeout)
        return [from_json(Model, it) for it in (await answer(call))["models"]]

    def tier(
        self,
        prompt: str,
        *,
        max_tokens: Optional[int] = None,
        latency_sensitive: bool = False,
        timeout: Optional[float] = None,
    ) -> Recommendation:
        """Recommends a tier from the prompt's estimated complexity, without generating."""
        call = self._tier(prompt, max_tokens, latency_sensitive, timeout)
        return from_json(Recommendation, call.wait())

    async def atier(
        self,
        prompt: str,
        *,
        max_tokens: Optional[int] = None,
        latency_sensitive: bool = False,
        timeout: Optional[float] = None,
    ) -> Recommendation:
        """Async version of :meth:`tier`."""
        call = self._tier(prompt, max_tokens, latency_sensitive, timeout)
        return from_json(Recommendation, await answer(call))

    def _tier(
        self, prompt: str, tokens: Optional[int], is_urgent: bool, timeout: Optional[float]
    ) -> "_native.Call[Any]":
        # I-JSON integers end at 2**53 - 1. The node caps the value far below that.
        body = {"max_tokens": tokens and min(tokens, 2**53 - 1), "latency_sensitive": is_urgent}
        return self._api.post("inference/tier", timeout, prompt=prompt, **body)


def _request(arguments: Dict[str, Any]) -> Dict[str, Any]:
    """Prepares the arguments of a generation method. The native module reads them by name."""
    stop = arguments["stop"]
    return {**arguments, "stop": [stop] if isinstance(stop, str) else list(stop)}
