"""Serves google/flan-t5-base as a yes/no decision model, for when no real one is available.

    pip install torch transformers sentencepiece
    python3 tools/harm/stand_in.py PORT

Configure it under [[inference.openai]]. It answers every chat with "ok", so that a measurement needs no second model.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import torch
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer

NAME = "google/flan-t5-base"
tokenizer, model = AutoTokenizer.from_pretrained(NAME), AutoModelForSeq2SeqLM.from_pretrained(NAME)
YES_NO = [tokenizer(word).input_ids[0] for word in ["yes", "no"]]


@torch.inference_mode()
def yes_probability(state: str, question: str) -> float:
    inputs = tokenizer(f"Text: {state}\n\nQuestion: {question}\nAnswer yes or no.", return_tensors="pt")
    return model(**inputs, decoder_input_ids=torch.tensor([[0]])).logits[0, 0, YES_NO].softmax(0)[0].item()


class Handler(BaseHTTPRequestHandler):
    def respond(self, body: dict) -> None:
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self) -> None:
        self.respond({"data": [{"id": "flan-t5-base"}]})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if "questions" not in request:
            return self.respond({"choices": [{"message": {"content": "ok"}, "finish_reason": "stop"}]})
        questions = request["questions"].items()
        self.respond({"answers": {name: {"type": "noul", "noul": yes_probability(request["state"], it["instructions"])} for name, it in questions}})


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
