"""Reads a node's address and API token from its data directory.

A running node holds the lock of its directory and writes its address there. The token is sent only
to a process that does both, because any local process could be listening on the port.
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Union
from urllib.parse import urlsplit

from core.sovereign.errors import PrivateFileError
from core.sovereign.private_file import read_private

__all__ = ["Door", "Reached", "default_data_dir", "door_for", "read_token", "running_node"]

PathLike = Union[str, "os.PathLike[str]"]

_ADDRESS_BYTES_MAX = 1024
_TOKEN_BYTES_MAX = 64
_TOKEN_SECRET_BYTES = 32


@dataclass(frozen=True)
class Reached:
    """Address of a running node, as written to its data directory."""

    pid: int
    #: ``http://address:port``, or ``https://`` if it has a certificate.
    url: str
    #: BLAKE3 hash of the node's certificate, in hex; ``None`` without TLS.
    certificate: str | None


@dataclass(frozen=True)
class Door:
    """Target URL of a request and the token to send with it."""

    url: str
    token: str | None
    #: Reason why no token is sent, if there is none.
    withheld: str | None = None


def default_data_dir() -> Path:
    """Returns ``BIZRA_DATA_DIR`` or ``~/.bizra``, the same default as the node's."""
    configured = os.environ.get("BIZRA_DATA_DIR")
    return Path(configured) if configured else Path.home() / ".bizra"


def _lock_holder_pid(data_dir: Path) -> int | None:
    """Returns the PID that holds the directory lock; ``None`` if it is unlocked or has no PID."""
    try:
        handle = os.open(data_dir / "lock", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        # A shared lock, so that two concurrent probes do not mistake each other for a node.
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        text = os.read(handle, 16)
        return int(text) if text.strip().isdigit() else None
    except OSError:
        return None
    else:
        return None
    finally:
        os.close(handle)


def running_node(data_dir: PathLike) -> Reached | None:
    """Returns the address of the node that runs on the directory; ``None`` if there is none.

    Raises:
        PrivateFileError: Other users could have written the address file.
    """
    folder = Path(data_dir)
    holder_pid = _lock_holder_pid(folder)
    if holder_pid is None:
        return None
    try:
        content = read_private(folder / "address", _ADDRESS_BYTES_MAX)
    except PrivateFileError as error:
        if error.absent:
            return None
        raise
    try:
        data = json.loads(content)
        address = Reached(int(data["pid"]), str(data["url"]), data.get("certificate"))
    except (ValueError, KeyError, TypeError, AttributeError):
        return None
    # Ignore a stale address left by a killed node.
    return address if address.pid == holder_pid else None


def read_token(data_dir: PathLike) -> str:
    """Returns the API token stored in the directory.

    Raises:
        PrivateFileError: The token is missing, malformed, or readable by other users.
    """
    path = Path(data_dir) / "api-token"
    content = read_private(path, _TOKEN_BYTES_MAX).rstrip(b"\n\r\t ")
    try:
        secret = base64.b64decode(content + b"=", altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        secret = b""
    if len(secret) != _TOKEN_SECRET_BYTES:
        raise PrivateFileError(
            f"{path} holds no valid token; delete it, and the next start creates a new one"
        )
    return content.decode("ascii")


def door_for(base_url: str, data_dir: PathLike) -> Door:
    """Resolves the URL for ``base_url`` and decides whether to send the directory's token.

    The token goes only to the node that holds the directory. ``localhost`` has more than one
    address, and another process may listen on the other, so the request goes to the address that
    the node published.
    """
    folder = Path(data_dir)
    try:
        address = running_node(folder)
        if address is None:
            return Door(base_url, None, f"no running node holds {folder}")
        requested, published = urlsplit(base_url), urlsplit(address.url)
        is_same_port = (requested.scheme, requested.port) == (published.scheme, published.port)
        is_localhost = requested.hostname == "localhost" and published.hostname in (
            "127.0.0.1",
            "::1",
        )
        if not is_same_port or not (is_localhost or requested.hostname == published.hostname):
            return Door(base_url, None, f"the node of {folder} is at {address.url}")
        # A certificate names a host, not an address, so TLS requests keep the host name.
        url = base_url if published.scheme == "https" else f"{address.url}{requested.path}"
        return Door(url, read_token(folder))
    except PrivateFileError as error:
        return Door(base_url, None, str(error))
