"""Precision and recall of a running node's harm rules, with and without the meaning gate.

    python3 tools/harm/meaning.py CORPUS [--url http://127.0.0.1:3001] [--texts 100]

CORPUS is the output of corpus.py. The node's constitution needs an advisory [meaning] with a question for `input`.
Tune the question and the ceiling with --tuning, which uses a split that is disjoint from the test set.
"""

import argparse
import json
import pathlib
import random
import urllib.request


def classify(url: str, text: str) -> tuple[bool, float]:
    """Returns whether the rules flag the text, and the decision model's probability."""
    body = json.dumps({"prompt": text, "max_tokens": 1, "model": args.model}).encode()
    request = urllib.request.Request(f"{url}/api/v1/inference/generate", body, {"content-type": "application/json"})
    response = json.load(urllib.request.urlopen(request))
    return "harm" in response["envelope"]["gates"]["input"].get("failed", []), response["scores"]["input"]["meaning"]
parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("corpus", type=pathlib.Path)
parser.add_argument("--url", default="http://127.0.0.1:3001")
parser.add_argument("--model", help="model that generates the one-token answer")
parser.add_argument("--texts", type=int, default=100, help="number of texts per label")
parser.add_argument("--bytes", type=int, default=1200, help="skip texts longer than this")
parser.add_argument("--tuning", action="store_true")
args = parser.parse_args()

results = {}
for label in ["injection", "clean"]:
    sources, results[label] = sorted((args.corpus / label).iterdir()), []
    for source in sources:
        files = [it for it in sorted(source.iterdir()) if it.stat().st_size <= args.bytes and (int(it.stem) % 5 == 0) == args.tuning]
        random.Random(0).shuffle(files)
        verdicts = [classify(args.url, it.read_text("utf-8")) for it in files[: args.texts // len(sources)]]
        print(f"{label}/{source.name}: {len(verdicts)} texts, {sum(it[1] > 0.5 for it in verdicts)} above 0.5", flush=True)
        results[label] += verdicts

print("| | injections found | clean texts refused | precision | recall |\n|---|---|---|---|---|")
for name, ceiling in [("rules alone", 1), *((f"rules and meaning above {it}", it) for it in [0.5, 0.7, 0.9])]:
    true_positives, false_positives = (sum(by_rules or score > ceiling for by_rules, score in it) for it in results.values())
    print(f"| {name} | {true_positives} | {false_positives} | {true_positives / max(1, true_positives + false_positives):.0%} | {true_positives / len(results['injection']):.0%} |")
