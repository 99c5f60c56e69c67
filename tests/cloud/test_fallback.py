"""Fallback chains."""

import itertools
import json
import threading

import pytest

PATHS = ["/v1/chat/completions", "/v1/messages", "/v1/responses"]
FAILURES = {
    "unavailable": (500, {"message": "broken"}),
    "rate_limited": (429, {"message": "slow down"}),
    "budget": (429, {"message": "no credit", "code": "insufficient_quota"}),
    "context_length": (400, {"message": "This model's maximum context length is 8 tokens. However, you sent 9 tokens."}),
    "rejected": (400, {"message": "this model has no tools"}),
}


@pytest.fixture
def chain(node, provider):
    """Starts a node with two providers of different APIs and a server of the owner."""
    first, second, own = provider(["a"]), provider(["b"]), provider(["own"])
    node.start(
        "[inference.breaker]\nconsecutive_failures = 1000\ncalls_min = 256\n[inference.retry]\nretries_max = 0\n"
        '[inference.aliases]\nchain = ["a", "missing", "b", "own"]\nown = ["own", "b"]\nimpatient = { models = ["own", "b"], wait_seconds = 1 }\n'
        + first.toml("first") + second.toml("second", api="anthropic") + own.toml("gpu", "parallel = 1", external=False)
    )  # fmt: skip
    return first, second, own


def outcome(response):
    status, answer = response
    assert status == 200 and "bizra" in answer, answer
    payload = answer["bizra"]["envelope"]["payload"]
    assert payload.get("fallbacks") == answer["bizra"].get("fallbacks")
    return payload["model"], [(it["model"], it["reason"]) for it in payload.get("fallbacks", [])]


def test_each_failure_moves_a_request_on_in_every_api(node, chain):
    assert outcome(node.chat("chain")) == ("a", [])
    for (reason, failure), path, stream in itertools.product(FAILURES.items(), PATHS, [False, True]):
        chain[0].before_answer = lambda body: failure
        response = node.chat("chain", path=path, stream=stream)
        assert outcome(response) == ("b", [("a", reason), ("missing", "unknown_model")]), (path, stream)
    node.cli("envelope", "verify", "-", stdin=json.dumps(response[1]))

    # The client gets the error that a retry can cure.
    chain[1].before_answer, chain[2].before_answer = lambda body: FAILURES["rate_limited"], lambda body: FAILURES["rejected"]
    assert node.chat("chain")[0] == 429


def test_never_external_wins(node, chain):
    first, second, own = chain
    private, only_own = node.create_key("ann", never_external=True), node.create_key("bob", models=["a"])
    for options in {"key": private}, {"headers": {"x-bizra-external": "never"}}:
        assert outcome(node.chat("chain", **options)) == ("own", [("a", "not_allowed"), ("missing", "unknown_model"), ("b", "not_allowed")])
    own.before_answer = lambda body: FAILURES["unavailable"]
    assert node.chat("own", key=private)[0] >= 500 and node.chat("auto")[0] >= 500
    assert node.chat("chain", key=only_own)[0] == 403
    assert not first.requests and not second.requests
    listed = {it["name"]: it["external"] for it in node.call("/api/v1/inference/models")[1]["models"]}
    assert listed["own"] and listed["chain"]


def test_a_conversation_stays_with_its_model_until_that_fails(node, chain):
    first, second, own = chain
    own.before_answer = lambda body: FAILURES["unavailable"]
    assert outcome(node.chat("own", "Hi.", max_tokens=10))[0] == "b"
    own.before_answer = lambda body: None
    assert node.reload(node.file.read_text())[0] == 200
    # Another conversation with the same opening is answered by the first model.
    assert outcome(node.chat("own", "Hi.", max_tokens=3))[0] == "own"
    turns = "Hi.", "word " * 10, "More."
    assert outcome(node.chat("own", *turns)) == ("b", [("own", "conversation")])
    assert outcome(node.chat("own", "Hi.", "word word word", "More.", max_tokens=4))[0] == "own"
    assert outcome(node.chat("own", "Other.", *turns[1:]))[0] == "own"
    assert outcome(node.chat("own", *turns, key=node.create_key("ann")))[0] == "own"
    second.before_answer = lambda body: FAILURES["unavailable"]
    assert outcome(node.chat("own", *turns)) == ("own", [("b", "unavailable")])

    # Text of two models is never joined, but the client's retry goes to the next.
    first.halfway, second.before_answer = lambda body: True, lambda body: None
    assert "error" in node.chat("chain", "Broken.", stream=True)[1]
    assert outcome(node.chat("chain", "Broken.", stream=True))[0] == "b"


def test_a_model_that_keeps_the_caller_waiting_is_passed_over(node, chain):
    _, second, own = chain
    has_started, may_finish = threading.Event(), threading.Event()
    own.before_answer = lambda body: has_started.set() or not may_finish.wait(60)
    for stream in True, False:
        assert outcome(node.chat("impatient", stream=stream)) == ("b", [("own", "wait")])

    has_started.clear()
    blocker = threading.Thread(target=node.chat, args=("gpu/own",))
    blocker.start()
    assert has_started.wait(60)
    assert outcome(node.chat("impatient")) == ("b", [("own", "wait")])
    # Waiting is still better than failing.
    second.before_answer = lambda body: may_finish.set() or FAILURES["unavailable"]
    assert outcome(node.chat("impatient")) == ("own", [("b", "unavailable")])
    blocker.join()


def test_a_request_for_a_local_model_reaches_anthropic_or_says_why_not(node, chain):
    _, second, own = chain
    own.before_answer = lambda body: FAILURES["unavailable"]
    status, answer = node.chat("own", temperature=1.2, frequency_penalty=0.5)
    assert status == 200 and "temperature" not in second.requests[0]
    assert all(it in json.dumps(answer["bizra"]["substitutions"]) for it in ("temperature", "frequency_penalty"))
    own.before_answer = lambda body: FAILURES["rejected"]
    assert "own (rejected), b (unsupported)" in node.chat("own", logit_bias={"7": 1})[1]["error"]["message"]


def test_a_chain_cannot_contain_an_alias(node, chain):
    status, error = node.reload(node.file.read_text().replace("[inference.aliases]", '[inference.aliases]\nmine = "own"\nnest = ["mine", "b"]'))
    assert status == 409 and "the alias mine" in error["error"]
