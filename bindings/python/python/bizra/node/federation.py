"""Federation API of the embedded node."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Dict, List, Optional, Sequence

from bizra import _native
from bizra._errors import NotFound
from bizra.node.call import Api, answer, segment, time_left
from bizra.node.types import NodeIdLike, hex_of, number, vector


class Federation:
    """Peers and consensus of a node. A node without a federation decides alone.

    Every method waits at most ``timeout`` seconds, by default ``http.request_seconds`` (30).
    Dictionaries have the same keys as in the HTTP API.
    """

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)

    def status(self, *, timeout: Optional[float] = None) -> Dict[str, Any]:
        """Returns the node's federation and consensus status.

        ``connected`` is whether a peer-to-peer socket is open, ``mode`` is ``solo`` for a
        standalone node, ``quorum`` is the number of ``validators`` needed to decide,
        ``consensus_height`` is the height of the last decision, and ``pattern_count`` is the number
        of decided patterns.
        """
        status = self._api.get("federation/status", timeout).wait()
        return {**status, "pattern_count": status["decided_count"]}

    async def astatus(self, *, timeout: Optional[float] = None) -> Dict[str, Any]:
        """Async version of :meth:`status`."""
        status = await answer(self._api.get("federation/status", timeout))
        return {**status, "pattern_count": status["decided_count"]}

    def peers(self, *, timeout: Optional[float] = None) -> List[Dict[str, Any]]:
        """Lists the known peers."""
        return self._api.get("federation/peers", timeout).wait()["peers"]

    async def apeers(self, *, timeout: Optional[float] = None) -> List[Dict[str, Any]]:
        """Async version of :meth:`peers`."""
        return (await answer(self._api.get("federation/peers", timeout)))["peers"]

    def propose(
        self,
        pattern_id: str,
        pattern_embedding: Sequence[float],
        confidence: float,
        content: Optional[str] = None,
        *,
        source_node: Optional[NodeIdLike] = None,
        timeout: Optional[float] = None,
    ) -> Dict[str, Any]:
        """Signs a pattern, checks it with the gates, and proposes it for consensus.

        ``pattern_id`` has 1 to 128 letters, digits, ``.``, ``_``, ``:`` and ``-``;
        ``pattern_embedding`` 1 to 4096 numbers of magnitude up to 1e6; ``confidence`` is 0.95 to 1;
        ``content`` has at most 16 KiB. ``source_node`` is the node that observed the pattern, by
        default this one.

        Returns ``proposal_id``, ``status`` (``committed``, ``pending`` or ``expired``), the votes
        and the ``height`` of the decision. Idempotent. Raises :class:`bizra.GateRejected` if the
        gates reject it, with the proposal and the receipt in its details, and
        :class:`bizra.InvalidInput` for a value out of range.
        """
        remaining = time_left(timeout)
        if source_node is None:
            identity = self._api.get("identity", timeout).wait()["identities"][0]
            source_node = str(identity["node_id"])
        body = _proposal_body(pattern_id, pattern_embedding, confidence, content, source_node)
        return self._api.post("federation/propose", remaining(), **body).wait()

    async def apropose(
        self,
        pattern_id: str,
        pattern_embedding: Sequence[float],
        confidence: float,
        content: Optional[str] = None,
        *,
        source_node: Optional[NodeIdLike] = None,
        timeout: Optional[float] = None,
    ) -> Dict[str, Any]:
        """Async version of :meth:`propose`."""
        remaining = time_left(timeout)
        if source_node is None:
            identity = (await answer(self._api.get("identity", timeout)))["identities"][0]
            source_node = str(identity["node_id"])
        body = _proposal_body(pattern_id, pattern_embedding, confidence, content, source_node)
        return await answer(self._api.post("federation/propose", remaining(), **body))

    def proposal(
        self, proposal_id: str, *, timeout: Optional[float] = None
    ) -> Optional[Dict[str, Any]]:
        """Returns the full record of a proposal with its certificate; None if it is not stored."""
        with suppress(NotFound):
            call = self._api.get(f"federation/proposals/{segment(proposal_id)}", timeout)
            return call.wait()
        return None

    async def aproposal(
        self, proposal_id: str, *, timeout: Optional[float] = None
    ) -> Optional[Dict[str, Any]]:
        """Async version of :meth:`proposal`."""
        with suppress(NotFound):
            call = self._api.get(f"federation/proposals/{segment(proposal_id)}", timeout)
            return await answer(call)
        return None

    def proposals(
        self,
        limit: int = 50,
        *,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Dict[str, Any]]:
        """Lists proposals, newest first, without embeddings and contents.

        ``limit`` is 1 to 100 entries; ``after`` is the id of the last entry of the previous page.
        """
        call = self._api.page("federation/proposals", timeout, limit, after=after)
        return call.wait()["proposals"]

    async def aproposals(
        self,
        limit: int = 50,
        *,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Dict[str, Any]]:
        """Async version of :meth:`proposals`."""
        call = self._api.page("federation/proposals", timeout, limit, after=after)
        return (await answer(call))["proposals"]


def _proposal_body(
    id: str,
    embedding: Sequence[float],
    confidence: float,
    content: Optional[str],
    source: NodeIdLike,
) -> Dict[str, Any]:
    return {
        "pattern_id": id,
        "pattern_embedding": vector("pattern_embedding", embedding),
        "confidence": number(confidence),
        "content": content,
        "source_node": hex_of(source),
    }
