"""Recall and speed of redaction compared with gitleaks, on generated secrets and on this repository's text."""

import json
import pathlib
import random
import re
import resource
import shutil
import string
import subprocess
import sys
import tempfile

from harness import CHECKOUT, PROGRAMS, option_parser, print_header, print_row

#: `{Nx}` is N random characters: a = letters and digits, h = hex, u = upper case and digits, w = base64url, d = digits.
FORMATS = """
sk_live_{32a} rk_live_{32a} AKIA{16u} AIza{35w} ghp_{36a} gho_{36a} github_pat_{22a}_{59a} glpat-{20w} npm_{36a} hf_{34a}
sk-ant-api03-{93w}AA sk-proj-{74w}T3BlbkFJ{74w} xoxb-{12d}-{13d}-{24a} SG.{22w}.{43w} SK{32h} shpat_{32h} dop_v1_{64h}
dapi{32h} dp.pt.{43a} pypi-AgEIcHlwaS5vcmc{70w} rubygems_{48h} PMAK-{24h}-{34h} lin_api_{40a} glsa_{32a}_{8h} pul-{40h}
pscale_tkn_{40w} hvs.{95w} xkeysib-{64h}-{16a} sq0atp-{22w} bizra-key-{48h}
https://hooks.slack.com/services/T{10u}/B{10u}/{24a} {32a} {40h}
""".split()
ALPHABETS = {
    "a": string.ascii_letters + string.digits,
    "h": "0123456789abcdef",
    "u": string.ascii_uppercase + "234567",
    "w": string.ascii_letters + string.digits + "-_",
    "d": string.digits,
}
CONTEXTS = {"in an assignment": 'SERVICE_API_KEY="{}"', "unlabelled in a sentence": "Please try {} for now"}
SECRETS_PER_FORMAT = 30


def run(*command):
    """The output of a program, and its CPU seconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    output = subprocess.run(command, capture_output=True, text=True, check=True, cwd=CHECKOUT).stdout
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return output, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def scan(text):
    """The redacted text and the lines on which gitleaks reports, each with its CPU seconds."""
    with tempfile.TemporaryDirectory() as folder:
        path, report = pathlib.Path(folder, "text"), pathlib.Path(folder, "report")
        path.write_text(text)
        ours = run(PROGRAMS / "bizra", "--data-dir", folder, "gates", "redact", path)
        _, seconds = run(gitleaks, "detect", "--no-git", "--exit-code=0", "--source", path, "--report-path", report)
        return ours, ({it["StartLine"] for it in json.loads(report.read_text())}, seconds)


options = option_parser(text_bytes=8_000_000).parse_args()
gitleaks = shutil.which("gitleaks") or sys.exit("gitleaks is not in the PATH; install it, for example with apt install gitleaks")
random.seed(1)
fill = lambda it: "".join(random.choices(ALPHABETS[it[2]], k=int(it[1])))
secrets = [re.sub(r"\{(\d+)(\w)\}", fill, it) for it in FORMATS * SECRETS_PER_FORMAT]
print_header("", "bizra", "gitleaks")
for name, template in CONTEXTS.items():
    (redacted, _), (lines, _) = scan("".join(template.format(it) + "\n\n" for it in secrets))
    print_row(f"of {len(secrets)} secrets, detected {name}", sum(it[-12:] not in redacted for it in secrets), len(lines))
files = run("git", "ls-files", "*.rs", "*.md", "*.py", "*.toml", "*.js")[0].splitlines()
text = "".join((CHECKOUT / it).read_text() for it in files)[: options.text_bytes]
print_row(f"CPU seconds for {len(text) / 1e6:.1f} MB of source", *(seconds for _, seconds in scan(text)))
