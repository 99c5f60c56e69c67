"""Changing the configuration of a running node, and shutting it down."""

import concurrent.futures
import random
import signal
import threading

from harness import KEY, eventually, request


def engine_pids(node):
    return [it["pid"] for actor in node.actors() for it in actor.get("processes", []) if it.get("pid")]


def test_100_reloads_under_load_fail_no_request_and_restart_nothing_unchanged(node, provider):
    stable, changing, rng = provider(["s"]), provider(["c"]), random.Random(1)
    changing.keys = {f"{KEY}{it}" for it in range(101)}
    stable.halfway = changing.halfway = lambda body: threading.Event().wait(0.1)

    def config(version):
        text = f'[inference.aliases]\nany = {rng.sample(["s", "c"], 2)}\n' + stable.toml("stable", "parallel = 2")
        return text + changing.toml("changing", key=f"{KEY}{version}") + stable.toml(f"extra-{version}", 'models = ["x"]') * (version % 2)

    node.start(config(0))
    assert node.chat("bizra-demo", max_tokens=2)[0] == 200
    pids, is_done = eventually(lambda: engine_pids(node)), threading.Event()

    def call(model):
        answers = []
        while not is_done.is_set():
            answers.append(node.chat(model, stream=True, max_tokens=4))
        return answers

    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(call, it) for it in ["s", "s", "s", "c", "c", "any", "any", "bizra-demo"]]
        try:
            for version in range(1, 101):
                if version % 5 == 1:
                    assert node.reload(config(version) + rng.choice(["[", "parallel = 0", 'ca_file = "/nonexistent"']))[0] == 409
                else:
                    status, outcome = node.reload(config(version))
                    assert status == 200 and "openai-stable" not in outcome["started_backends"], outcome
        finally:
            is_done.set()
    answers = [answer for it in calls for answer in it.result()]
    assert len(answers) > 16 and [it for it in answers if it[0] != 200 or "bizra" not in it[1]] == []
    assert engine_pids(node) == pids
    eventually(lambda: sorted(it["name"] for it in node.actors()) == ["edge", "inference-router", "openai-changing", "openai-stable"])
    assert [it["restarts"] for it in node.actors()] == [0] * 4


def test_a_removed_backend_finishes_its_stream_and_the_tree_survives_a_restart(node, provider):
    old, new, may_finish = provider(["m"]), provider(["m"]), threading.Event()
    old.halfway = lambda body: not may_finish.wait(60)
    node.start(old.toml("old"))
    stream = node.open("/v1/chat/completions", request("m", stream=True))
    next(line for line in stream if b"word" in line)
    node.file.write_text(new.toml("new"))
    node.process.send_signal(signal.SIGHUP)
    eventually(lambda: "reload finished" in node.log())
    assert node.chat("m")[0] == 200 and len(new.requests) == 1
    names = lambda: [it["name"] for it in node.actors() if it["state"] == "running"]
    assert "openai-old" in names()
    may_finish.set()
    assert b'"envelope"' in stream.read()
    eventually(lambda: "openai-old" not in names())

    node.cli("actors", "stop", "inference")
    eventually(lambda: [it["restarts"] for it in node.actors() if it["state"] == "running"] == [1, 1, 1])
    assert node.chat("m")[0] == 200 and len(new.requests) == 2


def test_an_invalid_file_changes_nothing_and_names_its_line(node, provider):
    cloud = provider(["m"])
    node.start(cloud.toml("cloud"))
    start = '[inference.aliases]\nnew = "m"\n' + cloud.toml("cloud", key="")
    for mistake in "parallel = 0", "paralel = 1", "parallel = = 1", 'api_key_file = "/nonexistent"', 'models = ["*a"]', "usd_per_day = -1":
        node.file.write_text(start + mistake)
        assert f"node.toml:{len(start.splitlines()) + 1}: " in node.cli("reload", exit_code=1), mistake
        assert (node.chat("m")[0], node.chat("new")[0]) == (200, 404)


def test_keys_origins_limits_redaction_and_model_settings_change(node, provider):
    cloud, key_file, origin = provider(["m"]), node.data / "key", {"origin": "https://app.example"}
    key_file.touch(0o600)
    key_file.write_text("sk-old-0123456789")
    server = cloud.toml("cloud", f'api_key_file = "{key_file}"\nmodels = ["m"]', key="")
    node.start(server)
    assert (node.chat("m")[0], node.chat("m", headers=origin)[0], node.chat("bizra-demo", max_tokens=2)[0]) == (401, 403, 200)
    pids = engine_pids(node)

    key_file.write_text(KEY)
    demo = '[[inference.edge.model_settings]]\nname = "bizra-demo"\ntemperature = 0.25\n'
    config = (
        '[http]\norigins = ["https://app.example"]\nconnections_max = 99\n[inference]\nprompt_chars_max = 50\n'
        '[inference.redaction]\npatterns = ["heron-[0-9]+"]\n' + server + demo
    )
    node.file.write_text(config)
    report = node.cli("reload")
    assert "Started: openai-cloud" in report and "Needs a restart: http.connections_max\n" in report
    assert node.chat("m", "Use heron-12345678.", headers=origin)[0] == 200 and "heron" not in str(cloud.requests)
    assert node.chat("m", "long " * 20)[0] == 400
    assert node.chat("bizra-demo", max_tokens=2)[1]["bizra"]["envelope"]["payload"]["parameters"]["temperature"] == 0.25
    assert engine_pids(node) == pids

    assert node.reload(config + "context = 256\n")[1]["needs_restart"] == ["http.connections_max"]
    assert node.chat("bizra-demo", max_tokens=2)[0] == 200
    assert len(engine_pids(node)) == 1 and engine_pids(node) != pids
    node.reload(config + "context = 256\nidle_seconds = 0\n[http.rate]\nloopback = true\nact_per_second = 1\nburst_seconds = 1\nread_per_second = 0\n")
    eventually(lambda: node.call("/v1/models") and not engine_pids(node))
    assert 429 in [node.chat("m")[0] for _ in range(20)]


def test_a_shutdown_waits_for_running_answers(node, provider):
    cloud, may_finish = provider(["m"]), threading.Event()
    cloud.halfway = lambda body: not may_finish.wait(60)
    node.start(cloud.toml("cloud"))
    stream = node.open("/v1/chat/completions", request("m", stream=True))
    next(line for line in stream if b"word" in line)
    node.process.terminate()
    eventually(lambda: '"seconds_max":301' in node.log())
    may_finish.set()
    assert b'"envelope"' in stream.read() and node.process.wait(60) == 0


def test_a_missing_file_or_a_mistyped_url_sends_nothing_to_the_cloud(node, provider):
    own, cloud = provider(["m"]), provider(["m"])
    node.start(config := own.toml("gpu", external=False) + cloud.toml("cloud"))
    assert node.chat("m")[0] == 200
    node.file.unlink()
    assert node.call("/api/v1/config/reload", {})[0] == 409
    assert node.reload(config.replace(own.url, "http://127.0.0.1:9"))[0] == 200
    assert node.chat("m")[0] == 503 and not cloud.requests
