"""Exports, source conventions, types and metadata of the package."""

from __future__ import annotations

import ast
import importlib.metadata
import re
import subprocess
import sys
from pathlib import Path

import pytest

import core.sovereign

PACKAGE = Path(__file__).resolve().parents[1]
SOURCES = sorted((PACKAGE / "core/sovereign").glob("*.py"))


def test_every_export_exists_and_has_a_docstring() -> None:
    assert set(core.sovereign.__all__) <= set(dir(core.sovereign))
    for name in core.sovereign.__all__:
        value = getattr(core.sovereign, name)
        assert isinstance(value, (float, str)) or value.__doc__, name
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        _ = core.sovereign.nonsense


def test_legacy_import_paths_work() -> None:
    from core.sovereign.autonomy_matrix import AutonomyLevel
    from core.sovereign.rust_lifecycle import RustProcessManager

    assert AutonomyLevel is core.sovereign.AutonomyLevel
    assert RustProcessManager is core.sovereign.RustProcessManager


def test_submodules_are_imported_lazily() -> None:
    code = "import sys, core.sovereign; print(*sorted(m for m in sys.modules if 'core.' in m))"
    result = subprocess.run(
        [
            sys.executable,
            "-I",
            "-S",
            "-c",
            f"import sys; sys.path.append({str(PACKAGE)!r}); {code}",
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert result.stdout.split() == ["core.sovereign"]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.name)
def test_sources_follow_project_conventions(path: Path) -> None:
    text = path.read_text("utf-8")
    assert text.isascii()
    assert len(text.splitlines()) <= 400
    tree = ast.parse(text)
    assert ast.get_docstring(tree), "the module has no docstring"
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            assert node.func.id not in ("print", "eval", "exec"), f"line {node.lineno}"
    for definition in tree.body:
        if isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
            is_documented = definition.name.startswith("_") or ast.get_docstring(definition)
            assert is_documented, f"{definition.name} has no docstring"


def test_package_is_namespaced_and_typed() -> None:
    assert not (PACKAGE / "core/__init__.py").exists()
    assert (PACKAGE / "core/sovereign/py.typed").exists()


def test_mypy_passes() -> None:
    pytest.importorskip("mypy")
    subprocess.run(
        [sys.executable, "-m", "mypy", "-p", "core.sovereign"],
        cwd=PACKAGE,
        check=True,
        timeout=300,
    )


def test_distribution_declares_its_dependencies() -> None:
    try:
        distribution = importlib.metadata.distribution("bizra-sovereign")
    except importlib.metadata.PackageNotFoundError:
        pytest.skip("the package is not installed")
    assert distribution.version == core.sovereign.__version__
    required = [it for it in distribution.requires or () if "extra ==" not in it]
    assert sorted(re.split("[<>=]", it)[0] for it in required) == ["blake3", "httpx", "websockets"]
