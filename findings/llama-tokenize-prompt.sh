#!/usr/bin/env bash
# llama.cpp's server (xllamacpp 2026.10.11549): /tokenize answers a request in vLLM's form with no tokens.
#
# Expected: the tokens, or an error for the missing `content`. Both servers have this path, and `prompt` is the name that
# llama.cpp's own completions use.
# Seen: status 200 and an empty list.
# Matters: a client that probes for the endpoint finds it working, and then counts every prompt as 0 tokens.
. "$(dirname "$0")/lib.sh"
llama

count() { ask /tokenize "{\"$1\": \"one two three\"}" | pick 'len(r["tokens"])'; }
content=$(count content)
prompt=$(count prompt)
echo "tokens of content: $content; of prompt: $prompt"
[[ $content == 3 && $prompt == 0 ]]
