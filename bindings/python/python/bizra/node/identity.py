"""Identity and signing API of the embedded node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Dict, List, Optional, Sequence, Tuple

from bizra import _native
from bizra._native import NodeId
from bizra.node.call import Api, answer
from bizra.node.types import Data, NodeIdLike, from_json, hex_of, listed

#: A message, the signature in hex, and the public key in hex.
Claim = Tuple[Data, str, str]


@dataclass(frozen=True)
class IdentityInfo:
    """Public information about one identity of a node. Excludes the secret key."""

    #: Node id of the identity.
    node_id: NodeId
    #: Public key, 64 hex digits.
    public_key: str
    #: User-assigned label, or None.
    label: Optional[str]
    #: Whether this is the active signing identity.
    active: bool
    #: Rotation record if another key replaced this one, or None.
    rotation: Optional[Dict[str, Any]]


def _parse_info(data: Dict[str, Any]) -> IdentityInfo:
    return from_json(IdentityInfo, {"rotation": None, **data}, node_id=NodeId(data["node_id"]))


class Identity:
    """Manages a node's keys: signs with the active one, and verifies signatures of any key.

    A batch is one message to the identity actor and has at most 1024 items. Every method waits at
    most ``timeout`` seconds, by default ``http.request_seconds`` (30), and then raises
    :class:`bizra.Timeout`. Raises :class:`bizra.Unavailable` if the node is not running.
    """

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)
        self._port = node.identity

    @property
    def node_id(self) -> NodeId:
        """Node id of the active identity. Each access calls :meth:`active`."""
        return self.active().node_id

    @property
    def public_key(self) -> str:
        """Public key of the active identity, 64 hex digits. Each access calls :meth:`active`."""
        return self.active().public_key

    def active(self, *, timeout: Optional[float] = None) -> IdentityInfo:
        """Returns the active signing identity."""
        return self.list(timeout=timeout)[0]

    async def aactive(self, *, timeout: Optional[float] = None) -> IdentityInfo:
        """Async version of :meth:`active`."""
        return (await self.alist(timeout=timeout))[0]

    def list(self, *, timeout: Optional[float] = None) -> List[IdentityInfo]:
        """Lists all identities of the node, the active one first."""
        call = self._api.get("identity", timeout)
        return [_parse_info(it) for it in call.wait()["identities"]]

    async def alist(self, *, timeout: Optional[float] = None) -> List[IdentityInfo]:
        """Async version of :meth:`list`."""
        call = self._api.get("identity", timeout)
        return [_parse_info(it) for it in (await answer(call))["identities"]]

    def sign(self, message: Data, *, timeout: Optional[float] = None) -> str:
        """Signs the domain-separated digest of a message, as :meth:`bizra.NodeIdentity.sign` does.

        Returns 128 hex digits.
        """
        return self._port.sign([message], timeout).wait()[0]

    async def asign(self, message: Data, *, timeout: Optional[float] = None) -> str:
        """Async version of :meth:`sign`."""
        return (await answer(self._port.sign([message], timeout)))[0]

    def sign_many(
        self, messages: Sequence[Data], *, timeout: Optional[float] = None
    ) -> List[str]:
        """Signs up to 1024 messages with the same key and returns the signatures in order."""
        return self._port.sign(listed(messages), timeout).wait()

    async def asign_many(
        self, messages: Sequence[Data], *, timeout: Optional[float] = None
    ) -> List[str]:
        """Async version of :meth:`sign_many`."""
        return await answer(self._port.sign(listed(messages), timeout))

    def verify(
        self,
        message: Data,
        signature: str,
        public_key: str,
        *,
        timeout: Optional[float] = None,
    ) -> bool:
        """Whether the signature is valid for the message and key, by strict Ed25519 verification.

        False for a malformed signature (128 hex digits expected) or key (64).
        """
        claims = [(message, signature, public_key)]
        return self._port.verify(claims, timeout).wait()[0] is None

    async def averify(
        self,
        message: Data,
        signature: str,
        public_key: str,
        *,
        timeout: Optional[float] = None,
    ) -> bool:
        """Async version of :meth:`verify`."""
        claims = [(message, signature, public_key)]
        return (await answer(self._port.verify(claims, timeout)))[0] is None

    def verify_many(
        self, claims: Sequence[Claim], *, timeout: Optional[float] = None
    ) -> List[bool]:
        """Verifies up to 1024 (message, signature, public key) triples; results are in order."""
        return [error is None for error in self._port.verify(listed(claims), timeout).wait()]

    async def averify_many(
        self, claims: Sequence[Claim], *, timeout: Optional[float] = None
    ) -> List[bool]:
        """Async version of :meth:`verify_many`."""
        verdicts = await answer(self._port.verify(listed(claims), timeout))
        return [error is None for error in verdicts]

    def generate(
        self,
        label: Optional[str] = None,
        *,
        activate: bool = True,
        timeout: Optional[float] = None,
    ) -> IdentityInfo:
        """Generates a key, which becomes the signing identity unless ``activate`` is False.

        Existing identities are retained. ``label`` has 1 to 64 characters. A node stores up to 64
        identities; more raise :class:`bizra.Unavailable` with the code ``KEYSTORE_FULL``. Not
        retried if the actor crashes: that raises ``ACTOR_DOWN``, and :meth:`list` shows whether the
        key was created.
        """
        call = self._api.post("identity/generate", timeout, label=label, activate=activate)
        return _parse_info(call.wait())

    async def agenerate(
        self,
        label: Optional[str] = None,
        *,
        activate: bool = True,
        timeout: Optional[float] = None,
    ) -> IdentityInfo:
        """Async version of :meth:`generate`."""
        call = self._api.post("identity/generate", timeout, label=label, activate=activate)
        return _parse_info(await answer(call))

    def activate(
        self, node_id: NodeIdLike, *, timeout: Optional[float] = None
    ) -> IdentityInfo:
        """Makes another identity of this node the signing identity.

        Raises :class:`bizra.NotFound` for an unknown identity.
        """
        call = self._api.post("identity/activate", timeout, node_id=hex_of(node_id))
        return _parse_info(call.wait())

    async def aactivate(
        self, node_id: NodeIdLike, *, timeout: Optional[float] = None
    ) -> IdentityInfo:
        """Async version of :meth:`activate`."""
        call = self._api.post("identity/activate", timeout, node_id=hex_of(node_id))
        return _parse_info(await answer(call))
