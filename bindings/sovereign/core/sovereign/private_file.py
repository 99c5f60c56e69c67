"""Reads and writes small owner-only files: the token, keys, and the node's address.

Refuses symlinks, files of other users, and files that other users
could have read or written.
"""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

from core.sovereign.errors import PrivateFileError

__all__ = ["read_private", "refuse_open", "write_atomically"]


def refuse_open(path: Path, status: os.stat_result) -> None:
    """Refuses a path that another user owns or can access.

    Raises:
        PrivateFileError: The message says how to fix it.
    """
    if status.st_uid != os.geteuid():
        raise PrivateFileError(
            f"{path} belongs to user {status.st_uid}, not to the user of this process"
        )
    mode = stat.S_IMODE(status.st_mode)
    if mode & 0o077:
        remedy = "700" if stat.S_ISDIR(status.st_mode) else "600"
        raise PrivateFileError(
            f"{path} is open to others (mode {mode:04o}); run: chmod {remedy} {path}"
        )


def read_private(path: Path, bytes_max: int) -> bytes:
    """Reads a private file of at most ``bytes_max`` bytes.

    Raises:
        PrivateFileError: The file is missing, not private, not a regular file, or too large.
    """
    try:
        # Do not follow symlinks, and do not block if the path is a FIFO.
        handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise PrivateFileError(f"{path} is a link, which is not followed") from error
        absent = error.errno in (errno.ENOENT, errno.ENOTDIR)
        raise PrivateFileError(f"{path}: {error.strerror}", absent=absent) from error
    with os.fdopen(handle, "rb") as file:
        status = os.fstat(file.fileno())
        refuse_open(path, status)
        content = file.read(bytes_max + 1) if stat.S_ISREG(status.st_mode) else None
    if content is None or len(content) > bytes_max:
        raise PrivateFileError(f"{path} is not a regular file of at most {bytes_max} bytes")
    return content


def write_atomically(path: Path, content: bytes) -> None:
    """Writes a file (mode 0600) atomically: a crash leaves either the old or the new one.

    Raises:
        OSError: The write failed; the previous file is unchanged.
    """
    temporary = path.with_name(f".tmp-{os.urandom(8).hex()}")
    try:
        handle = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(handle, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        try:
            os.unlink(temporary)
        except FileNotFoundError:
            pass
        raise
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
