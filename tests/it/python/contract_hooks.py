"""Schemathesis hooks for request constraints that the OpenAPI document cannot express."""

import schemathesis

# Limit on the combined length of prompt and system prompt, as configured in tests/it/contract.rs.
PROMPT_CHARS_MAX = 64

# Larger integers are rejected in every field.
INTEGER_MAX = 2**53 - 1


# Aliases of one parameter. A request that sets them to different values is rejected.
ALIASES = [("max_tokens", "max_completion_tokens"), ("repeat_penalty", "repetition_penalty")]


@schemathesis.hook
def before_call(context, case, **kwargs):
    """Makes each embedding non-zero and consistent with its embedder's dimension, and gives aliases the same value."""
    body = case.body
    if isinstance(body, dict):
        patterns = body.get("patterns")
        for part in [body, *(patterns if isinstance(patterns, list) else [])]:
            fit_embedding(part)
        for name, alias in ALIASES:
            if name in body and alias in body:
                body[alias] = body[name]


def fit_embedding(part):
    match part:
        case {"embedding": [_, *_] as embedding, "embedder": {"dimension": int()} as embedder}:
            embedder["dimension"] = len(embedding)
            if not any(embedding):
                embedding[0] = 1.0


@schemathesis.hook
def filter_case(context, case):
    return not exceeds_combined_length(case.body) and not has_large_float(case.body)


def exceeds_combined_length(body):
    """A schema can limit the prompt and the system prompt, but not their combined length."""
    if not isinstance(body, dict):
        return False
    texts = [body.get(key) for key in ("prompt", "system")]
    return all(isinstance(text, str) for text in texts) and sum(map(len, texts)) > PROMPT_CHARS_MAX


def has_large_float(value):
    """The node accepts the float 1e300 but not the integer 10**300; a schema cannot tell them apart."""
    match value:
        case float():
            return abs(value) > INTEGER_MAX
        case list():
            return any(map(has_large_float, value))
        case dict():
            return any(map(has_large_float, value.values()))
    return False
