"""Runs the build commands of the integration guide verbatim in a fresh clone."""

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
GUIDE = REPOSITORY / "docs/rust-integration-guide.md"

#: Shell stubs for the two builds, which take many minutes. Each checks that it is run in the right
#: package, and the maturin stub writes an empty wheel where maturin would. ``cargo xtask wheel``
#: tests the real one.
BUILD_STUBS = r"""
set -euo pipefail
package() { command cargo metadata --format-version 1 --no-deps --offline | "$PYTHON" -c '
import json, os, sys
metadata = json.load(sys.stdin)
here = [it for it in metadata["packages"] if os.path.dirname(it["manifest_path"]) == os.getcwd()]
print(here[0]["name"], metadata["target_directory"])'; }
cargo() {
    test "$*" = "build --release"
    read -r name _ <<< "$(package)"
    test "$name" = bizra-omega
}
maturin() {
    test "$*" = "build --release"
    read -r name target <<< "$(package)"
    test "$name" = bizra-python
    mkdir -p "$target/wheels"
    cp "$WHEEL" "$target/wheels"
}
pip() { "$PYTHON" -m pip "$@" --no-deps --no-index --target "$INSTALLED"; }
"""


def test_guide_build_commands_run_verbatim(tmp_path):
    wheel = tmp_path / "bizra-0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("bizra/__init__.py", "")
        archive.writestr("bizra-0.dist-info/METADATA", "Metadata-Version: 2.1\nName: bizra\nVersion: 0\n")
        archive.writestr("bizra-0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("bizra-0.dist-info/RECORD", "")
    text = GUIDE.read_text(encoding="utf-8")
    block = re.search(r"### 1\. Build Rust Binaries\s+```bash\n(.*?)```", text, re.S).group(1)
    clone = ["git", "clone", "--quiet", "--shared", str(REPOSITORY), "bizra-omega"]
    subprocess.run(clone, cwd=tmp_path, check=True)
    installed = tmp_path / "installed"
    environment = {
        **{name: value for name, value in os.environ.items() if name != "CARGO_TARGET_DIR"},
        "PYTHON": sys.executable,
        "WHEEL": str(wheel),
        "INSTALLED": str(installed),
    }
    subprocess.run(["bash", "-c", BUILD_STUBS + block], cwd=tmp_path, env=environment, check=True)
    command = [sys.executable, "-c", "import bizra; print(bizra.__file__)"]
    result = subprocess.run(
        command, env={**environment, "PYTHONPATH": str(installed)}, capture_output=True, text=True
    )
    assert result.stdout.startswith(str(installed)), result.stderr
