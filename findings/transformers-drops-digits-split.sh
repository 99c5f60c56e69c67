#!/usr/bin/env bash
# transformers 5.27.1: AutoTokenizer does not split SmolLM2's text as the model's own tokenizer.json does.
#
# Expected: the ids of `tokenizers.Tokenizer.from_file` on that file, with which the model was trained.
# Seen: the file's `Digits` pre-tokenizer is gone, so white space before a digit is split otherwise: "a  1" gives
# [81, 216, 216, 33] and not [81, 256, 33].
# Matters: an evaluation that counts tokens with transformers and gets log probabilities from a server reads them at the
# wrong positions, in any prompt with a numbered list or indented numbers.
. "$(dirname "$0")/lib.sh"
pips transformers==5.27.1

HF_HOME=$dir python - <<'END'
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer
from transformers import AutoTokenizer

name = "HuggingFaceTB/SmolLM2-135M-Instruct"
file, auto = Tokenizer.from_file(hf_hub_download(name, "tokenizer.json")), AutoTokenizer.from_pretrained(name)
ids = file.encode("a  1").ids, auto.encode("a  1")
print("tokenizer.json and AutoTokenizer:", *ids)
assert ids == ([81, 256, 33], [81, 216, 216, 33])
assert "Digits" in str(file.pre_tokenizer) and "Digits" not in str(auto.backend_tokenizer.pre_tokenizer)
END
