"""Loads golden test vectors. pci.json is shared with the Rust tests."""

import json
from pathlib import Path

HERE = Path(__file__).parent


def pci_vectors(section):
    text = (HERE / "../../../tests/it/vectors/pci.json").read_text(encoding="utf-8")
    return json.loads(text)[section]


def binding_vectors(section):
    return json.loads((HERE / "vectors.json").read_text(encoding="utf-8"))[section]
