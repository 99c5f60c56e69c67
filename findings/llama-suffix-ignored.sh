#!/usr/bin/env bash
# llama.cpp's server (xllamacpp 2026.10.11549): /v1/completions accepts `suffix` and never shows it to the model.
#
# Expected: the prompt grows by the suffix, or the request is refused, as /infill refuses it for this model.
# Seen: status 200, with the same text and the same number of prompt tokens as without a suffix.
# Matters: an editor that asks for fill-in-the-middle through OpenAI's API gets plain continuations that run over the
# code after the cursor, and no sign of why. A gateway has to send such requests to /infill.
. "$(dirname "$0")/lib.sh"
llama

complete() {
  ask /v1/completions "{\"prompt\": \"one, two,\", \"temperature\": 0, \"max_tokens\": 4$1}" |
    pick 'r["usage"]["prompt_tokens"], repr(r["choices"][0]["text"])'
}
plain=$(complete '')
with_suffix=$(complete ', "suffix": " nine, ten, and so the counting ends."')
infill=$(ask /infill '{"input_prefix": "one, two,", "input_suffix": " ten."}' | pick 'r["error"]["code"]')
echo "without suffix: $plain"
echo "with suffix: $with_suffix"
echo "/infill: $infill"
[[ $plain == "$with_suffix" && $infill == 501 ]]
