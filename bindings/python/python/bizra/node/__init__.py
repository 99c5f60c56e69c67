"""Embedded node: a supervisor and its actors, running in this process."""

from __future__ import annotations

import atexit
import json
import os
from dataclasses import dataclass
from typing import Any, Dict, List, Mapping, Optional, Union

from bizra import _native
from bizra.node.call import Api, answer, segment, wake
from bizra.node.envelopes import Envelopes
from bizra.node.federation import Federation
from bizra.node.gates import Gates
from bizra.node.identity import Identity, IdentityInfo
from bizra.node.inference import (
    Answer,
    Attempt,
    Inference,
    Model,
    Recommendation,
    Stream,
)
from bizra.node.keys import Keys
from bizra.node.preferences import Preference, Preferences
from bizra.node.patterns import Embedder, Learned, Lesson, Pattern, Patterns, SignedFeedback
from bizra.node.types import from_json

__all__ = [
    "ActorInfo",
    "Answer",
    "Attempt",
    "Embedder",
    "Envelopes",
    "Federation",
    "Gates",
    "Identity",
    "IdentityInfo",
    "Inference",
    "Keys",
    "Learned",
    "Lesson",
    "Model",
    "Node",
    "Pattern",
    "Patterns",
    "Preference",
    "Preferences",
    "Recommendation",
    "SignedFeedback",
    "Stream",
]

#: Seconds that interpreter exit waits for nodes to stop. A node still running then ends with the
#: process, as if killed, which loses no acknowledged write.
_EXIT_SECONDS = 10.0

atexit.register(_native.stop_all, _EXIT_SECONDS)


@dataclass(frozen=True)
class ActorInfo:
    """State of an actor and its children in the supervision tree."""

    #: Actor name, unique within the node.
    name: str
    #: waiting, starting, running, overdue, stopping, restarting, failed or stopped.
    state: str
    #: Number of times the actor has been started.
    incarnation: int
    #: Seconds since this incarnation started, or None.
    uptime_seconds: Optional[float]
    #: Number of restarts.
    restarts: int
    #: Messages waiting or being handled.
    queue_depth: int
    #: Mailbox capacity.
    queue_depth_max: int
    #: Whether the node terminates when this actor exhausts its restart budget.
    critical: bool
    #: Last failure, with class, reason and at_ms; None if it never failed.
    last_failure: Optional[Dict[str, Any]]
    #: Supervised actors, in start order.
    children: List["ActorInfo"]


def _parse_actor(data: Dict[str, Any]) -> ActorInfo:
    return from_json(ActorInfo, data, children=[_parse_actor(child) for child in data["children"]])


class Node:
    """A node that runs in this process, on its own threads, until it is stopped.

    ``data_dir`` stores keys, envelopes and consensus decisions. Only one node at a time can use it,
    whether embedded or run by ``bizra-api``. Without it, and without ``node.data_dir`` in the
    configuration, the node uses a new temporary directory that only this user can read, **and that
    is deleted, including the keys, when the node stops**. ``Node("~/.bizra")`` uses the same
    persistent directory as ``bizra-api``.

    ``config`` is the path of a TOML file, or a dictionary of its sections: ``{"http": {"port":
    0}}``. None values count as omitted. Unlike ``bizra-api``, an embedded node reads no environment
    variable (except HOME, for ``~``) and no file that you did not specify.

    With ``http=True`` the node also serves HTTP as configured, at :attr:`address`; the token for
    privileged calls is in ``api-token`` in the data directory. Without ``http`` no other process
    can call it.

    Every call has a blocking form that releases the GIL (Ctrl-C cancels it) and an asyncio form
    whose name starts with ``a`` (cancelling it cancels the work). Calls beyond an actor's
    concurrency limit are queued, up to 65536. If an actor crashes during a call, the call is
    retried after the restart; a call that is not idempotent raises :class:`bizra.Unavailable` with
    the code ``ACTOR_DOWN`` instead. Nodes in one process are independent of each other.

    A node stops at the end of ``with`` or ``async with``, on :meth:`stop`, when it and its
    components are no longer referenced, and at interpreter exit, which waits up to ten seconds. A
    process forked after a node was started can neither use that node nor start one: both raise
    :class:`bizra.Unavailable` with the code ``FORKED``. Use the ``spawn`` start method.

    Raises :class:`bizra.InvalidInput` with the code ``CONFIG`` for an invalid configuration, and
    :class:`bizra.Unavailable` if the node fails to start: ``DATA_DIR`` if its directory is in use.
    """

    #: Signing keys and signature verification.
    identity: Identity
    #: Gate checks of content.
    gates: Gates
    #: Envelope creation, verification and lookup.
    envelopes: Envelopes
    #: Text generation.
    inference: Inference
    #: Peers and consensus proposals.
    federation: Federation
    #: Pattern memory.
    patterns: Patterns
    #: Learned user preferences.
    preferences: Preferences
    #: API keys with budgets.
    keys: Keys

    def __init__(
        self,
        data_dir: Union[None, str, "os.PathLike[str]"] = None,
        config: Union[None, str, "os.PathLike[str]", Mapping[str, Any]] = None,
        http: bool = False,
    ) -> None:
        self._attach(_start(data_dir, config, http).wait())

    @classmethod
    async def astart(
        cls,
        data_dir: Union[None, str, "os.PathLike[str]"] = None,
        config: Union[None, str, "os.PathLike[str]", Mapping[str, Any]] = None,
        http: bool = False,
    ) -> "Node":
        """Starts a node without blocking the event loop. Takes the arguments of ``Node(...)``."""
        node = cls.__new__(cls)
        node._attach(await answer(_start(data_dir, config, http)))
        return node

    def _attach(self, port: _native.NodePort) -> None:
        self._port = port
        self._api = Api(port)
        self.identity = Identity(port)
        self.gates = Gates(port)
        self.envelopes = Envelopes(port)
        self.inference = Inference(self._api, port.inference)
        self.federation = Federation(port)
        self.patterns = Patterns(port)
        self.keys = Keys(port)
        self.preferences = Preferences(port)

    @property
    def data_dir(self) -> str:
        """Path of the data directory."""
        return str(self._port.data_dir)

    @property
    def is_temporary(self) -> bool:
        """Whether the data directory is deleted when the node stops."""
        return self._port.is_temporary

    @property
    def is_running(self) -> bool:
        """Whether the node accepts calls: it has neither stopped nor terminated on its own."""
        return self._port.is_running

    @property
    def address(self) -> Optional[str]:
        """HTTP listen address as ``host:port``; None without ``http``."""
        address = self._port.address
        if address is None:
            return None
        host, port = address
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def actors(self, *, timeout: Optional[float] = None) -> List[ActorInfo]:
        """Returns the supervision tree: the children of the root, in start order."""
        return [_parse_actor(it) for it in self._api.get("actors", timeout).wait()["actors"]]

    async def aactors(self, *, timeout: Optional[float] = None) -> List[ActorInfo]:
        """Async version of :meth:`actors`."""
        return [
            _parse_actor(it) for it in (await answer(self._api.get("actors", timeout)))["actors"]
        ]

    def stop_actor(
        self, name: str, kind: str = "error", *, timeout: Optional[float] = None
    ) -> None:
        """Injects a fault into an actor, which its supervisor then restarts.

        ``kind`` is ``error`` or, with ``chaos.enabled`` in the configuration, ``panic``, ``stop``,
        ``kill`` or ``freeze``. Returns once the fault is dispatched. Restarts have a budget
        (``supervisor.max_restarts``, 5 in 10 s); the node terminates if a critical actor exhausts
        it.

        Raises :class:`bizra.NotFound` if no actor has that name.
        """
        self._api.post(f"actors/{segment(name)}/stop", timeout, kind=kind).wait()

    async def astop_actor(
        self, name: str, kind: str = "error", *, timeout: Optional[float] = None
    ) -> None:
        """Async version of :meth:`stop_actor`."""
        await answer(self._api.post(f"actors/{segment(name)}/stop", timeout, kind=kind))

    def stop(self) -> None:
        """Shuts the node down gracefully and waits. Accepted calls finish; streams are cut off.

        Takes at most ``supervisor.shutdown_seconds`` (312); actors still running then are killed.
        Later calls raise :class:`bizra.Unavailable` with the code ``NODE_STOPPED``. Idempotent.
        """
        self._port.stop().wait()

    async def astop(self) -> None:
        """Async version of :meth:`stop`. The node stops even if this is cancelled."""
        await answer(self._port.stop())

    def __enter__(self) -> "Node":
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    async def __aenter__(self) -> "Node":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.astop()

    def __repr__(self) -> str:
        state = "running" if self.is_running else "stopped"
        return f"<bizra.Node {state} in {self.data_dir!r}>"


# The public module path.
Node.__module__ = "bizra"


def _start(
    data_dir: Union[None, str, "os.PathLike[str]"],
    config: Union[None, str, "os.PathLike[str]", Mapping[str, Any]],
    http: bool,
) -> "_native.Call[_native.NodePort]":
    folder = None if data_dir is None else os.fspath(data_dir)
    if config is None or isinstance(config, (str, os.PathLike)):
        path = None if config is None else os.fspath(config)
        return _native.start_node(None, path, folder, http, wake)
    values = json.dumps(_without_none(config), default=os.fspath)
    return _native.start_node(values, None, folder, http, wake)


def _without_none(values: Mapping[str, Any]) -> Dict[str, Any]:
    """Removes None values recursively, because TOML has no null."""
    return {
        key: _without_none(value) if isinstance(value, Mapping) else value
        for key, value in values.items()
        if value is not None
    }
