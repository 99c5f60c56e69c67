"""Exceptions of this package.

All of them are a :class:`SovereignError`, which is a ``RuntimeError``.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

__all__ = [
    "NativeUnavailable",
    "PipelineStateError",
    "PrivateFileError",
    "RustAPIError",
    "RustUnreachable",
    "SigningUnavailable",
    "SovereignError",
]


class SovereignError(RuntimeError):
    """The base of every error of this package."""


class NativeUnavailable(SovereignError):
    """The operation needs the native wheel ``bizra``, which is missing or disabled."""


class SigningUnavailable(SovereignError):
    """Signing with the node's key is not possible. The message says why, and what to do."""


class PipelineStateError(SovereignError, ValueError):
    """A pipeline state is invalid or cannot be serialized."""


class PrivateFileError(SovereignError):
    """A private file of the node cannot be read, or others could have read or written it.

    ``absent`` is true if the file does not exist.
    """

    def __init__(self, message: str, *, absent: bool = False) -> None:
        super().__init__(message)
        self.absent = absent


class RustUnreachable(SovereignError):
    """No response: the connection was refused or lost, or the request timed out."""

    def to_dict(self) -> dict[str, Any]:
        """Returns the error in the format of the client's legacy methods."""
        return {
            "error": str(self),
            "code": "UNREACHABLE",
            "details": None,
            "status": 0,
            "request_id": None,
        }


class RustAPIError(SovereignError):
    """The node returned an error response.

    Attributes:
        status: The HTTP status.
        code: The node's error code, such as ``UNAUTHORIZED``; ``HTTP_<status>`` if it gave none.
        message: The node's error message.
        details: Further information, such as the JSON path of a bad field; or ``None``.
        request_id: The id under which the node logged the request; or ``None``.
        retry_after: Seconds from the ``Retry-After`` header; or ``None``.
        body: The JSON object of the response, or any other body under ``"text"``.
    """

    def __init__(
        self,
        status: int,
        body: Mapping[str, Any],
        *,
        retry_after: float | None = None,
        request_id: str | None = None,
    ) -> None:
        self.status = status
        self.body: dict[str, Any] = dict(body)
        self.message = _text(self.body.get("error")) or f"HTTP {status}"
        self.code = _text(self.body.get("code")) or f"HTTP_{status}"
        self.details = _text(self.body.get("details"))
        self.request_id = _text(self.body.get("request_id")) or request_id
        self.retry_after = retry_after
        suffix = f" ({self.details})" if self.details else ""
        super().__init__(f"HTTP {status} {self.code}: {self.message}{suffix}")

    @classmethod
    def of(
        cls,
        status: int,
        headers: Mapping[str, str],
        content: bytes | bytearray,
        withheld: str | None = None,
    ) -> RustAPIError:
        """Builds the error from a response. ``withheld`` is the reason why no token was sent."""
        body = json_object(content)
        if body is None:
            body = {"text": content[:4096].decode("utf-8", "replace")}
        if status == 401 and withheld is not None and not body.get("details"):
            # The node cannot know that there is a token which was not sent.
            body["details"] = f"no token was sent: {withheld}"
        retry_after = headers.get("retry-after", "")
        return cls(
            status,
            body,
            retry_after=float(retry_after) if retry_after.isdigit() else None,
            request_id=headers.get("x-request-id"),
        )

    def to_dict(self) -> dict[str, Any]:
        """Returns the error in the format of the client's legacy methods."""
        result = dict(self.body)
        result.update(
            error=self.message,
            code=self.code,
            details=self.details,
            status=self.status,
            request_id=self.request_id,
        )
        return result


def json_object(content: bytes | bytearray | str) -> dict[str, Any] | None:
    """Parses a JSON object; returns ``None`` for anything else."""
    try:
        value = json.loads(content)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def _text(value: object) -> str | None:
    return value if isinstance(value, str) else None
