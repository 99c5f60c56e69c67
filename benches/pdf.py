"""Text of the PDFs in a folder, from the node and from PDFium: the share of PDFium's words that the node has, and the time.

Files in which PDFium finds fewer than 20 words are left out. The node's time includes HTTP and starting a process for each file.
"""

import base64
import json
import re
import subprocess
import time
import unicodedata
from collections import Counter
from pathlib import Path

from harness import Node, alternate, option_parser, peer, print_comparison, print_header, print_row, version

WORDS_MIN, SHARE_MIN = 20, 0.98
# Runs in the peer's environment. PDFium marks a hyphen at the end of a line as U+FFFE.
REFERENCE = """
import json, sys, time, pypdfium2
results = {}
for path in json.load(sys.stdin):
    try:
        start = time.perf_counter()
        pdf = pypdfium2.PdfDocument(path)
        text = "\\n".join(page.get_textpage().get_text_range() for page in pdf)
        results[path] = text.replace("\\ufffe", ""), time.perf_counter() - start, pdf.get_metadata_dict()["Producer"]
    except pypdfium2.PdfiumError:
        pass
json.dump(results, sys.stdout)
"""


def words(text: str) -> Counter:
    """Counts runs of letters and digits, and each Chinese or Japanese character."""
    return Counter(re.findall(r"[\u3040-\u9fff]|[^\W_\u3040-\u9fff]+", unicodedata.normalize("NFKC", text).lower()))


def pdfium(paths: list[str]) -> dict[str, list]:
    return json.loads(subprocess.check_output([peer("pypdfium2"), "-c", REFERENCE], input=json.dumps(paths), text=True))


def extract(path: str) -> tuple[dict, float]:
    body = {"name": path, "data": base64.b64encode(Path(path).read_bytes()).decode()}
    start = time.perf_counter()
    with node.request("/api/v1/memory/extract", body) as response:
        return json.load(response), time.perf_counter() - start


parser = option_parser(rounds=3)
parser.add_argument("folder", type=Path, help="folder that is searched for *.pdf")
options = parser.parse_args()
references = pdfium(sorted(map(str, options.folder.rglob("*.pdf"))))
references = {path: it for path, it in references.items() if words(it[0]).total() >= WORDS_MIN}
producers = {re.match(r"\W*(\w*)", it[2].lower())[1] for it in references.values()} - {""}
node = Node().start()
print_header("file below 98 %", "share of PDFium's words", "warning or error", peers=f"pypdfium2 {version('pypdfium2')}")
good = 0
for path, (text, *_) in references.items():
    result, expected = extract(path)[0], words(text)
    share = (words(result.get("text", "")) & expected).total() / expected.total()
    good += share >= SHARE_MIN
    if share < SHARE_MIN:
        print_row(Path(path).name, share, result.get("error") or " ".join(result["warnings"]))
print(f"\n{good} of {len(references)} files from {len(producers)} producers have 98 % of PDFium's words.\n")
systems = [lambda: [extract(it)[1] for it in references], lambda: [it[1] for it in pdfium(list(references)).values()]]
print_header("", "node", "PDFium", "ratio")
print_comparison(*alternate(lambda system: {"seconds for all files": sum(system())}, systems, options.rounds))
