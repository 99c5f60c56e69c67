"""CPU time, latency and memory of a node and of LiteLLM's proxy, in front of a server that streams 64 tokens at once.

Both take the server for a provider of gpt-4o-mini, and calculate costs. The node also redacts, and keeps a budget.
LiteLLM runs with one worker, a master key and no database.
"""

import json
import secrets

from gateway import compare_gateway
from harness import MockModel, Server, option_parser, peer, version

options = option_parser(seconds=2.0, rounds=3).parse_args()
model, litellm = MockModel(), Server()
deployment = {"model_name": "m", "litellm_params": {"model": "openai/gpt-4o-mini", "api_base": f"{model.url}/v1", "api_key": "none"}}
(litellm.home / "config.yaml").write_text(json.dumps({"model_list": [deployment]}))
# It refuses to start without a master key, or with a weak one.
litellm.key = litellm.env["LITELLM_MASTER_KEY"] = "sk-" + secrets.token_hex(32)
# Otherwise it downloads its price list at startup.
litellm.env["LITELLM_LOCAL_MODEL_COST_MAP"] = "true"
litellm.spawn(peer("litellm"), "--config", "config.yaml", "--host", "127.0.0.1", "--port", litellm.port).ready("/v1/models")
provider = f'{{ name = "openai", url = "{model.url}/v1", parallel = 256, external = true, usd_per_day = 1000000 }}'
settings = f'inference.openai = [{provider}]\ninference.aliases.m = "openai/gpt-4o-mini"\n'
compare_gateway(f"LiteLLM {version('litellm')}", litellm, model, options, settings)
