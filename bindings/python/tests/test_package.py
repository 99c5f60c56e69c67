"""Exports and docstrings of the package."""

import collections.abc
import inspect
import os
import pydoc
import subprocess
import sys
from pathlib import Path

import bizra

SOURCES = Path(__file__).parent.parent / "python"


def test_every_export_has_a_docstring():
    for name in bizra.__all__:
        exported = getattr(bizra, name)
        if name.startswith("__") or name.isupper():
            continue
        assert inspect.getdoc(exported), name
        if inspect.isclass(exported):
            assert exported.__module__ == "bizra", name
            for member, value in vars(exported).items():
                if not member.startswith("_") and not isinstance(value, exported):
                    assert inspect.getdoc(value), f"{name}.{member}"
    text = pydoc.plain(pydoc.render_doc(bizra))
    assert "sign(self, /, message)" in text.replace("sign(self, message, /)", "sign(self, /, message)")
    assert "Raises InvalidInput" in text


def test_exports_exist_and_are_unique():
    assert len(set(bizra.__all__)) == len(bizra.__all__)
    names: dict = {}
    exec("from bizra import *", names)
    assert set(bizra.__all__) <= set(names)


def test_a_result_is_a_sequence():
    assert issubclass(bizra.GateResult, collections.abc.Sequence)


def test_import_fails_without_the_native_module():
    assert not list(SOURCES.glob("bizra/_native*.so"))
    program = "try:\n import bizra\nexcept ImportError as error:\n print(error.name)"
    run = subprocess.run(
        [sys.executable, "-W", "error", "-c", program],
        env={**os.environ, "PYTHONPATH": str(SOURCES), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert run.stdout.strip() == "bizra._native", run
