#!/usr/bin/env bash
# llama.cpp's server (xllamacpp 2026.10.11549): a JSON schema continues after an assistant prefill, a grammar starts over.
#
# Expected: both constrain the whole answer, of which the prefill is the beginning. A schema is turned into a grammar.
# Seen: after the prefill "abc, the schema {"const": "abcdef"} lets the model write def", and the grammar for the same
# text makes it write "abcdef" again.
# Matters: an interrupted answer cannot be resumed under `grammar`; prefill and output together do not match it. Give the
# grammar of the rest, or generate the answer again.
. "$(dirname "$0")/lib.sh"
llama

# continued CONSTRAINT: the streamed text after the prefill.
continued() {
  ask /v1/chat/completions '{"temperature": 0, "max_tokens": 16, "stream": true, '"$1"',
    "continue_final_message": true, "add_generation_prompt": false,
    "messages": [{"role": "user", "content": "Spell."}, {"role": "assistant", "content": "\"abc"}]}' |
    sed -n 's/^data: {/{/p' | python -c 'import json, sys
print("".join(it["delta"].get("content") or "" for line in sys.stdin for it in json.loads(line)["choices"]).strip())'
}
schema=$(continued '"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": {"const": "abcdef"}}}')
grammar=$(continued '"grammar": "root ::= [\"] \"abcdef\" [\"]"')
echo "schema: $schema, grammar: $grammar"
[[ $schema == 'def"' && $grammar == '"abcdef"' ]]
