#!/usr/bin/env bash
# genai-prices 0.4.0: a model that the table lists without prices costs 0.
#
# Expected: LookupError, as for a model that it does not list.
# Seen: a million tokens of Cerebras's qwen-3-coder-480b cost 0, and nothing in the result's total
# tells that from a free model. The script also counts such entries.
# Matters: these models never use up a budget. Workaround: treat a total of 0 as unknown.
. "$(dirname "$0")/lib.sh"
pips genai-prices==0.4.0

python - <<'END' | tee seen
from genai_prices import Usage, calc_price
from genai_prices.data import providers
from genai_prices.types import ModelPrice

usage = Usage(input_tokens=1_000_000, output_tokens=1_000_000)
print("total:", float(calc_price(usage, "qwen-3-coder-480b", provider_id="cerebras").total_price))
empty = [model.id for provider in providers for model in provider.models if model.prices == ModelPrice()]
print("entries without prices, and not named free:", sum("free" not in it for it in empty))
END
grep -q 'total: 0.0$' seen
