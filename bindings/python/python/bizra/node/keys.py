"""API keys with budgets, for applications that serve several users."""

import json
from typing import Any, Dict, List

from bizra import _native
from bizra.node.call import Api, answer, segment


class Keys:
    """API keys of a node. Use ``node.inference.with_key(secret)`` to send requests with one."""

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)
        self._port = node

    def create(self, name: str, **limits: Any) -> str:
        """Creates an API key and returns its secret, which the node does not store.

        ``name`` is a new account (``alice``), or a further key of one (``alice:agent``).
        The limits are ``models``, ``tokens_per_day``, ``requests_per_minute``, ``expires`` (RFC
        3339), ``fallback_model``, ``priority`` (1 to 10) and ``allowed_members`` (node ids). An
        omitted limit does not apply.
        """
        return str(self._port.create_key(name, json.dumps(limits)).wait())

    async def acreate(self, name: str, **limits: Any) -> str:
        """Async version of ``create``."""
        return str(await answer(self._port.create_key(name, json.dumps(limits))))

    def list(self) -> List[Dict[str, Any]]:
        """Lists the accounts.

        Each has ``name``, ``limits``, ``expired``, ``suspended``, ``tokens_today``,
        ``tokens_reserved`` and ``keys``, which is empty if all are revoked.
        """
        return self._api.get("keys", None).wait()["keys"]

    async def alist(self) -> List[Dict[str, Any]]:
        """Async version of ``list``."""
        return (await answer(self._api.get("keys", None)))["keys"]

    def rotate(self, name: str) -> str:
        """Replaces the secret of a key and returns the new one. Data, limits and usage stay."""
        return str(self._api.post(f"keys/{segment(name)}/rotate", None).wait()["secret"])

    async def arotate(self, name: str) -> str:
        """Async version of ``rotate``."""
        rotated = await answer(self._api.post(f"keys/{segment(name)}/rotate", None))
        return str(rotated["secret"])

    def revoke(self, name: str) -> None:
        """Revokes a key, or all keys of an account, with immediate effect. No data is deleted."""
        self._api.delete(f"keys/{segment(name)}", None).wait()

    async def arevoke(self, name: str) -> None:
        """Async version of ``revoke``."""
        await answer(self._api.delete(f"keys/{segment(name)}", None))
