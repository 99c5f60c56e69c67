"""Runs the embedded node example unmodified."""

import runpy
from pathlib import Path

EXAMPLES = Path(__file__).parents[3] / "examples"


def test_embedded_node_example_runs(capsys):
    runpy.run_path(str(EXAMPLES / "node_in_process.py"))
    assert capsys.readouterr().out.endswith("\nvalid\n")
