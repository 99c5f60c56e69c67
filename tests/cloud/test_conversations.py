"""Conversations of requests: their totals and limits, and agents that are stuck."""

import itertools
import json
import os
import pathlib
import sys
import threading

import pytest
from harness import eventually, request
from playwright.sync_api import expect, sync_playwright

sys.path.append(str(pathlib.Path(__file__).parents[1] / "it/python"))
from page import PHONE, WIDE, open_page, send_message
from page_management import check_layout_and_accessibility, click, open_view

CHAT, PATHS = "/v1/chat/completions", ["/v1/chat/completions", "/v1/messages", "/v1/responses"]
ANSWER = "word " * 10


@pytest.fixture
def cloud(node, provider):
    """A provider of the models `a` and `b`, at a dollar for a thousand tokens, and `c`, whose price is unknown."""
    server = provider(["a", "b", "c"])
    prices = "".join(f'"{it}" = {{ input = 1000, output = 1000 }}\n' for it in "ab")
    node.start(f'[hunter]\ninterval_ms = 200\n[inference.aliases]\nchain = ["a", "b"]\n[inference.prices]\n{prices}' + server.toml("cloud", "parallel = 1"))
    return server


def turn(node, number, opening="Hello.", model="a", **options):
    """Sends the turn `number`, from 1, of a conversation."""
    later = [it for index in range(1, number) for it in (ANSWER, f"And {index}?")]
    return node.chat(model, opening, *later, **options)


def latest(node, **options):
    return node.call("/api/v1/requests", **options)[1]["ended"][0]


def conversations(node, **options):
    return node.call("/api/v1/requests/conversations", **options)[1]["conversations"]


def change(node, conversation, key=None, **fields):
    return node.call(f"/api/v1/requests/conversations/{conversation}/change", fields, key)[0]


def looping(node, rounds, key, notes=(), **headers):
    """Sends a chat in which one call has failed `rounds` times. Each round ends with the first of `notes`, the last with all."""
    messages = [{"role": "user", "content": "Build it."}]
    for number in range(rounds):
        call = {"id": f"call_{number}", "type": "function", "function": {"name": "shell", "arguments": '{"command": "make"}'}}
        messages += [{"role": "assistant", "content": ANSWER, "tool_calls": [call]}, {"role": "tool", "tool_call_id": call["id"], "content": "error"}]
        messages += [{"role": "user", "content": it} for it in notes[: None if number == rounds - 1 else 1]]
    return node.call(CHAT, {"model": "chain", "messages": messages}, key, **headers)


def test_a_stop_outlasts_a_crash_and_only_the_owner_lifts_the_owners(node, cloud):
    ann, bob = node.create_key("ann"), node.create_key("bob")
    for number in 1, 2:
        assert turn(node, number, key=ann)[0] == 200
    (summary,) = conversations(node, key=ann)
    assert (summary["turns"], summary["prompt_tokens"], summary["cost_nanousd"]) == (2, 40, node.spent_nanousd())
    assert conversations(node, key=bob) == [] and change(node, summary["id"], bob, is_stopped=True) == 404
    assert "stopped" in node.cli("requests", "--conversation", summary["id"], "--stop")
    node.kill()
    node.start()
    for path, stream in itertools.product(PATHS, [False, True]):
        status, error = turn(node, 3, key=ann, path=path, stream=stream)
        assert (status, error["request_id"]) == (403 if path == "/v1/messages" else 400, latest(node)["id"]) and "was stopped" in json.dumps(error)
    assert turn(node, 3, key=bob)[0] == turn(node, 1, key=ann)[0] == 200
    assert (change(node, summary["id"], ann, is_stopped=False), change(node, summary["id"], is_stopped=False)) == (409, 200)
    assert turn(node, 3, key=ann)[0] == 200 and latest(node)["conversation"] == summary["id"]
    node.call("/api/v1/accounts/ann", method="DELETE")
    node.kill()
    assert all(it["account"] != "ann" for it in conversations(node.start()))


@pytest.mark.parametrize("limit, model, turns", [({"tokens_per_conversation": 61}, "a", 3), ({"usd_per_conversation": 0.05}, "a", 2), ({"usd_per_conversation": 9}, "c", 1)])
def test_the_turn_that_reaches_a_limit_is_the_last(node, cloud, limit, model, turns):
    key = node.create_key("ann", **limit)
    assert [turn(node, it, model=model, key=key)[0] for it in range(1, turns + 2)] == [200] * turns + [400]
    assert turn(node, 1, model=model, key=key)[0] == 200


def test_a_limit_that_the_first_turn_reaches_outlasts_a_restart(node, cloud):
    key = node.create_key("ann", usd_per_conversation=0.01)
    assert turn(node, 1, key=key)[0] == 200
    node.process.terminate()
    node.process.wait()
    assert turn(node.start(), 2, key=key)[0] == 400
    assert "no record" in node.cli("requests", "unknown", exit_code=1)


def test_the_retry_of_a_cancelled_request_is_refused(node, cloud):
    release = threading.Event()
    cloud.halfway = lambda body: release.wait(60)
    response = node.open(CHAT, request("a", stream=True))
    node.cli("requests", response.headers["x-request-id"], "--cancel")
    assert b"cancelled" in response.read()
    release.set()
    assert [node.chat("a", it)[0] for it in ("Hello.", "Something else.")] == [400, 200]


def test_a_stop_ends_a_running_turn_whose_cost_still_counts(node, cloud):
    session, release = {"x-session-id": "s"}, threading.Event()
    cloud.halfway = lambda body: release.wait(60)
    response = node.open(CHAT, {"model": "a", "messages": [{"role": "user", "content": "Hello."}], "stream": True}, **session)
    (running,) = node.call("/api/v1/requests")[1]["running"]
    assert change(node, running["conversation"], is_stopped=True) == 200
    assert b"was stopped" in response.read()
    release.set()
    assert eventually(node.spent_nanousd) == latest(node)["cost_nanousd"] == conversations(node)[0]["cost_nanousd"]
    assert node.chat("a", "Something else.", headers=session)[0] == 400


def test_a_cache_miss_has_a_reason(node, cloud):
    def reason(number, cached, **options):
        cloud.usage = {"prompt_tokens_details": {"cached_tokens": cached}}
        answer = turn(node, number, **options)[1]
        assert answer["bizra"].get("cache_miss") == latest(node)["cache_miss"]
        return latest(node)["cache_miss"]

    assert [reason(1, 0), reason(2, 20), reason(3, 0)] == [None, None, "evicted or not cached by the server"]
    assert reason(4, 0, opening="Hello at noon.") == "message 1 (user) changed"
    assert reason(5, 0, opening="Hello at noon.", model="b") == "another model answered the last turn"
    assert [it["turns"] for it in conversations(node)] == [5]
    assert 'bizra_inference_cache_misses_total{reason="other_model"} 1' in node.open("/api/v1/metrics").read().decode()


def test_a_loop_is_reported_moved_or_stopped(node, cloud):
    keys = {it: node.create_key(it, on_loop=it) for it in ("report", "next_model", "stop")}
    assert [looping(node, it, keys["report"])[1]["model"] for it in (7, 8)] == ["a", "a"]
    (finding,) = eventually(lambda: [it for it in node.call("/api/v1/findings")[1]["findings"] if it["signal"] == "loop"])
    assert latest(node)["conversation"] in finding["remedy"] and "8 times" in finding["summary"]
    assert "bizra_inference_repetitions_total 1" in node.open("/api/v1/metrics").read().decode()
    assert [looping(node, it, keys["stop"])[0] for it in (7, 8)] == [200, 400]
    notes, session = ["It is noon.", "Try something else."], {"x-session-id": "s"}
    assert [looping(node, 8, keys["stop"], notes[:it], **session)[0] for it in (1, 1, 2)] == [400, 400, 200]
    # The next model gets as many tries as the first.
    outcomes = [looping(node, it, keys["next_model"], **session) for it in range(7, 17)]
    assert [it[1].get("model", it[0]) for it in outcomes] == ["a", *"b" * 8, 400]
    assert outcomes[1][1]["bizra"]["fallbacks"] == [{"model": "a", "reason": "loop"}]


def test_an_answer_that_repeats_itself_is_reported_moved_or_stopped(node, cloud):
    keys = {it: node.create_key(it, on_loop=it) for it in ("report", "next_model", "stop")}
    chat = lambda policy, tokens=1000, **options: node.chat("chain", key=keys[policy], max_tokens=tokens, stream=True, **options)[1]
    assert "error" not in chat("stop", 100) and latest(node)["repetition"] is None
    assert "error" not in chat("report") and "repeats" in latest(node)["repetition"]
    # Without an end, the node cannot be too late.
    release = threading.Event()
    cloud.halfway = lambda body: body["max_tokens"] > 10 and release.wait(60)
    assert chat("stop")["error"]["code"] == "STOPPED"
    error = node.chat("chain", "Again.", key=keys["stop"], max_tokens=1000, stream=True, path="/v1/responses")[1]["error"]
    assert (error["code"], error["request_id"]) == ("invalid_prompt", latest(node)["id"])
    assert chat("next_model")["error"]["type"] == "server_error"
    assert chat("next_model", 10)["bizra"]["envelope"]["payload"]["model"] == "b"
    assert chat("next_model")["error"]["code"] == "STOPPED"
    assert node.chat("a", "At once.", key=keys["stop"], max_tokens=1000)[0] == 200 and "repeats" in latest(node)["repetition"]
    release.set()


def test_an_answer_that_a_budget_cuts_short_says_so(node, cloud):
    for name, limit in ("ann", {"tokens_per_day": 500}), ("bob", {"usd_per_day": 0.5}), ("cat", {}):
        answer = node.chat("a", key=node.create_key(name, **limit), max_tokens=900)[1]
        assert [(it["param"], it["action"]) for it in answer["bizra"].get("substitutions", [])] == [("max_tokens", "lowered")] * len(limit)


def test_an_invalid_request_has_one_record_without_its_text(node, cloud):
    for body, error_class in ({"messages": [], "max_tokens": "private words"}, "invalid_field"), ({"model": "no", "messages": [{"role": "user", "content": "Hi"}]}, "unknown_model"):
        _, error = node.call(CHAT, body)
        (record,) = node.call(f"/api/v1/requests?id={error['request_id']}")[1]["ended"]
        assert record["error_class"] == error_class and "private" not in json.dumps(record)


def test_the_page_shows_who_waits_and_ends_requests_and_conversations(node, cloud):
    ann, release, errors = node.create_key("ann"), threading.Event(), []
    for rounds in 7, 8:
        looping(node, rounds, ann)
    cloud.halfway = lambda body: release.wait(120)
    blocker = node.open(CHAT, {"model": "a", "messages": [{"role": "user", "content": "Hello."}], "stream": True}, ann)
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=os.environ["BIZRA_TEST_BROWSER"])
        url = f"http://127.0.0.1:{node.port}"
        chat, page = (open_page(browser, url, errors, it, viewport=WIDE, locale="en-US") for it in (node.create_key("bob"), node.token()))
        chat.get_by_label("Model", exact=True).select_option("a")
        send_message(chat, "Hello.")
        expect(chat.locator(".waiting")).to_have_text("Position 1 in the queue")
        open_view(page, "Requests")
        running, listed = (page.get_by_role("list", name=it) for it in ("Running and waiting", "Conversations"))
        expect(running.get_by_role("listitem")).to_contain_text(["Decoding", "Position 1 in the queue"])
        expect(listed).to_contain_text("the same results 8 times")
        page.get_by_role("list", name="Ended").locator("summary").first.click()
        for size in PHONE, WIDE:
            page.set_viewport_size(size)
            check_layout_and_accessibility(page)
        cloud.halfway = lambda body: None
        click(running, "Cancel the request of ann")
        assert b"cancelled" in blocker.read()
        expect(chat.locator(".proof")).to_contain_text("Valid proof")
        listed.get_by_role("button", name="Stop").click()
        expect(listed).to_contain_text("stopped")
        assert looping(node, 9, ann)[0] == 400
        open_view(chat, "Requests")
        expect(chat.get_by_role("list", name="Ended").get_by_role("listitem")).to_have_count(1)
    release.set()
    assert not errors
