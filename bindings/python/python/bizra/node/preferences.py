"""Preference API of the embedded node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Dict, List, Optional

from bizra import _native
from bizra.node.call import Api, answer, segment
from bizra.node.types import from_json


@dataclass(frozen=True)
class Preference:
    """An observed preference value with its confidence."""

    #: Preference type: language, style, verbosity, code_style or custom.
    type: str
    #: The name of a custom preference, or None.
    key: Optional[str]
    #: Preferred value.
    value: str
    #: Confidence, 0 to 1; starts at 0.5.
    confidence: float
    #: Number of observations.
    observations: int
    #: Whether it is included in system prompts, which takes a confidence of 0.7.
    active: bool
    #: Time of the last observation, RFC 3339 in UTC.
    observed_at: str


class Preferences:
    """Learns users' response preferences and renders them for system prompts.

    A subject is a user's name: 1 to 64 letters, digits, ``.``, ``_`` and ``-``. It never appears in
    a prompt. Changes are persisted before the call returns. Every method waits at most ``timeout``
    seconds, by default ``http.request_seconds`` (30).
    """

    def __init__(self, node: _native.NodePort) -> None:
        self._api = Api(node)

    def observe(
        self,
        subject: str,
        type: str,
        value: str,
        key: Optional[str] = None,
        *,
        timeout: Optional[float] = None,
    ) -> Preference:
        """Records that a subject chose a value. Not idempotent: every observation counts.

        ``type`` is language, style, verbosity or code_style, which have fixed vocabularies; or
        custom, with a ``key`` and a value of at most three plain words each.

        Raises :class:`bizra.InvalidInput` for an invalid value, :class:`bizra.Forbidden` for one
        that looks like an instruction, a secret or personal data, and :class:`bizra.Unavailable`
        with the code ``ACTOR_DOWN`` if the actor crashed; the call is not retried.
        """
        body = {"subject": subject, "type": type, "key": key, "value": value}
        call = self._api.post("preferences/observe", timeout, **body)
        return from_json(Preference, call.wait())

    async def aobserve(
        self,
        subject: str,
        type: str,
        value: str,
        key: Optional[str] = None,
        *,
        timeout: Optional[float] = None,
    ) -> Preference:
        """Async version of :meth:`observe`."""
        body = {"subject": subject, "type": type, "key": key, "value": value}
        call = self._api.post("preferences/observe", timeout, **body)
        return from_json(Preference, await answer(call))

    def list(self, subject: str, *, timeout: Optional[float] = None) -> List[Preference]:
        """Lists all observed values of a subject, by type, the active one first."""
        call = self._api.get(f"preferences/of/{segment(subject)}", timeout)
        return [from_json(Preference, it) for it in call.wait()["preferences"]]

    async def alist(self, subject: str, *, timeout: Optional[float] = None) -> List[Preference]:
        """Async version of :meth:`list`."""
        call = self._api.get(f"preferences/of/{segment(subject)}", timeout)
        return [from_json(Preference, it) for it in (await answer(call))["preferences"]]

    def subjects(
        self,
        limit: int = 50,
        *,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Dict[str, Any]]:
        """Lists the subjects that have preferences, sorted by name: subject, values, active.

        ``limit`` is 1 to 100 entries; ``after`` is the last subject of the previous page.
        """
        call = self._api.page("preferences", timeout, limit, after=after)
        return call.wait()["subjects"]

    async def asubjects(
        self,
        limit: int = 50,
        *,
        after: Optional[str] = None,
        timeout: Optional[float] = None,
    ) -> List[Dict[str, Any]]:
        """Async version of :meth:`subjects`."""
        call = self._api.page("preferences", timeout, limit, after=after)
        return (await answer(call))["subjects"]

    def forget(
        self,
        subject: str,
        type: Optional[str] = None,
        key: Optional[str] = None,
        *,
        timeout: Optional[float] = None,
    ) -> int:
        """Deletes all preferences of a subject, or only one type or one custom preference.

        Returns the number of deleted values.
        """
        call = self._api.post("preferences/forget", timeout, subject=subject, type=type, key=key)
        return call.wait()["forgotten"]

    async def aforget(
        self,
        subject: str,
        type: Optional[str] = None,
        key: Optional[str] = None,
        *,
        timeout: Optional[float] = None,
    ) -> int:
        """Async version of :meth:`forget`."""
        call = self._api.post("preferences/forget", timeout, subject=subject, type=type, key=key)
        return (await answer(call))["forgotten"]

    def apply(
        self, subject: str, system: Optional[str] = None, *, timeout: Optional[float] = None
    ) -> Optional[str]:
        """Returns ``system`` with the subject's active preferences appended; None if both are
        empty.

        Values are inserted into fixed sentence templates, at most 16 and 1 KiB in total, so that no
        value acts as an instruction by itself.
        """
        call = self._api.post("preferences/apply", timeout, subject=subject, system=system)
        return call.wait()["system"]

    async def aapply(
        self, subject: str, system: Optional[str] = None, *, timeout: Optional[float] = None
    ) -> Optional[str]:
        """Async version of :meth:`apply`."""
        call = self._api.post("preferences/apply", timeout, subject=subject, system=system)
        return (await answer(call))["system"]
