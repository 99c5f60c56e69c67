"""Gate API of the embedded node."""

from __future__ import annotations

from typing import Any, Dict, List, Optional, Sequence, Union

from bizra import _native
from bizra._native import GateReceipt
from bizra.node.call import Api, answer
from bizra.node.types import Data, listed

#: One score for all contents, or one for each.
Scores = Union[None, float, Sequence[Optional[float]]]


class Gates:
    """Checks content against the constitution that the node enforces.

    Content is bytes or text of at most 1 MiB; with ``content_type="json"`` it is parsed as JSON.
    Scores are claims from 0 to 1: a claim can lower a measured score but never raise it, and is
    used if nothing can be measured. ``profile`` selects the gates: ``check``, ``peer-message``,
    ``inference-input``, ``inference-output`` or ``proposal``. ``sources`` are up to 32 texts that
    should support the content. Checks have no side effects and apply no penalties.

    Every method waits at most ``timeout`` seconds, by default ``http.request_seconds`` (30). A
    rejection is returned in the receipt, not raised.
    """

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)
        self._port = node.gates

    def check(
        self,
        content: Data,
        snr_score: Optional[float] = None,
        ihsan_score: Optional[float] = None,
        *,
        content_type: str = "text",
        profile: str = "check",
        sources: Sequence[str] = (),
        timeout: Optional[float] = None,
    ) -> GateReceipt:
        """Checks content. The receipt is truthy if no strict gate rejected it."""
        return self.check_many(
            [content],
            snr_score,
            ihsan_score,
            content_type=content_type,
            profile=profile,
            sources=sources,
            timeout=timeout,
        )[0]

    async def acheck(
        self,
        content: Data,
        snr_score: Optional[float] = None,
        ihsan_score: Optional[float] = None,
        *,
        content_type: str = "text",
        profile: str = "check",
        sources: Sequence[str] = (),
        timeout: Optional[float] = None,
    ) -> GateReceipt:
        """Async version of :meth:`check`."""
        receipts = await self.acheck_many(
            [content],
            snr_score,
            ihsan_score,
            content_type=content_type,
            profile=profile,
            sources=sources,
            timeout=timeout,
        )
        return receipts[0]

    def check_many(
        self,
        contents: Sequence[Data],
        snr_score: Scores = None,
        ihsan_score: Scores = None,
        *,
        content_type: str = "text",
        profile: str = "check",
        sources: Sequence[str] = (),
        timeout: Optional[float] = None,
    ) -> List[GateReceipt]:
        """Checks a batch of up to 1024 contents, each as :meth:`check` would.

        Each score argument is a single value for all contents, or a list with one per content.
        """
        return self._port.check(
            listed(contents),
            snr_score,
            ihsan_score,
            content_type,
            profile,
            list(sources),
            timeout,
        ).wait()

    async def acheck_many(
        self,
        contents: Sequence[Data],
        snr_score: Scores = None,
        ihsan_score: Scores = None,
        *,
        content_type: str = "text",
        profile: str = "check",
        sources: Sequence[str] = (),
        timeout: Optional[float] = None,
    ) -> List[GateReceipt]:
        """Async version of :meth:`check_many`."""
        call = self._port.check(
            listed(contents),
            snr_score,
            ihsan_score,
            content_type,
            profile,
            list(sources),
            timeout,
        )
        return await answer(call)

    def constitution(self, *, timeout: Optional[float] = None) -> Dict[str, Any]:
        """Returns the constitution in force, in the format of ``GET /api/v1/constitution``."""
        return self._api.get("constitution", timeout).wait()

    async def aconstitution(self, *, timeout: Optional[float] = None) -> Dict[str, Any]:
        """Async version of :meth:`constitution`."""
        return await answer(self._api.get("constitution", timeout))
