"""Runs the examples in docs/python.md verbatim."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[3] / "docs" / "python.md"


def test_documented_examples_run(monkeypatch, tmp_path, capsys):
    examples = re.findall(r"^```python\n(import .*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    # Skip the examples that need core.sovereign, which is a separate package.
    examples = [example for example in examples if "core.sovereign" not in example]
    assert len(examples) == 2
    monkeypatch.chdir(tmp_path)
    for example in examples:
        exec(compile(example, PAGE.name, "exec"), {"__name__": "page"})
    output = capsys.readouterr().out
    assert "bizra-demo" in output and "2 pci_" in output
    assert (tmp_path / "node-data" / "identities").is_dir()
