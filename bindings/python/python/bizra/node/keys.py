"""API keys with budgets, for programs that serve several people."""

import json
from typing import Any, Dict, List

from bizra import _native
from bizra.node.call import answer


class Keys:
    """The keys of a node. ``node.inference.with_key(secret)`` asks in the name of one."""

    def __init__(self, port: _native.KeysPort) -> None:
        self._port = port

    def create(self, name: str, **terms: Any) -> str:
        """Makes a key and returns its secret, which the node does not keep.

        The terms are ``models``, ``tokens_per_day``, ``requests_per_minute``, ``expires`` (RFC 3339),
        ``fallback_model``, ``priority`` (1 to 10) and ``allowed_members`` (node ids). What is left out has
        no limit.
        """
        return str(self._port.create(name, json.dumps(terms)).wait()["secret"])

    async def acreate(self, name: str, **terms: Any) -> str:
        """As ``create``."""
        return str((await answer(self._port.create(name, json.dumps(terms))))["secret"])

    def list(self) -> List[Dict[str, Any]]:
        """Each key's ``name``, ``terms``, ``expired``, ``suspended``, ``tokens_today``, ``tokens_reserved``."""
        return self._port.list().wait()

    async def alist(self) -> List[Dict[str, Any]]:
        """As ``list``."""
        return await answer(self._port.list())

    def revoke(self, name: str) -> None:
        """Ends a key at once."""
        self._port.revoke(name).wait()

    async def arevoke(self, name: str) -> None:
        """As ``revoke``."""
        await answer(self._port.revoke(name))
