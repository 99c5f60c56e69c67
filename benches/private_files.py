"""Redaction: its CPU cost with 10,000 fingerprints, its recall without any, and the lines that it changes in projects.

With --projects, each directory in that one is a project. Every changed line is printed to standard error, for review.
"""

import json
import pathlib
import random
import subprocess
import sys

from gateway import conversation
from harness import CHECKOUT, PROGRAMS, MockModel, Node, alternate, cpu_ms, load, option_parser, print_comparison, print_header, print_row

sys.path.append(str(CHECKOUT / "tests/cloud"))
from secret_forms import OWN, UNSEEN, files, has_part_of

FINGERPRINTS = 10_000
SECRETS_PER_FORM = 100


def start_node(mode):
    provider = f'{{ name = "mock", url = "{model.url}/v1", parallel = 256, external = true }}'
    node = Node(f'inference.openai = [{provider}]\ninference.redaction.mode = "{mode}"\n').start().ready("/v1/models", b'"m"')
    # 32 hex digits have 24 fingerprints.
    content = "".join(f"KEY_{it}={rng.randbytes(16).hex()}\n" for it in range(FINGERPRINTS // 23))
    assert node.api("/secrets", {"sources": [{"name": "keys", "content": content}]})["sources"][0]["fingerprints"] >= FINGERPRINTS
    return node, content


def redact(text):
    command = [PROGRAMS / "bizra", "--data-dir", nodes[0].data, "--json", "gates", "redact", "-"]
    return json.loads(subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout)["text"]


def source_files(project):
    """The text files of a project, without translations, images and minified code."""
    for path in sorted(project.rglob("*")):
        if path.is_file() and path.stat().st_size < 300_000 and path.suffix not in (".po", ".svg", ".map") and ".min." not in path.name:
            text = path.read_bytes().decode(errors="replace")
            if "\0" not in text and "\ufffd" not in text:
                yield text.replace("\r", "") + "\n"


def batches(texts, size=900_000):
    batch = ""
    for text in texts:
        if len(batch) + len(text) > size:
            yield batch
            batch = ""
        batch += text
    yield batch


parser = option_parser(seconds=3.0, rounds=5)
parser.add_argument("--projects", type=pathlib.Path)
options, model, rng = parser.parse_args(), MockModel(), random.Random(1)
nodes, contents = zip(*map(start_node, ["redact", "allow"]))

print_header("CPU ms per answer", "redaction", "none", "ratio (range)")
with_secret = conversation(200_000)
with_secret["messages"][0]["content"] += contents[0][:200]
for label, body in {
    "next turn of 200 kB": conversation(200_000),
    "the same with secrets in it": with_secret,
    "200 kB seen for the first time": conversation(200_000, is_new=True),
    "short prompt": conversation(0),
}.items():

    def measure(node):
        before = cpu_ms(node.process.pid)
        answers = len(load(node, body, 8, options.seconds))
        return {label: (cpu_ms(node.process.pid) - before) / answers}

    print_comparison(*alternate(measure, nodes, options.rounds))

print()
print_header("not registered", "secrets", "stay home", "forms with a miss")
for label, forms in ("forms written with the rules", OWN), ("forms of a reviewer", UNSEEN):
    missed = []
    for _ in range(SECRETS_PER_FORM):
        generated = files(forms, rng)
        redacted = redact("\n".join(it[2] for it in generated))
        missed += [it[0] for it in generated if has_part_of(redacted, it[3])]
    count = SECRETS_PER_FORM * len(forms)
    print_row(label, count, count - len(missed), ", ".join(sorted(set(missed))))

if options.projects:
    print()
    print_header("project", "lines", "changed")
    for project in sorted(options.projects.iterdir()):
        lines = [pair for it in batches(source_files(project)) for pair in zip(it.split("\n"), redact(it).split("\n"), strict=True)]
        changed = [(old, new) for old, new in lines if old != new]
        sys.stderr.writelines(f"{project.name}: {old.strip()[:200]}\n  -> {new.strip()[:200]}\n" for old, new in changed)
        print_row(project.name, len(lines), len(changed))
