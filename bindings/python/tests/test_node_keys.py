"""A key holds inside a Python program as it does over HTTP, and outlives the node."""

import pytest

import bizra
from nodes import start


def refusal(call) -> str:
    with pytest.raises(bizra.BizraError) as refused:
        call()
    return refused.value.code


def test_a_key_is_held_to_its_terms(tmp_path):
    with start(tmp_path) as node:
        free, spent = node.keys.create("ann"), node.keys.create("bob", tokens_per_day=0)
        assert refusal(lambda: node.keys.create("eve", token_per_day=1)) == "INVALID_KEY_TERMS"
    with start(tmp_path) as node:
        ann, bob = node.inference.with_key(free), node.inference.with_key(spent)
        ann.generate("Once upon a time", max_tokens=4)
        assert [key["tokens_today"] > 0 for key in node.keys.list()] == [True, False]
        assert refusal(lambda: bob.generate("Once")) == "BUDGET_SPENT"
        assert refusal(lambda: list(bob.stream("Once"))) == "BUDGET_SPENT"
        node.keys.revoke("ann")
        assert refusal(lambda: ann.generate("Once")) == "UNAUTHORIZED"
