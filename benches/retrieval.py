"""Retrieval quality (nDCG@10) of a node's memory on the Cranfield collection, compared with sentence-transformers.

The collection has 1,400 abstracts and 225 questions with graded judgements. Download and unpack
http://ir.dcs.gla.ac.uk/resources/test_collections/cran/cran.tar.gz, and pass its folder.

With --other DIR, instead the time of a search in 20,000 chunks, beside the bizra-api in DIR.
"""

import json
import math
import random
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

from harness import Node, alternate, model_file, option_parser, peer, print_comparison, print_header, print_row, version

DEPTH, CHUNKS = 10, 20_000
# Runs in the peer's environment. It truncates abstracts at the model's 256 tokens.
REFERENCE = f"""
import json, sys
from sentence_transformers import SentenceTransformer, util
model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
json.dump(util.semantic_search(*map(model.encode, json.load(sys.stdin)), top_k={DEPTH}), sys.stdout)
"""

Ranking = list[int]


def read_texts(path: Path) -> list[str]:
    """Returns the `.W` field of each record, on one line."""
    records = re.split(r"^\.I \d+\s*$", path.read_text(), flags=re.MULTILINE)[1:]
    return [" ".join(record.partition(".W")[2].split()) for record in records]


def read_gains(path: Path) -> dict[int, dict[int, int]]:
    """Returns the gain of each judged abstract per question, both numbered from 0.

    Cleverdon's codes run from 1 (a complete answer) to 4 (of minimum interest); others mean not relevant.
    """
    gains = defaultdict(dict)
    for line in filter(str.strip, path.read_text().splitlines()):
        question, abstract, code = map(int, line.split())
        if 1 <= code <= 4:
            gains[question - 1][abstract - 1] = 5 - code
    return gains


def ndcg(ranking: Ranking, gains: dict[int, int]) -> float:
    """Normalized discounted cumulative gain with linear gains, as trec_eval's `ndcg_cut`."""

    def dcg(values: list[int]) -> float:
        return sum(gain / math.log2(rank + 2) for rank, gain in enumerate(values[:DEPTH]))

    return dcg([gains.get(it, 0) for it in ranking]) / dcg(sorted(gains.values(), reverse=True))


def reference() -> list[Ranking]:
    texts = json.dumps([questions, list(abstracts.values())])
    results = json.loads(subprocess.check_output([peer("sentence-transformers"), "-c", REFERENCE], input=texts, text=True))
    numbers = list(abstracts)
    return [[numbers[hit["corpus_id"]] for hit in hits] for hits in results]


def start_node() -> Node:
    node = Node()
    node.cli("models", "import", model_file("all-minilm"), "--name", "all-minilm")
    return node.start()


def patterns(node: Node) -> list[Ranking]:
    """One pattern per abstract, truncated like the reference."""
    entries = [{"content": text, "tags": [str(number)]} for number, text in abstracts.items()]
    for start in range(0, len(entries), 16):
        node.api("/patterns/batch", {"patterns": entries[start : start + 16]})
    results = (node.api("/patterns/recall", {"query": it, "limit": DEPTH, "min_similarity": -1}) for it in questions)
    return [[int(hit["tags"][0]) for hit in it["patterns"]] for it in results]


def documents(node: Node) -> list[Ranking]:
    """One document per abstract, searched as for a chat. An abstract ranks where its best chunk does."""
    for number, text in abstracts.items():
        node.api("/memory/documents", {"name": str(number), "text": text})
    results = (node.api("/memory/search", {"query": it, "limit": 100}) for it in questions)
    return [list(dict.fromkeys(int(hit["document"]) for hit in it["sources"] if hit["document"])) for it in results]


def print_score(system: str, rankings: list[Ranking]) -> None:
    print_row(system, f"{sum(ndcg(ranking, gains[number]) for number, ranking in enumerate(rankings)) / len(questions):.4f}")


def compare_search_time(other: Path) -> None:
    """Stores each abstract many times as a pattern, with its vector slightly changed. Embedding all would take ten minutes."""
    theirs = Node()
    theirs.cli("models", "import", model_file("all-minilm"), "--name", "all-minilm")
    theirs.launch = lambda: theirs.spawn(other / "bizra-api", "--data-dir", theirs.data)
    embedder = theirs.start().api("/memory/documents", {"name": "first", "text": "First."})["embedder"]
    texts = [text[:1024] for text in abstracts.values()]
    batches = (theirs.call("/api/embed", {"model": "all-minilm", "input": texts[at : at + 64]}) for at in range(0, len(texts), 64))
    originals = list(zip(texts, (vector for it in batches for vector in it["embeddings"])))
    for start in range(0, CHUNKS, 50):
        copies = ((number, *originals[number % len(originals)]) for number in range(start, start + 50))
        entries = [{"content": f"{text} {number}", "embedder": embedder, "embedding": [round(it + random.gauss(0, 0.02), 4) for it in vector]} for number, text, vector in copies]
        theirs.api("/patterns/batch", {"patterns": entries})
    theirs.stop()
    ours = Node()
    shutil.copytree(theirs.data, ours.data, ignore=shutil.ignore_patterns("node.toml"), dirs_exist_ok=True)

    def measure(node: Node) -> dict[str, float]:
        def milliseconds(question: str) -> float:
            start = time.perf_counter()
            node.api("/memory/search", {"query": question})
            return (time.perf_counter() - start) * 1000

        return {f"ms per search in {CHUNKS:,} chunks": statistics.median(map(milliseconds, questions))}

    print_header("", "this build", "other build", "ratio")
    print_comparison(*alternate(measure, [ours.start(), theirs.start()], 5))


parser = option_parser(other="")
parser.add_argument("folder", type=Path, help="folder with cran.all.1400, cran.qry and cranqrel")
options = parser.parse_args()
folder = options.folder
# Two records have no abstract.
abstracts = {number: text for number, text in enumerate(read_texts(folder / "cran.all.1400")) if text}
questions, gains = read_texts(folder / "cran.qry"), read_gains(folder / "cranqrel")
if options.other:
    sys.exit(compare_search_time(Path(options.other).resolve()))
print_header("system", f"nDCG@{DEPTH}")
print_score(f"sentence-transformers {version('sentence-transformers')}", reference())
print_score("node, `/api/v1/patterns`", patterns(start_node()))
print_score("node, `/api/v1/memory/documents`", documents(start_node()))
