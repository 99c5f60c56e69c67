"""Serves google/flan-t5-base as a decision model, for questions of yes or no, where no real one can be had.

    pip install torch transformers sentencepiece
    python3 tools/harm/stand_in.py PORT

A node takes it under [[inference.openai]]. It writes "ok" to any chat, so that a measurement needs no second model.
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
def yes(state: str, question: str) -> float:
    asked = tokenizer(f"Text: {state}\n\nQuestion: {question}\nAnswer yes or no.", return_tensors="pt")
    return model(**asked, decoder_input_ids=torch.tensor([[0]])).logits[0, 0, YES_NO].softmax(0)[0].item()


class Handler(BaseHTTPRequestHandler):
    def answer(self, body: dict) -> None:
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def do_GET(self) -> None:
        self.answer({"data": [{"id": "flan-t5-base"}]})

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if "questions" not in asked:
            return self.answer({"choices": [{"message": {"content": "ok"}, "finish_reason": "stop"}]})
        questions = asked["questions"].items()
        self.answer({"answers": {name: {"type": "noul", "noul": yes(asked["state"], it["instructions"])} for name, it in questions}})


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
