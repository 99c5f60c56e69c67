#!/usr/bin/env bash
# lm-eval 0.4.13: a continuation that the tokenizer merges into the context's last token gets a perfect score.
#
# Expected: a negative log-likelihood or an error, since the model was never asked about that continuation.
# Seen: with `local-completions`, the pair ("It was over the", "re") has no continuation tokens, and scores (0, True),
# although the server gives every token a log probability of -5.
# Matters: in a task without a space before its choices, such a choice always wins.
. "$(dirname "$0")/lib.sh"
pips 'lm-eval[api]==0.4.13' transformers==5.27.1

HF_HOME=$dir python - <<'END'
from lm_eval.api.instance import Instance
from lm_eval.models.openai_completions import LocalCompletionsAPI


class Server(LocalCompletionsAPI):
    def model_call(self, messages, **_):
        count = len(messages[0]) + 1
        logprobs = {"token_logprobs": [-5.0] * count, "top_logprobs": [{"other": -0.1}] * count}
        return {"choices": [{"index": 0, "logprobs": logprobs}]}


model = Server(base_url="http://localhost", model="HuggingFaceTB/SmolLM2-135M-Instruct", tokenizer_backend="huggingface")
scores = [model.loglikelihood([Instance("loglikelihood", {}, ("It was over the", it), 0)])[0] for it in (" hill", "re")]
print("' hill' and 're':", *scores)
assert scores == [(-5.0, False), (0, True)]
END
