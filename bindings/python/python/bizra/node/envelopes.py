"""Envelope API of the embedded node."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any, Dict, List, Optional, Sequence, Tuple, Union

from bizra import _native
from bizra._native import PCIEnvelope, Verification
from bizra.node.call import Api, answer
from bizra.node.types import EnvelopeLike, NodeIdLike, hex_of, listed

#: Provenance entry: an envelope, or its id and content hash.
Parent = Union[PCIEnvelope, Tuple[str, str]]


class Envelopes:
    """Creates envelopes with the node's key, verifies envelopes from any sender, and records them.

    A created envelope is persisted before it is returned. Every method waits at most ``timeout``
    seconds, by default ``http.request_seconds`` (30).
    """

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)
        self._port = node.envelopes

    def create(
        self,
        payload: Any,
        ttl: int = 3600,
        provenance: Sequence[Parent] = (),
        *,
        audience: Optional[NodeIdLike] = None,
        timeout: Optional[float] = None,
    ) -> PCIEnvelope:
        """Seals a payload under the constitution in force.

        ``payload`` is any JSON-serializable object (I-JSON: integers within 2**53 - 1; at most 1
        MiB and 64 levels); a str becomes a JSON string. ``ttl`` is 1 to 3600 seconds.
        ``provenance`` lists up to 64 parents. ``audience`` is the only node that may consume it.

        Raises :class:`bizra.InvalidInput` for an invalid argument, and :class:`bizra.Unavailable`
        with the code ``DISK_FULL`` if the envelope could not be stored.
        """
        return self._create(payload, ttl, provenance, audience, timeout).wait()

    async def acreate(
        self,
        payload: Any,
        ttl: int = 3600,
        provenance: Sequence[Parent] = (),
        *,
        audience: Optional[NodeIdLike] = None,
        timeout: Optional[float] = None,
    ) -> PCIEnvelope:
        """Async version of :meth:`create`."""
        return await answer(self._create(payload, ttl, provenance, audience, timeout))

    def _create(
        self,
        payload: Any,
        ttl: int,
        provenance: Sequence[Parent],
        audience: Optional[NodeIdLike],
        timeout: Optional[float],
    ) -> "_native.Call[PCIEnvelope]":
        parents = [
            (it.id, it.content_hash) if isinstance(it, PCIEnvelope) else it for it in provenance
        ]
        node = None if audience is None else hex_of(audience)
        return self._port.create(json.dumps(payload), ttl, parents, node, timeout)

    def verify(
        self, envelope: EnvelopeLike, *, fresh: bool = True, timeout: Optional[float] = None
    ) -> Verification:
        """Verifies an envelope without consuming it. The result is truthy if it is valid.

        Detects replays and reports parents unknown to this node. Never raises for bad data.
        Pass ``fresh=False`` to accept an envelope past its TTL, such as that of a stored answer.
        """
        return self._port.verify([_serialize(envelope)], fresh, timeout).wait()[0]

    async def averify(
        self, envelope: EnvelopeLike, *, fresh: bool = True, timeout: Optional[float] = None
    ) -> Verification:
        """Async version of :meth:`verify`."""
        return (await answer(self._port.verify([_serialize(envelope)], fresh, timeout)))[0]

    def verify_many(
        self,
        envelopes: Sequence[EnvelopeLike],
        *,
        fresh: bool = True,
        timeout: Optional[float] = None,
    ) -> List[Verification]:
        """Verifies a batch of up to 1024 envelopes, 64 MiB in total, each independently."""
        items = [_serialize(envelope) for envelope in listed(envelopes)]
        return self._port.verify(items, fresh, timeout).wait()

    async def averify_many(
        self,
        envelopes: Sequence[EnvelopeLike],
        *,
        fresh: bool = True,
        timeout: Optional[float] = None,
    ) -> List[Verification]:
        """Async version of :meth:`verify_many`."""
        items = [_serialize(envelope) for envelope in listed(envelopes)]
        return await answer(self._port.verify(items, fresh, timeout))

    def consume(self, envelope: EnvelopeLike, *, timeout: Optional[float] = None) -> Verification:
        """Verifies an envelope and accepts it once; a second attempt gives ``RejectReplay``.

        The acceptance is persisted before the call returns. Not retried if the actor crashes: that
        raises :class:`bizra.Unavailable`, and the envelope may have been accepted.
        """
        return self._port.consume(_serialize(envelope), timeout).wait()[0]

    async def aconsume(
        self, envelope: EnvelopeLike, *, timeout: Optional[float] = None
    ) -> Verification:
        """Async version of :meth:`consume`."""
        return (await answer(self._port.consume(_serialize(envelope), timeout)))[0]

    def get(self, id: str, *, timeout: Optional[float] = None) -> Optional[PCIEnvelope]:
        """Returns the envelope with this id, or None unless this node created and still stores it.

        The id is ``pci_`` and 32 hex digits.
        """
        return self._port.get(id, timeout).wait()

    async def aget(self, id: str, *, timeout: Optional[float] = None) -> Optional[PCIEnvelope]:
        """Async version of :meth:`get`."""
        return await answer(self._port.get(id, timeout))

    def log(
        self,
        limit: int = 50,
        *,
        since: Optional[datetime] = None,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Dict[str, Any]]:
        """Lists this node's envelopes, newest first: id, timestamp, content hash, constitution,
        key.

        ``limit`` is 1 to 1000 entries. ``since`` is a timezone-aware datetime. ``after`` is the id
        of the last entry of the previous page.
        """
        call = self._api.page("pci/envelopes", timeout, limit, since=_rfc3339(since), after=after)
        return call.wait()["envelopes"]

    async def alog(
        self,
        limit: int = 50,
        *,
        since: Optional[datetime] = None,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Dict[str, Any]]:
        """Async version of :meth:`log`."""
        call = self._api.page("pci/envelopes", timeout, limit, since=_rfc3339(since), after=after)
        return (await answer(call))["envelopes"]


def _serialize(envelope: EnvelopeLike) -> Union[bytes, str]:
    if isinstance(envelope, PCIEnvelope):
        return envelope.to_json()
    return json.dumps(envelope) if isinstance(envelope, dict) else envelope


def _rfc3339(since: Optional[datetime]) -> Optional[str]:
    if since is None:
        return None
    if since.tzinfo is None:
        raise ValueError("since has no time zone")
    return since.isoformat()
