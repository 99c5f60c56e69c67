"""Runs the `console` blocks of each guide in docs/guides, and compares exit status and output.

    BIZRA_TEST_PROGRAMS=target/debug python3 -B tests/docs/test_guides.py [-k share_a_gpu]

Each prompt (`$`, `laptop$`) is one shell with its own HOME and node; all share a working directory. `setup.sh`
provides stand-ins for downloads and other programs. Blocks in other languages, such as `sh`, are not run.

- In output, `...` matches anything within a line, and a line of only `...` matches any number of lines.
- In a command, a word that ends in `...` is completed from earlier output, as a reader would paste it.
- `bizra serve` runs in the background, as if in another terminal.
- A trailing comment can be `# exits with N`, `# output varies` or `# repeat until ...`.
"""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest

HERE = pathlib.Path(__file__).resolve().parent
DOCS = HERE.parents[1] / "docs"
PROGRAMS = pathlib.Path(os.environ["BIZRA_TEST_PROGRAMS"]).resolve()
TIMEOUT_SECONDS = 60


def steps(markdown):
    """Yields (machine, command, expected output). A command continues while it is incomplete for the shell."""
    for block in re.findall(r"^```console\n(.*?)^```$", markdown, re.M | re.S):
        before, *parts = re.split(r"^(\w*)\$ ", block, flags=re.M)
        assert not before, f"output without a command: {before}"
        for machine, text in zip(parts[::2], parts[1::2]):
            command, *lines = text.splitlines()
            while command.endswith("\\") or subprocess.run(["bash", "-nc", command], capture_output=True).stderr:
                assert lines, f"incomplete command: {command}"
                command += "\n" + lines.pop(0)
            yield machine or "default", command, lines


def matches(expected, output):
    line = lambda text: "(?:.*\n)*" if text == "..." else ".*".join(map(re.escape, text.split("..."))) + "\n"
    return re.fullmatch("".join(map(line, expected)), "".join(it.rstrip() + "\n" for it in output.splitlines()))


class Shell:
    """A bash process that sees none of the developer's settings. Closing it stops everything that it started."""

    def __init__(self, root, machine, variables):
        home = root / machine
        home.mkdir()
        self.output = home / "output"
        path = f"{PROGRAMS}:{os.environ['PATH']}"
        environment = {"HOME": home, "PATH": path, "LANG": "C.UTF-8", "CHECKOUT": DOCS.parent} | variables
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = subprocess.Popen(["bash"], cwd=root, env=environment, start_new_session=True, **pipes)

    @contextlib.contextmanager
    def deadline(self):
        timer = threading.Timer(TIMEOUT_SECONDS, os.killpg, (self.process.pid, signal.SIGKILL))
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def run(self, command):
        """Returns the exit status, and stdout and stderr together."""
        with self.deadline():
            print(f"{{ {command}\n}} < /dev/null > '{self.output}' 2>&1; echo $?", file=self.process.stdin, flush=True)
            status = self.process.stdout.readline()
        assert status, f"timed out or ended the shell: {command}\n{self.output.read_text()}"
        return int(status), self.output.read_text()

    def close(self):
        with self.deadline():
            self.process.communicate()


class Guides(unittest.TestCase):
    def run_guide(self, guide):
        root = pathlib.Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, root)
        with socket.create_server(("", 0)) as one, socket.create_server(("", 0)) as other:
            port, other_port = (str(it.getsockname()[1]) for it in (one, other))
        # Free ports, so that a node or an Ollama that the developer runs is not touched.
        replacements = {":3001": f":{port}", "11434": other_port, "https://api.anthropic.com": f"http://127.0.0.1:{other_port}"}
        markdown = re.sub("|".join(map(re.escape, replacements)), lambda it: replacements[it[0]], guide.read_text())
        shells, transcript = {}, ""
        for machine, command, expected in steps(markdown):
            if machine not in shells:
                variables = {"BIZRA_HTTP__PORT": "0" if shells else port, "OTHER_PORT": other_port}
                shells[machine] = Shell(root, machine, variables)
                self.addCleanup(shells[machine].close)
                status, output = shells[machine].run(f"source '{HERE}/setup.sh' {guide.stem} {machine}")
                self.assertEqual(status, 0, output)
            paste = lambda word: (re.findall(re.escape(word[1]) + r"\S+", transcript) or [word[0]])[-1]
            command = re.sub(r"([\w-]+)\.\.\.", paste, command)
            expected_status = int(it[1]) if (it := re.search(r"# exits with (\d+)$", command)) else 0
            deadline = time.monotonic() + (TIMEOUT_SECONDS if "# repeat until" in command else 0)
            while True:
                status, output = shells[machine].run(re.sub(r"^bizra serve\b", "start_node", command))
                passed = status == expected_status and (command.endswith("# output varies") or matches(expected, output))
                if passed or time.monotonic() >= deadline:
                    break
                time.sleep(0.1)
            if not passed:
                self.fail("\n".join(["", f"$ {command}", f"--- expected, status {expected_status}", *expected, f"--- got, status {status}", output]))
            transcript += output
        self.assertTrue(shells, "the guide has no console block")

    def test_every_page_is_in_the_book(self):
        summary = (DOCS / "SUMMARY.md").read_text()
        pages = {it.relative_to(DOCS).as_posix() for it in DOCS.rglob("*.md")} - {"SUMMARY.md"}
        self.assertEqual(pages, set(re.findall(r"\]\((.+\.md)\)", summary)), "update docs/SUMMARY.md")


for page in DOCS.glob("guides/*.md"):
    setattr(Guides, f"test_{page.stem.replace('-', '_')}", lambda self, page=page: self.run_guide(page))

if __name__ == "__main__":
    unittest.main(verbosity=2)
