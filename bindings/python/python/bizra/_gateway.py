"""Inference gateway: user-registered backends, with gate checks and signed answers."""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
import weakref
from dataclasses import dataclass, fields
from pathlib import Path
from types import TracebackType
from typing import Any, Dict, List, Optional, Tuple, Type, Union

from bizra._errors import InvalidInput, NotFound, Unavailable
from bizra._native import Constitution, ModelSelector, ModelTier, NodeIdentity, TaskComplexity
from bizra.node import Answer, Node

#: Dead address that keeps the node from discovering an Ollama server that was not registered.
_UNREACHABLE_URL = "http://127.0.0.1:9"

#: Seconds between health probes, and so the maximum age of a health_check() result.
_PROBE_SECONDS = 5

#: Tiers in ascending order of cost.
_TIERS = ("edge", "local", "pool")


@dataclass(frozen=True, repr=False)
class InferenceResponse(Answer):
    """An answer with its envelope, signed by the gateway's identity. ``str()`` is its text."""

    def __repr__(self) -> str:
        speed = f"{self.tokens_per_second:.1f} tok/s"
        summary = f"model={self.model!r}, tier={self.tier!r}, tokens={self.completion_tokens}"
        return f"InferenceResponse({summary}, {speed})"


@dataclass(frozen=True)
class _Backend:
    tier: str
    #: Model name; None means the server's first model, or the edge model.
    model: Optional[str]
    #: Backend type: edge, ollama or openai.
    kind: str
    #: Server URL or model file path; empty for the bundled demo model.
    location: str


#: The bundled demo model.
_DEMO = _Backend("edge", None, "edge", "")


class InferenceGateway:
    """Generates answers using only the registered backends.

    ``InferenceGateway()`` works without setup: it signs with a new key and, until a backend is
    registered, uses the bundled demo model, whose answers are not useful. A gateway with your own
    ``identity`` never uses that fallback: without a backend it raises Unavailable.

    The gateway runs an embedded node without an HTTP server, in a temporary directory that is
    deleted with it. Prompts and answers pass the gates of ``constitution``, answers are sealed with
    the key of ``identity``, and the node's queues, retries and circuit breakers apply. The node
    starts on the first prompt and restarts after a backend is registered. For a persistent node,
    see Node.

    Thread-safe. Closed by close(), at the end of ``with``, or on garbage collection.
    """

    def __init__(
        self,
        identity: Optional[NodeIdentity] = None,
        constitution: Optional[Constitution] = None,
    ) -> None:
        self._identity = NodeIdentity() if identity is None else identity
        #: Fallback backends, used while none is registered.
        self._fallbacks = [_DEMO] if identity is None else []
        self._constitution = Constitution() if constitution is None else constitution
        self._backends: List[_Backend] = []
        self._lock = threading.Lock()
        self._node: Optional[Node] = None
        #: Finalizer that stops the node and deletes its directory, once.
        self._finalizer: Optional[weakref.finalize[Any, Any]] = None

    def register_gguf(self, path: Union[None, str, "os.PathLike[str]"] = None) -> None:
        """Registers a GGUF model file in the edge tier, which the node runs itself.

        Without a path, registers the bundled demo model, whose answers are not useful. Only the
        first registered file is used.
        """
        location = "" if path is None else os.path.abspath(path)
        self._register(_Backend("edge", None, "edge", location))

    def register_ollama(
        self,
        model: str,
        tier: str = "local",
        base_url: str = "http://127.0.0.1:11434",
    ) -> None:
        """Registers a model on an Ollama server. ``tier`` is local or pool."""
        self._register(_Backend(_parse_server_tier(tier), model, "ollama", base_url))

    def register_lmstudio(
        self,
        tier: str = "local",
        host: str = "127.0.0.1",
        port: int = 1234,
        model: Optional[str] = None,
    ) -> None:
        """Registers a model on an LM Studio server, or on any other OpenAI-compatible server.

        ``model`` defaults to the first one that the server lists.
        """
        url_host = f"[{host}]" if ":" in host else host
        self._register(
            _Backend(_parse_server_tier(tier), model, "openai", f"http://{url_host}:{port}/v1")
        )

    def infer(
        self,
        prompt: str,
        system: Optional[str] = None,
        max_tokens: Optional[int] = None,
        temperature: float = 0.7,
        tier: Optional[str] = None,
        *,
        timeout: Optional[float] = None,
    ) -> InferenceResponse:
        """Generates an answer to a prompt, without holding the GIL.

        ``tier`` is edge, local or pool, and is an upper limit; by default the prompt's estimated
        complexity decides. A tier without a backend falls back to the next lower one that has one.
        The pool tier, which includes every server outside your network, is used only if it is
        requested or nothing else is registered. The answer is limited to ``max_tokens`` tokens, to
        4096, and by the model's context window. ``temperature`` is 0 to 2. ``timeout`` is in
        seconds, by default unlimited.

        Raises Unavailable (a RuntimeError) if no backend is registered or none can serve,
        GateRejected if the gates reject, InvalidInput for a value out of range, and Timeout.
        """
        requested = None if tier is None else ModelTier(tier).name
        complexity = TaskComplexity.estimate(prompt, 512 if max_tokens is None else max_tokens)
        preferred = requested or ModelSelector().select_tier(complexity).name
        node, backends = self._ensure_node(preferred)
        tiers = [_serving_tier(node, index, backend) for index, backend in enumerate(backends)]
        limit = requested or ("pool" if set(tiers) == {"pool"} else "local")
        eligible = [index for index, it in enumerate(tiers) if not _is_lower_tier(limit, it)]
        message = f"No backend for tier {limit.capitalize()}; register one"
        last_error = Unavailable(message, "BACKEND_UNAVAILABLE")
        for index in sorted(eligible, key=lambda index: _failover_rank(preferred, tiers[index])):
            backend = backends[index]
            try:
                answer = node.inference.generate(
                    prompt,
                    system=system,
                    max_tokens=max_tokens,
                    temperature=temperature,
                    tier=tiers[index],
                    model=_model_to_request(node, index, backend, tiers[index]),
                    timeout=timeout,
                )
            except Unavailable as error:
                last_error = error
                continue
            except NotFound:
                # The server lacks the model or is down; the node knows only what it probed.
                message = f"the server at {backend.location} does not offer {backend.model} now"
                last_error = Unavailable(message, "BACKEND_UNAVAILABLE")
                continue
            values = {field.name: getattr(answer, field.name) for field in fields(answer)}
            values["requested_tier"] = None if requested is None else requested.capitalize()
            values["degraded"] = requested is not None and _is_lower_tier(
                answer.tier.lower(), requested
            )
            return InferenceResponse(**values)
        raise last_error

    def health_check(self, tier: str) -> bool:
        """Whether a backend of the tier is available, by a probe at most five seconds old."""
        name = ModelTier(tier).name
        if not (self._backends or self._fallbacks):
            return False
        node, backends = self._ensure_node(name)
        return any(
            _serving_tier(node, index, backend) == name
            and bool(_available_models(node, index, backend))
            for index, backend in enumerate(backends)
        )

    def close(self) -> None:
        """Stops the embedded node. The next use of the gateway starts a new one."""
        with self._lock:
            self._stop()

    def __enter__(self) -> "InferenceGateway":
        return self

    def __exit__(
        self,
        _type: Optional[Type[BaseException]],
        _value: Optional[BaseException],
        _trace: Optional[TracebackType],
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return "InferenceGateway(rust_native=True)"

    def _register(self, backend: _Backend) -> None:
        with self._lock:
            self._backends.append(backend)
            # The next prompt restarts the node with this backend; in-flight requests finish first.
            self._stop()

    def _ensure_node(self, tier: str) -> Tuple[Node, List[_Backend]]:
        with self._lock:
            backends = list(self._backends or self._fallbacks)
            if not backends:
                name = tier.capitalize()
                raise Unavailable(f"No backend for tier {name}; register one", "BACKEND_UNAVAILABLE")
            if self._node is None:
                self._node = self._start_node(backends)
            return self._node, backends

    def _start_node(self, backends: List[_Backend]) -> Node:
        folder = Path(tempfile.mkdtemp(prefix="bizra-gateway-"))
        try:
            identities = folder / "data" / "identities"
            identities.parent.mkdir(mode=0o700)
            identities.mkdir(mode=0o700)
            self._identity.save(identities / f"{self._identity.node_id.id}.json")
            constitution = folder / "constitution.toml"
            constitution.write_text(self._constitution.text, encoding="utf-8")
            node = Node(folder / "data", _config(backends, str(constitution)))
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
        # Also runs on garbage collection and at interpreter exit.
        self._finalizer = weakref.finalize(self, _clean_up, node, folder)
        return node

    def _stop(self) -> None:
        self._node = None
        if self._finalizer is not None:
            self._finalizer()


def _clean_up(node: Node, folder: Path) -> None:
    try:
        node.stop()
    except Unavailable:
        # In a forked child, the node and the directory belong to the parent.
        return
    shutil.rmtree(folder, ignore_errors=True)


def _config(backends: List[_Backend], constitution: str) -> Dict[str, Any]:
    def servers(kind: str) -> List[Dict[str, Any]]:
        return [
            {
                "name": str(index),
                "url": backend.location,
                "tier": backend.tier,
                "model": backend.model or "",
                "probe_seconds": _PROBE_SECONDS,
            }
            for index, backend in enumerate(backends)
            if backend.kind == kind
        ]

    files = [backend.location for backend in backends if backend.kind == "edge"]
    return {
        "gates": {"constitution": constitution},
        "inference": {
            "edge": {"model": files[0] if files else ""},
            "ollama": {"url": _UNREACHABLE_URL, "servers": servers("ollama")},
            "openai": servers("openai"),
        },
    }


def _parse_server_tier(name: str) -> str:
    """Parses the tier of a server, which cannot be edge."""
    tier = ModelTier(name).name
    if tier == "edge":
        raise InvalidInput("the tier of a server must be local or pool", "UNKNOWN_TIER")
    return tier


def _failover_rank(preferred: str, tier: str) -> Tuple[bool, int]:
    """Sort key for failover, as in a node: the preferred tier, lower tiers, then higher tiers."""
    distance = _TIERS.index(tier) - _TIERS.index(preferred)
    return (distance > 0, abs(distance))


def _is_lower_tier(tier: str, than: str) -> bool:
    return _TIERS.index(tier) < _TIERS.index(than)


def _listed_models(node: Node, index: int, backend: _Backend) -> List[Any]:
    """Returns the node's entries for the model of a backend, or for all if it names none."""
    name = "edge" if backend.kind == "edge" else f"{backend.kind}-{index}"
    models = [model for model in node.inference.models() if model.backend == name]
    if backend.model is None:
        return models
    return [it for it in models if it.name.split(":latest")[0] == backend.model.split(":latest")[0]]


def _available_models(node: Node, index: int, backend: _Backend) -> List[str]:
    """Returns the currently available models of a backend."""
    return [model.name for model in _listed_models(node, index, backend) if model.available]


def _serving_tier(node: Node, index: int, backend: _Backend) -> str:
    """Returns the tier of a backend in the node, which moves an external one to the pool."""
    if backend.tier != "local":
        return backend.tier
    tiers = {model.tier for model in _listed_models(node, index, backend)}
    return "pool" if tiers == {"Pool"} else "local"


def _model_to_request(node: Node, index: int, backend: _Backend, tier: str) -> Optional[str]:
    """Returns the model name to request, so that no other backend of the tier answers."""
    if backend.kind == "edge":
        # The node uses the demo model in place of an unavailable server only if it is named.
        return None if backend.location else "bizra-demo"
    # The gateway must not name a provider's model on the user's behalf.
    if backend.model is not None or tier == "pool":
        return backend.model
    models = _available_models(node, index, backend)
    if not models:
        raise Unavailable(
            f"the server at {backend.location} has no model now", "BACKEND_UNAVAILABLE"
        )
    return models[0]


# The public module path.
InferenceGateway.__module__ = "bizra"
InferenceResponse.__module__ = "bizra"
