#!/usr/bin/env bash
# genai-prices 0.4.0: extract_usage misses three charges that a response shows.
#
# Expected: the price of a response covers all that the provider bills for it.
# Seen: a Claude response that compacted the conversation costs 0, since its tokens are only in
# usage.iterations. Gemini's OpenAI endpoint counts reasoning only in total_tokens, which is ignored.
# A web_search_call item of the Responses API adds nothing, although the table has a price for it.
# Matters: budgets that rely on it are exceeded. Workaround: count these yourself, and call calc_price.
. "$(dirname "$0")/lib.sh"
pips genai-prices==0.4.0

python - <<'END' | tee seen
from genai_prices import Usage, calc_price, extract_usage

def price(provider, flavor, **response):
    return extract_usage(response, provider_id=provider, api_flavor=flavor).calc_price().total_price

compaction = {"type": "compaction", "input_tokens": 80_000, "output_tokens": 100}
usage = {"input_tokens": 0, "output_tokens": 0, "iterations": [compaction]}
print("compaction is free:", price("anthropic", "default", model="claude-opus-4-6", usage=usage) == 0)

gemini = lambda total: price(
    "google", "chat", model="gemini-2.5-pro", usage={"prompt_tokens": 30, "completion_tokens": 10, "total_tokens": total})
print("reasoning is free:", gemini(40) == gemini(5040))

openai = lambda output: price(
    "openai", "responses", model="gpt-5", output=output, usage={"input_tokens": 30, "output_tokens": 10})
search = {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": {"type": "search", "query": "tides"}}
print("search is free:", openai([]) == openai([search]))
print("the table's price of a search:", calc_price(Usage(web_searches=1), "gpt-5", provider_id="openai").total_price)
END
[ "$(grep -c 'free: True' seen)" = 3 ] && grep -q 'search: 0.01' seen
