"""Adding providers, the names that reach them, callers' own keys and proxies."""

import base64
import json
import subprocess

from harness import KEY, PROGRAMS, eventually


def test_a_provider_is_added_changed_and_removed_with_and_without_a_node(node, provider):
    cloud, comments = provider(["claude-x-20260101"]), "# Mine.\n[inference]\nmax_tokens_default = 9 # short\n"
    node.file.write_text(comments)
    add = ["providers", "add", "anthropic", "--base-url", cloud.url]
    refusal = node.cli(*add, stdin="sk-wrong-0123456789", exit_code=1, ANTHROPIC_API_KEY=KEY)
    assert "refused the API key" in refusal and "sk-wrong" not in refusal and node.file.read_text() == comments
    assert "offers 1 chat model" in node.cli(*add, stdin=KEY + "\n")
    assert node.file.stat().st_mode & 0o077 == 0

    node.start()
    assert node.chat("claude-unlisted")[0] == 200
    cloud.keys = {"sk-second-0123456789"}
    node.cli("providers", "test", "anthropic", exit_code=1)
    assert "remove it first" in node.cli("providers", "add", "anthropic", "--base-url", "https://example.org", exit_code=1)
    node.cli("providers", "add", "anthropic", "--key-stdin", "--usd-per-day", "2.5", stdin="sk-second-0123456789")
    listing = node.cli("providers") + node.cli("providers", "--json")
    assert "$2.50/day" in listing and node.cli("providers", "test", "anthropic")
    for text in listing, *(it.read_text(errors="ignore") for it in node.data.rglob("*") if it.is_file() and it != node.file):
        assert KEY not in text and "sk-second" not in text

    node.cli("providers", "rm", "anthropic")
    assert node.chat("claude-unlisted")[0] == 404
    assert node.file.read_text().strip() == comments.strip()


def test_a_model_list_is_only_a_hint(node, provider):
    big = provider([f"m{it}" for it in range(400)] + ["whisper-1", "gpt-4o-mini-tts", "claude-x-20260101", "bare/m1", "big/compound"])
    bare, picky, own = provider(None), provider(["a-1", "b-1"]), provider(["bare/own"])
    node.start(
        big.toml("big") + bare.toml("bare", 'models = ["exact", "deploy-*"]') + picky.toml("picky", 'models = ["a-*"]')
        + own.toml("gpu", external=False)
    )  # fmt: skip
    for name, server, sent in [
        ("m399", big, "m399"), ("claude-x", big, "claude-x-20260101"), ("big/new", big, "new"), ("big/bare/m1", big, "bare/m1"),
        ("big/compound", big, "big/compound"), ("exact", bare, "exact"), ("deploy-7", bare, "deploy-7"), ("bare/m1", bare, "m1"),
        ("a-2", picky, "a-2"), ("picky/b-1", picky, "b-1"), ("bare/own", own, "bare/own"),
    ]:  # fmt: skip
        status, answer = node.chat(name)
        assert (status, server.requests.pop()["model"]) == (200, sent), (name, answer)
    for name, headers, status in [("b-1", {}, 404), ("typo", {}, 404), ("big/new", {"x-bizra-external": "never"}, 400)]:
        assert node.chat(name, headers=headers)[0] == status, name
    assert not (big.requests or bare.requests or picky.requests)

    models = {it["name"]: it["external"] for it in node.call("/api/v1/inference/models")[1]["models"]}
    assert models["exact"] and not models["bare/own"] and not {"whisper-1", "gpt-4o-mini-tts", "b-1", "bare/m1"} & models.keys()
    assert models["big/bare/m1"]
    assert "openai-bare (cloud)" in node.cli("list")
    assert "accepts the key" in node.cli("providers", "test", "bare")


def test_a_public_model_list_does_not_prove_a_key(node, provider):
    cloud = provider(["m"])
    cloud.keys.add("")
    cloud.before_answer = lambda body: (401, {"message": "wrong key"})
    node.start(cloud.toml("cloud"))
    assert "refused the API key" in node.cli("providers", "test", "cloud", exit_code=1)


def test_the_recipient_of_a_callers_key_does_not_depend_on_load_or_on_the_setting_models(node, provider):
    first, second, own = provider(["m"]), provider(["m", "n"]), "sk-callers-0123456789"
    first.keys = second.keys = {own, ""}
    servers = [it.toml(name, "forward_key = true", key="") for it, name in ((first, "a"), (second, "b"))]
    node.start('[inference.aliases]\nchain = ["m", "b/n"]\n' + "".join(servers))
    for model in "m", "m", "m", "m", "chain":
        assert node.chat(model, headers={"x-api-key": own})[0] == 200
    assert not second.requests


def test_a_callers_key_reaches_one_provider_and_nothing_else(node, provider):
    first, second, paid = provider(["m"]), provider(["n"]), provider(["p"])
    forwarding = lambda server, name, api: server.toml(name, f'forward_key = true\nmodels = ["{name}"]', api, key="")
    node.start(
        '[inference.aliases]\nchain = ["m", "n", "p"]\n[inference.budget]\nusd_per_day = 5\n[inference.prices]\np = { input = 1, output = 1 }\n'
        + forwarding(first, "m", "anthropic") + forwarding(second, "n", "openai") + paid.toml("paid")
    )  # fmt: skip
    ann, own = node.create_key("ann"), "sk-callers-0123456789"
    first.keys = second.keys = {own}
    assert node.chat("m", key=ann, headers={"x-api-key": own})[0] == 200
    assert node.chat("n", key=own, headers={"x-api-key": ann})[0] == 200
    assert node.chat("n", key=own, headers={"x-api-key": node.token()})[0] == 200
    assert node.spent_nanousd() == 0

    status, error = node.chat("m", key=ann, headers={"x-api-key": "sk-mistyped-0123456789"})
    assert status == 401 and "mistyped" not in json.dumps(error) and "node's account" not in json.dumps(error)
    for headers in {}, {"x-api-key": "sk-ant-oat01-0123456789"}, {"x-api-key": ann}:
        assert node.chat("m", headers=headers)[0] == 400
    first.before_answer = lambda body: (529, {"message": "overloaded"})
    assert node.chat("chain", key=ann, headers={"x-api-key": own})[1]["model"] == "p"
    # Nor once the first is known to be down, and so is not called.
    first.shutdown()
    first.server_close()
    assert all(node.chat("chain", key=ann, headers={"x-api-key": own})[1]["model"] == "p" for _ in range(8))
    assert len(second.requests) == 2
    assert not any(it in str(headers) for server in (first, second) for _, headers in server.headers for it in (ann, node.token()))
    assert own not in str([str(it) for _, it in paid.headers])
    assert not [it for it in node.data.rglob("*") if it.is_file() and own.encode() in it.read_bytes()]


def test_providers_and_downloads_use_the_proxy_and_own_servers_do_not(node, provider):
    proxy = provider(["m"])
    url = proxy.url.replace("//", "//ann:pass%40word@")
    variables = {"HTTP_PROXY": url, "HTTPS_PROXY": url, "NO_PROXY": "direct.invalid"}
    node.environment |= variables
    server = lambda name, extra="": f'[[inference.openai]]\nname = "{name}"\nurl = "http://{name}.invalid"\napi_key = "{KEY}"\n{extra}\n'
    for command, host in (["pull", "hf.co/owner/repo"], "huggingface.co:443"), (["engine", "install"], "api.github.com:443"):
        # Each would keep retrying for a while.
        with subprocess.Popen([PROGRAMS / "bizra", "--data-dir", node.data, *command], env=variables) as process:
            try:
                eventually(lambda: host in dict(proxy.headers))
            finally:
                process.kill()
    node.start(server("cloud") + server("direct") + server("own", "external = false"))
    assert eventually(lambda: node.chat("cloud/m")[0] == 200)
    targets = {path.removeprefix("http://").split("/")[0] for path, _ in proxy.headers}
    assert "cloud.invalid" in targets and not {"direct.invalid", "own.invalid"} & targets
    assert {it["proxy-authorization"] for _, it in proxy.headers} == {"Basic " + base64.b64encode(b"ann:pass@word").decode()}
    assert "pass%40word" not in node.log()
