"""API keys are enforced in-process as over HTTP, and persist across restarts."""

import pytest

import bizra
from nodes import start


def error_code(call) -> str:
    with pytest.raises(bizra.BizraError) as caught:
        call()
    return caught.value.code


def test_key_budget_and_revocation_are_enforced(tmp_path):
    with start(tmp_path) as node:
        unlimited, exhausted = node.keys.create("ann"), node.keys.create("bob", tokens_per_day=0)
        assert error_code(lambda: node.keys.create("eve", token_per_day=1)) == "INVALID_KEY_TERMS"
    with start(tmp_path) as node:
        ann, bob = node.inference.with_key(unlimited), node.inference.with_key(exhausted)
        ann.generate("Once upon a time", max_tokens=4)
        assert [key["tokens_today"] > 0 for key in node.keys.list()] == [True, False]
        assert error_code(lambda: bob.generate("Once")) == "BUDGET_SPENT"
        assert error_code(lambda: list(bob.stream("Once"))) == "BUDGET_SPENT"
        node.keys.revoke("ann")
        assert error_code(lambda: ann.generate("Once")) == "UNAUTHORIZED"
