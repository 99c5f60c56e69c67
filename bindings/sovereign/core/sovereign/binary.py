"""Locates the node binary: at an explicit path, on PATH, or in a build tree."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from core.sovereign.data_dir import PathLike

__all__ = ["PROGRAM", "build_tree", "find_binary"]

#: Name of the node binary.
PROGRAM = "bizra-api"
#: Paths of the binary in a build tree, release build first.
_BUILD_OUTPUTS = (Path("target/release") / PROGRAM, Path("target/debug") / PROGRAM)


def find_binary(named: PathLike | None = None) -> tuple[Path | None, str]:
    """Returns the node binary and where it was found, or ``None`` and an error message.

    Search order: ``named`` (the binary or a build tree), ``BIZRA_API_BIN``, the build tree
    ``BIZRA_OMEGA_PATH``, ``PATH``, and the build tree around the working directory. If an
    explicitly given location has no binary, the search fails without falling back.
    """
    if named is not None:
        return _find_at(Path(named), "the path that was given")
    for variable in ("BIZRA_API_BIN", "BIZRA_OMEGA_PATH"):
        value = os.environ.get(variable)
        if value:
            return _find_at(Path(value), variable)
    on_path = shutil.which(PROGRAM)
    if on_path is not None:
        return Path(on_path), "PATH"
    for tree in _build_trees(Path.cwd()):
        for output in _BUILD_OUTPUTS:
            if _is_executable(tree / output):
                return tree / output, f"the build tree {tree}"
    return None, (
        f"{PROGRAM} not found on PATH or in a build tree around {Path.cwd()}; build it with "
        "cargo build --release, or set BIZRA_API_BIN"
    )


def build_tree(named: PathLike | None = None) -> Path:
    """Returns the node's build directory, which may not exist.

    It is ``named``, ``BIZRA_OMEGA_PATH``, the build tree around the working directory, or
    ``bizra-omega``, in that order.
    """
    path = named or os.environ.get("BIZRA_OMEGA_PATH")
    return Path(path) if path else next(_build_trees(Path.cwd()), Path("bizra-omega"))


def _find_at(path: Path, origin: str) -> tuple[Path | None, str]:
    for candidate in (path, *(path / output for output in _BUILD_OUTPUTS)):
        if _is_executable(candidate):
            return candidate.absolute(), origin
    return None, f"no {PROGRAM} binary at {path} ({origin})"


def _is_executable(path: Path) -> bool:
    return path.is_file() and os.access(path, os.X_OK)


def _build_trees(start: Path) -> Iterator[Path]:
    """Yields the bizra-omega build trees around a directory, identified by their manifest."""
    for folder in (start, *start.parents):
        for tree in (folder, folder / "bizra-omega"):
            try:
                manifest = (tree / "Cargo.toml").read_text("utf-8")
            except (OSError, UnicodeDecodeError):
                continue
            if 'name = "bizra-omega"' in manifest:
                yield tree
