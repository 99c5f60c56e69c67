"""The API token is sent only to the node that holds the data directory."""

from __future__ import annotations

import base64
import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support import MockNode

from core.sovereign import PrivateFileError, RustAPIClient, RustAPIError
from core.sovereign.data_dir import door_for, read_token, running_node

TOKEN = base64.urlsafe_b64encode(bytes(range(32))).decode().rstrip("=")


@contextmanager
def running(data_dir: Path, url: str, pid: int | None = None) -> Iterator[None]:
    """Simulates the locked data directory of a running node."""
    data_dir.mkdir(parents=True, exist_ok=True)
    address = {"pid": pid or os.getpid(), "url": url, "certificate": None}
    for name, text in (
        ("lock", f"{os.getpid()}\n"),
        ("address", json.dumps(address)),
        ("api-token", f"{TOKEN}\n"),
    ):
        (data_dir / name).write_text(text)
        (data_dir / name).chmod(0o600)
    with open(data_dir / "lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def test_token_is_sent_to_the_lock_holder(tmp_path: Path) -> None:
    with running(tmp_path, "http://127.0.0.1:3001"):
        target = door_for("http://127.0.0.1:3001", tmp_path)
        assert (target.url, target.token) == ("http://127.0.0.1:3001", TOKEN)
        # localhost may resolve to ::1, where another program could listen, so the node's published
        # address is used.
        target = door_for("http://localhost:3001", tmp_path)
        assert (target.url, target.token) == ("http://127.0.0.1:3001", TOKEN)


@pytest.mark.parametrize(
    "url",
    [
        "http://127.0.0.1:3002",
        "http://localhost:3002",
        "https://127.0.0.1:3001",
        "http://127.0.0.2:3001",
        "http://[::1]:3001",
        "http://example.org:3001",
    ],
)
def test_token_is_withheld_from_other_addresses(url: str, tmp_path: Path) -> None:
    with running(tmp_path, "http://127.0.0.1:3001"):
        target = door_for(url, tmp_path)
        assert (target.url, target.token) == (url, None)
        assert "http://127.0.0.1:3001" in (target.withheld or "")


def test_stale_address_file_is_ignored(tmp_path: Path) -> None:
    with running(tmp_path, "http://127.0.0.1:3001"):
        assert running_node(tmp_path) is not None
    assert running_node(tmp_path) is None
    assert "no running node" in (door_for("http://127.0.0.1:3001", tmp_path).withheld or "")
    # The PID in the address file is not that of the lock holder.
    with running(tmp_path, "http://127.0.0.1:3001", pid=os.getpid() + 1):
        assert running_node(tmp_path) is None
    assert running_node(tmp_path / "absent") is None


@pytest.mark.parametrize("text", ["", "{", "[]", '{"pid":"x","url":1}', '{"pid":1}', "\x00\xff"])
def test_malformed_address_file_is_ignored(text: str, tmp_path: Path) -> None:
    with running(tmp_path, "http://127.0.0.1:3001"):
        (tmp_path / "address").write_text(text)
        assert running_node(tmp_path) is None


def test_files_with_loose_permissions_are_not_used(tmp_path: Path) -> None:
    with running(tmp_path, "http://127.0.0.1:3001"):
        (tmp_path / "api-token").chmod(0o644)
        target = door_for("http://127.0.0.1:3001", tmp_path)
        assert target.token is None
        assert "run: chmod 600" in (target.withheld or "")
        (tmp_path / "api-token").chmod(0o600)
        (tmp_path / "address").chmod(0o666)
        target = door_for("http://127.0.0.1:3001", tmp_path)
        assert target.token is None
        assert "run: chmod 600" in (target.withheld or "")


@pytest.mark.parametrize("text", ["", "\n", "short", TOKEN + "A", TOKEN[:-1] + "*", "A" * 65])
def test_malformed_token_is_rejected(text: str, tmp_path: Path) -> None:
    path = tmp_path / "api-token"
    path.write_text(text)
    path.chmod(0o600)
    with pytest.raises(PrivateFileError):
        read_token(tmp_path)


async def test_client_sends_the_token_or_reports_why_not(
    mock_node: MockNode, tmp_path: Path
) -> None:
    mock_node.respond("/status", {"error": "needs the token", "code": "UNAUTHORIZED"}, 401)
    async with RustAPIClient(mock_node.url, data_dir=tmp_path) as client:
        with pytest.raises(RustAPIError) as caught:
            await client.status()
        assert "no token was sent: no running node holds" in (caught.value.details or "")
        assert "authorization" not in mock_node.requests[-1][2]
        with running(tmp_path, mock_node.url):
            with pytest.raises(RustAPIError):
                await client.status()
        assert mock_node.requests[-1][2]["authorization"] == f"Bearer {TOKEN}"
    async with RustAPIClient(mock_node.url, data_dir=tmp_path, token="given") as client:
        with pytest.raises(RustAPIError):
            await client.status()
    assert mock_node.requests[-1][2]["authorization"] == "Bearer given"


def test_a_token_that_would_break_the_header_is_refused() -> None:
    for token in ("a\r\nx: y", "\u00e9", "", " "):
        with pytest.raises(ValueError, match="token"):
            RustAPIClient(token=token)
