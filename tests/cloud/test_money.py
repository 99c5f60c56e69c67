"""Costs and budgets. A model costs a cent per output token here, and its input nothing, unless a test says otherwise."""

import concurrent.futures
import contextlib
import csv
import http.client
import json
import threading

import pytest

from harness import eventually, request

CENT = 10_000_000
PRICES = "[inference.prices]\nm = { input = 0, output = 10000 }\n"


def test_an_answer_has_its_cost_and_the_prices_used(node, provider):
    cloud = provider(["claude-sonnet-4-5-20250929", "mystery"])
    node.start(cloud.toml("anthropic", api="anthropic"))
    cloud.usage = {"cache_read_input_tokens": 1000, "cache_creation_input_tokens": 300, "cache_creation": {"ephemeral_1h_input_tokens": 100}}
    ann = node.create_key("ann")
    for path, stream in ("/v1/messages", False), ("/v1/messages", True), ("/v1/chat/completions", True):
        proof = node.chat("claude-sonnet-4-5", path=path, stream=stream, max_tokens=10, key=ann)[1]["bizra"]
        assert proof["cost"] == proof["envelope"]["payload"]["cost"]
        items = {it["unit"]: (it["count"], it["nanousd_per_million"] / 1e9) for it in proof["cost"]["items"]}
        assert items == {"input": (20, 3), "cache_read": (1000, 0.3), "cache_write": (200, 3.75), "cache_write_1h": (100, 6), "output": (10, 15)}
        assert proof["cost"]["nanousd"] == 1_860_000
    assert "cost" not in node.chat("mystery")[1]["bizra"]

    node.kill()
    node.start()
    assert "$0.0056" in (table := node.cli("usage")) and "unknown" in table
    rows = [(it["account"], it["machine"], it["cost_usd"], it["unpriced_requests"]) for it in csv.DictReader(node.cli("usage", "--csv").splitlines())]
    assert rows == [("key:ann", "provider:anthropic", "0.005580000", "0"), ("owner", "provider:anthropic", "0.000000000", "1")]


@pytest.mark.parametrize("scope", ["node", "provider:cloud", "key:ann", "key:ann/agent"])
def test_a_budget_alerts_ends_and_survives_a_restart(node, provider, scope):
    cloud, own, period = provider(["m", "mystery"]), provider(["own"]), "usd_per_month" if "ann" in scope else "usd_per_day"
    limit = lambda wanted: f"{period} = 1\n" * (scope == wanted)
    node.start(
        f'{PRICES}[inference.aliases]\nchain = ["m", "own"]\n[inference.budget]\n{limit("node")}'
        + cloud.toml("cloud", limit("provider:cloud")) + own.toml("gpu", external=False)
    )  # fmt: skip
    node.create_key("ann", **{period: 1} if scope == "key:ann" else {})
    key = node.create_key("ann:agent", **{period: 1} if scope == "key:ann/agent" else {})
    status, error = node.chat("mystery", key=key)
    assert status == 403 and "[inference.prices]" in error["error"]["message"] and not cloud.requests

    for count in range(1, 11):
        assert node.chat("m", key=key, max_tokens=10)[0] == 200
        if count == 7:
            assert "nearly spent" not in node.log()
    eventually(lambda: node.log().count("nearly spent") == 1)
    node.kill()
    node.start()
    status, error = node.chat("m", key=key, max_tokens=10)
    assert status == 429 and "$1.00 of its budget of $1.00" in error["error"]["message"]
    assert node.chat("chain", key=key, max_tokens=10)[1]["bizra"]["fallbacks"] == [{"model": "m", "reason": "budget"}]
    assert [(it["scope"], it["spent_nanousd"]) for it in node.call("/api/v1/usage")[1]["budgets"]] == [(scope, 100 * CENT)]


def test_the_rest_of_a_budget_limits_the_answer_and_its_hosted_tools(node, provider):
    cloud = provider(["m"])
    node.start(PRICES + cloud.toml("cloud", "usd_per_day = 5"))
    assert node.chat("m", web_search_options={})[0] == 200
    assert cloud.requests[0]["max_tokens"] == 500 and "web_search_options" not in cloud.requests[0]
    assert node.spent_nanousd() == 500 * CENT


def test_a_broken_or_cancelled_stream_is_charged_and_a_refusal_is_not(node, provider):
    cloud = provider(["m"])
    node.start("[inference.prices]\nm = { input = 10000, output = 1 }\n[inference.retry]\nretries_max = 0\n" + cloud.toml("cloud", api="anthropic"))
    cloud.usage, path = {"input_tokens": 777}, "/v1/messages"
    cloud.before_answer = lambda body: (529, {"message": "overloaded"})
    assert node.chat("m", path=path)[0] == 529 and node.spent_nanousd() == 0

    cloud.before_answer, cloud.halfway = lambda body: None, lambda body: True
    assert "error" in node.chat("m", path=path, stream=True)[1]
    assert node.spent_nanousd() // CENT == 777

    cloud.halfway = lambda body: threading.Event().wait(60)
    response = node.open(path, request("m", path=path, stream=True))
    next(line for line in response if b"word" in line)
    response.close()
    response.connection.close()
    eventually(lambda: node.spent_nanousd() // CENT == 2 * 777)


def test_work_that_the_provider_does_not_show_or_report_is_charged(node, provider):
    cloud, is_over = provider(["m", "input"]), threading.Event()
    node.start(PRICES + "input = { input = 10000, output = 0 }\n[inference.retry]\nretries_max = 0\n" + cloud.toml("cloud"))
    cloud.before_answer = lambda body: not is_over.wait(60)
    assert node.chat("m", max_tokens=40, headers={"x-stainless-timeout": "3"})[0] >= 500
    eventually(lambda: node.spent_nanousd() == 40 * CENT)
    is_over.set()

    # A linked file has a few bytes here, and many pages at the provider.
    cloud.before_answer, cloud.halfway = lambda body: None, lambda body: True
    link = {"type": "document_url", "document_url": "https://example.org/book.pdf"}
    assert "error" in node.chat("input", [link], stream=True)[1]
    assert node.spent_nanousd() > 10_000 * CENT


def test_every_field_of_a_prompt_counts_and_zero_usage_is_not_free(node, provider):
    cloud, text = provider(["m"]), "word " * 5000
    node.start("[inference.prices]\nm = { input = 100, output = 0 }\n" + cloud.toml("cloud"))
    key, schema = node.create_key("ann", usd_per_day=0.1), {"type": "object", "description": text}
    for fields in (
        {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": schema}}},
        {"tools": [{"type": "custom", "custom": {"name": "a", "description": text}}]},
        {"x_unknown": text},
        {"functions": [{"name": "a", "description": "Hello."}] * 1000},
    ):
        assert node.chat("m", key=key, max_tokens=10, **fields)[0] == 429, list(fields)
    # A text that the node has read in another form counts once.
    assert node.chat("m", [{"type": "text", "text": "word " * 300}] * 2, key=key, max_tokens=10)[0] == 200
    cloud.usage = {"prompt_tokens": 0}
    assert node.chat("m", text)[1]["bizra"]["cost"]["nanousd"] > 40 * CENT


def test_the_limit_of_a_budget_is_lowered_for_a_provider_and_never_lifted(node, provider):
    cloud = provider(["m"])
    node.start("[inference.prices]\nm = { input = 0, output = 10 }\n" + cloud.toml("cloud", "usd_per_day = 0.6"))
    cloud.before_answer = lambda body: body.get("max_tokens") and (400, {"message": "max_tokens must exceed the reasoning budget"})
    assert node.chat("m")[0] == 400 and all("max_tokens" in it for it in cloud.requests)
    cloud.before_answer = lambda body: body["max_tokens"] > 16384 and (400, {"message": "max_tokens is too large; at most 16384"})
    assert node.chat("m")[0] == 200 and cloud.requests[-1]["max_tokens"] == 16384


def test_removing_a_provider_does_not_lift_its_budget(node, provider):
    cloud, is_removed = provider(["m"]), threading.Event()
    node.start(PRICES + cloud.toml("cloud", "usd_per_day = 1"))
    cloud.before_answer = lambda body: not is_removed.wait(60)
    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        calls = [pool.submit(node.chat, "m", max_tokens=100) for _ in range(6)]
        eventually(lambda: cloud.requests)
        node.cli("providers", "rm", "cloud")
        is_removed.set()
    assert [it.result()[0] for it in calls].count(200) == 1


def test_a_downloaded_price_table_comes_before_the_built_in_one(node, provider):
    cloud, file = provider(["gpt-4o", "gpt-4o-mini", "gpt-new"]), node.data / "download.json"
    node.start(cloud.toml("openai"))
    costs = lambda: [node.chat(it)[1]["bizra"].get("cost", {}).get("nanousd") for it in cloud.models]
    assert costs() == [150_000, 9000, None]
    models = [{"id": it, "match": {"equals": it}, "prices": {"input_mtok": 1, "output_mtok": 1}} for it in ("gpt-4o", "gpt-new")]
    file.write_text(json.dumps([{"id": "openai", "name": "OpenAI", "api_pattern": "https://openai", "models": models}]))
    assert "2 models" in node.cli("providers", "update-prices", "--from", file)
    for text in "[]", "<html>":
        file.write_text(text)
        node.cli("providers", "update-prices", "--from", file, exit_code=1)
    assert costs() == [30_000, 9000, 30_000]
    node.kill()
    node.start()
    assert costs() == [30_000, 9000, 30_000]


def test_64_callers_and_kills_overspend_by_at_most_one_reservation(node, provider):
    cloud, budget_tokens, answer_tokens = provider(["m"]), 3005, 10
    node.start(PRICES + cloud.toml("cloud", f"usd_per_day = {budget_tokens / 100}\nparallel = 64"))

    def call_until_refused(index):
        with contextlib.suppress(OSError, http.client.HTTPException, ValueError, IndexError):
            while (response := node.chat("m", max_tokens=answer_tokens, stream=index % 2 == 0))[0] == 200 or "reserved" in str(response):
                pass

    # The provider charges for every request that it has received, and the first rounds end with many of them open.
    for kill_at in 50, 130, None:
        killed = threading.Event()
        cloud.before_answer = lambda body: kill_at and len(cloud.requests) > kill_at - 30 and not killed.wait(60)
        with concurrent.futures.ThreadPoolExecutor(64) as pool:
            calls = [pool.submit(call_until_refused, it) for it in range(64)]
            if kill_at:
                eventually(lambda: len(cloud.requests) >= kill_at)
                node.kill()
                killed.set()
            [it.result() for it in calls]
        if kill_at:
            node.start()
    charged = len(cloud.requests) * answer_tokens
    assert 1500 < charged <= budget_tokens + answer_tokens
    assert node.spent_nanousd() >= charged * CENT and node.chat("m", max_tokens=answer_tokens)[0] == 429
