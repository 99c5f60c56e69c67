"""Gets a verified answer from an installed wheel, through the module and through its programs.

``cargo xtask wheel`` runs this in a clean environment.
"""

import subprocess
import sysconfig
import tempfile
from pathlib import Path

import bizra

SCRIPTS = Path(sysconfig.get_path("scripts"))

with tempfile.TemporaryDirectory() as home:

    def run(program: str, *arguments: str) -> str:
        command = [str(SCRIPTS / program), *arguments]
        output = subprocess.check_output(command, cwd=home, env={"HOME": home}, text=True, timeout=120)
        print("$", program, *arguments, "\n" + output.rstrip())
        return output

    for name in ("bizra", "bizra-api", "bizra-sandbox"):
        assert bizra.__version__ in run(name, "--version")

    with bizra.Node(f"{home}/.bizra", config={"http": {"port": 0}}, http=True) as node:
        answer = node.inference.generate("The function returns", max_tokens=16)
        assert answer.text and node.envelopes.verify(answer.envelope)
        print(answer.text)
        run("bizra", "generate", "Once upon a time", "--max-tokens", "8", "--out", "answer.json")
        run("bizra", "envelope", "verify", "answer.json")
        # Fails unless the node finds bizra-sandbox.
        run("bizra", "agent", "ps")
