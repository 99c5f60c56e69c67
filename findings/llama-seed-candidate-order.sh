#!/usr/bin/env bash
# llama.cpp's server (xllamacpp 2026.10.11549): with one seed, a top_k that removes no candidate still changes the text.
#
# Expected: min_p 0.1 leaves far fewer than 1,000 tokens, so top_k 0, 1000 and 2000 sample from the same distribution,
# and the same seed gives the same text.
# Seen: "1000 and 2000: same", "0 and 1000: different". The random number selects among the candidates in the order in
# which they are stored, and only top_k and top_p sort them by probability.
# Matters: a seeded answer cannot be reproduced from the seed and the distribution alone. With top_k 0 and top_p 1,
# replay the draw over candidates in the order of their token ids.
. "$(dirname "$0")/lib.sh"
llama

text() {
  ask /completion '{"prompt": "Once upon a time", "n_predict": 40, "seed": 5, "temperature": 1, "min_p": 0.1, "top_p": 1,
    "cache_prompt": false, "top_k": '"$1"'}' | pick 'r["content"]'
}
compare() { [ "$(text "$1")" = "$(text "$2")" ] && echo "$1 and $2: same" || echo "$1 and $2: different"; }
{ compare 1000 2000; compare 0 1000; } | tee seen
printf '1000 and 2000: same\n0 and 1000: different\n' | cmp - seen
