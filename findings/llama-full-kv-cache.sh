#!/usr/bin/env bash
# llama.cpp's server (xllamacpp 2026.10.11549): two requests that each fit the context fail each other.
#
# Expected: with a unified KV cache, a request that finds no room waits, or one is paused and resumed, as in vLLM.
# Seen: each request is answered alone. Sent together, both get status 500, "Context size has been exceeded."
# Matters: the server admits by free slots and not by free cache, so one user's long prompt fails the others.
# Whatever is in front of it has to count tokens, or give each slot a fixed share of the context.
. "$(dirname "$0")/lib.sh"
llama 'p.n_parallel, p.kv_unified = 2, True'

status() {
  local prompt
  prompt=$(printf "$1 %.0s" {1..450})
  ask /v1/completions "{\"prompt\": \"$prompt\", \"max_tokens\": 150, \"ignore_eos\": true}" |
    pick '"%(code)s %(message)s" % r["error"] if "error" in r else "answered"'
}
alone="$(status river), $(status garden)"
together=$(status market & status winter; wait)
echo "alone: $alone"
echo "together: $together"
[[ $alone == "answered, answered" && $(grep -c '^500 Context size has been exceeded' <<< "$together") == 2 ]]
