"""Retrieval quality (nDCG@10) of a node's memory on the Cranfield collection, compared with sentence-transformers.

The collection has 1,400 abstracts and 225 questions with graded judgements. Download and unpack
http://ir.dcs.gla.ac.uk/resources/test_collections/cran/cran.tar.gz, and pass its folder.

    pip install sentence-transformers
    python tools/retrieval/compare.py cran reference

    bizra-api --data-dir /tmp/cran &
    bizra --data-dir /tmp/cran models pull all-minilm
    python tools/retrieval/compare.py cran patterns documents

Use an empty node without a reranker: the collection stays in its memory.
"""

import argparse
import json
import math
import re
import time
import urllib.request
from collections import defaultdict
from pathlib import Path

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
DEPTH = 10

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


def post(url: str, path: str, body: dict) -> dict:
    request = urllib.request.Request(f"{url}/api/v1{path}", json.dumps(body).encode(), {"content-type": "application/json"})
    with urllib.request.urlopen(request) as response:
        return json.load(response)


def reference(_: str, abstracts: dict[int, str], questions: list[str]) -> list[Ranking]:
    """Whole abstracts, truncated at the model's 256 tokens."""
    from sentence_transformers import SentenceTransformer, util

    model, numbers = SentenceTransformer(MODEL, device="cpu"), list(abstracts)
    results = util.semantic_search(model.encode(questions), model.encode(list(abstracts.values())), top_k=DEPTH)
    return [[numbers[hit["corpus_id"]] for hit in hits] for hits in results]


def patterns(url: str, abstracts: dict[int, str], questions: list[str]) -> list[Ranking]:
    """One pattern per abstract, truncated like the reference."""
    entries = [{"content": text, "tags": [str(number)]} for number, text in abstracts.items()]
    for start in range(0, len(entries), 16):
        post(url, "/patterns/batch", {"patterns": entries[start : start + 16]})
    results = (post(url, "/patterns/recall", {"query": it, "limit": DEPTH, "min_similarity": -1}) for it in questions)
    return [[int(hit["tags"][0]) for hit in it["patterns"]] for it in results]


def documents(url: str, abstracts: dict[int, str], questions: list[str]) -> list[Ranking]:
    """One document per abstract, searched as for a chat. An abstract ranks where its best chunk does."""
    for number, text in abstracts.items():
        post(url, "/memory/documents", {"name": str(number), "text": text})
    results = (post(url, "/memory/search", {"query": it, "limit": 100}) for it in questions)
    return [list(dict.fromkeys(int(hit["document"]) for hit in it["sources"] if hit["document"])) for it in results]


def main() -> None:
    systems = {it.__name__: it for it in (reference, patterns, documents)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="folder with cran.all.1400, cran.qry and cranqrel")
    parser.add_argument("systems", nargs="+", choices=systems)
    parser.add_argument("--url", default="http://localhost:3001")
    args = parser.parse_args()
    # Two records have no abstract.
    abstracts = {number: text for number, text in enumerate(read_texts(args.folder / "cran.all.1400")) if text}
    questions, gains = read_texts(args.folder / "cran.qry"), read_gains(args.folder / "cranqrel")
    print(f"{len(abstracts)} abstracts, {len(questions)} questions", flush=True)
    for name in args.systems:
        started = time.monotonic()
        rankings = systems[name](args.url, abstracts, questions)
        score = sum(ndcg(ranking, gains[number]) for number, ranking in enumerate(rankings)) / len(questions)
        print(f"{name:10} nDCG@{DEPTH} {score:.4f}  ({time.monotonic() - started:.0f} s)", flush=True)


if __name__ == "__main__":
    main()
