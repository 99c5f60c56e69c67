"""Private files, remembered secrets, and conversations whose prefix must not change."""

import base64
import json
import random
import subprocess
import urllib.parse

import pytest

from harness import PROGRAMS, eventually
from secret_forms import OWN, UNSEEN, files, has_part_of, secret

PATHS = ["/v1/chat/completions", "/v1/messages", "/v1/responses"]
VALUE, OTHER = "Vq7Zk2LmX9vB4tR8wq1N", "Hs3Jc6Fp0YeUd5Tg8KbW"


def numbered(text):
    return "".join(f"{number:6}\t{line}" for number, line in enumerate(text.splitlines(True), 1))


@pytest.fixture
def cloud(node, provider):
    server = provider(["m"])
    node.start(server.toml("cloud"))
    return server


def send(node, cloud, *turns, **options):
    """Returns the texts that the provider gets."""
    status, answer = node.chat("m", *turns, **options)
    assert status == 200, answer
    return [it["content"] for it in cloud.requests[-1]["messages"]]


def private_file(tmp_path_factory, text, name="private.txt"):
    (path := tmp_path_factory.mktemp("project") / name).write_text(text)
    return path


@pytest.mark.parametrize("forms", [OWN, UNSEEN], ids=["own", "unseen"])
@pytest.mark.parametrize("render", [str, numbered, json.dumps])
def test_rules_find_ordinary_forms(node, forms, render):
    generated = [it for seed in range(5) for it in files(forms, random.Random(seed))]
    redacted = node.cli("gates", "redact", "-", stdin="\n\n".join(render(it[2]) for it in generated))
    missed = [it[0] for it in generated if has_part_of(redacted, it[3])]
    assert len(missed) <= 0.02 * len(generated), missed


def test_a_private_value_stays_home_in_every_encoding(node, cloud, tmp_path_factory):
    values = [secret(kind, random.Random(1)) for kind in ("alnum", "hex", "symbols", "base64", "human", "words")] + ['a"b\\c &<x9Zk2Lm']
    line = "The merger with Heron Holdings closes on the third of May."
    text = "PORT=5432\nMODE=production\n" + "".join(f"X{index}='{it}'\n" for index, it in enumerate(values)) + line + "\n"
    assert "private.txt" in node.cli("secrets", "add", private_file(tmp_path_factory, text))
    node.kill()
    node.start()
    quote, encode = urllib.parse.quote_plus, lambda it: base64.encodebytes(it.encode()).decode()
    for value in *values, line:
        for shown in value, value[1:-1], json.dumps(value)[1:-1], quote(value), encode(value).strip(), encode(f"a{value}").strip():
            assert not has_part_of(send(node, cloud, f"See {shown} there.")[0], shown, 14), shown
    for skipped in range(3):
        lines = send(node, cloud, numbered(encode(text[skipped:])))[0].splitlines()
        visible = "".join(base64.b64decode(it.split()[1]).decode() for it in lines if "BZR_" not in it)
        assert not any(has_part_of(visible, it) for it in values)
    assert send(node, cloud, text)[0].startswith("PORT=5432\nMODE=production\nX0='BZR_SECRET_")
    stored = b"".join(it.read_bytes() for it in node.data.rglob("*") if it.is_file())
    assert not [it for it in (*values, line) if it.encode() in stored]


def test_secrets_belong_to_one_account_and_end_with_it(node, cloud, tmp_path_factory):
    ann, bob = node.create_key("ann"), node.create_key("bob")
    path = private_file(tmp_path_factory, f"X={VALUE}\n")
    assert "secrets watch" in node.cli("secrets", "add", path, BIZRA_TOKEN=ann)
    send(node, cloud, f"DB_PW={OTHER}", key=ann)
    text = f"{VALUE} or {OTHER}"
    assert send(node, cloud, text, key=ann)[0].count("BZR_SECRET_") == 2
    assert send(node, cloud, text, key=bob) == send(node, cloud, text) == [text]
    assert "No private files" in node.cli("secrets", BIZRA_TOKEN=bob)
    node.cli("secrets", "rm", path, exit_code=1, BIZRA_TOKEN=bob)

    assert b"private.txt" in (node.data / "node.redb").read_bytes()
    assert node.call("/api/v1/accounts/ann", method="DELETE")[0] == 200
    assert b"private.txt" not in (node.data / "node.redb").read_bytes()
    assert send(node, cloud, text, key=node.create_key("ann")) == [text]


def test_changes_are_followed_and_old_values_stay_hidden(node, cloud, tmp_path_factory):
    path = private_file(tmp_path_factory, f"X={VALUE}\n")
    node.cli("secrets", "add", path)
    path.write_text(f"Y={OTHER} \n")
    # A program without a key counts as the owner while the node has no accounts.
    assert send(node, cloud, f"{VALUE} or {OTHER}", headers={"authorization": ""})[0].count("BZR_SECRET_") == 2
    node.cli("secrets", "rm", path)
    assert send(node, cloud, VALUE) == [VALUE]

    ann = node.create_key("ann")
    node.cli("secrets", "add", path, BIZRA_TOKEN=ann)
    with subprocess.Popen([PROGRAMS / "bizra", "--data-dir", node.data, "secrets", "watch"], env={"BIZRA_TOKEN": ann}) as watcher:
        try:
            path.write_text(f"X={VALUE}\n")
            eventually(lambda: send(node, cloud, VALUE, key=ann) != [VALUE])
        finally:
            watcher.kill()


def test_a_project_lists_its_private_files(node, cloud, tmp_path_factory):
    root = private_file(tmp_path_factory, "/notes/\n!test.pem\n", ".bizraprivate").parent
    names = [".env", "app/.env.local", "notes/plan.md", ".env.example", "test.pem", "credentials/main.py", "node_modules/a/.env"]
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"X={VALUE}\n")
    (root / "big.key").write_text("x" * 300_000)
    assert "big.key: larger than" in node.cli("secrets", "add", root, "--env", "TOKEN", exit_code=1, TOKEN=OTHER)
    assert [it["name"] for it in node.call("/api/v1/secrets")[1]["sources"]] == ["$TOKEN", *(str(root / it) for it in names[:3])]


def test_a_word_is_hidden_only_where_it_is_a_password(node, cloud, tmp_path_factory):
    settings = "URL=postgres://saleor:saleor@db/saleor\nPOSTGRES_PASSWORD=saleor\n"
    node.cli("secrets", "add", private_file(tmp_path_factory, settings))
    code = "cd /home/ann/saleor && python -c 'from saleor.core import get_saleor' # saleor\nsaleor"
    sent = send(node, cloud, settings, "Yes.", code)
    assert sent[0].count("BZR_SECRET_") == 2 and sent[2] == code
    assert node.reload(node.file.read_text() + '[inference.redaction]\nallow = ["saleor"]\n')[0] == 200
    assert send(node, cloud, settings) == [settings]


def test_a_value_that_has_left_is_reported_and_hidden_from_then_on(node, cloud):
    send(node, cloud, f"Try {VALUE}.")
    node.kill()
    node.start()
    status, answer = node.chat("m", f"Try {VALUE}.", "What is it?", f"DB_PASSWORD={VALUE}")
    first, _, last = (it["content"] for it in cloud.requests[-1]["messages"])
    assert first == f"Try {VALUE}." and VALUE not in last
    assert answer["bizra"]["envelope"]["payload"]["egress"][0]["exposed"] == 1
    assert "was sent to 127.0.0.1 before it was known" in node.cli("secrets") and "rotate it" in node.log()
    node.kill()
    node.start()
    for turns in [f"Summary: the value is {VALUE}."], [f"Try {VALUE}."]:
        assert VALUE not in str(send(node, cloud, *turns))


def test_an_interrupted_turn_counts_as_sent_and_a_retry_after_registering_warns(node, cloud, tmp_path_factory):
    cloud.halfway = lambda body: True
    assert "error" in node.chat("m", f"Try {VALUE}.", stream=True)[1]
    assert send(node, cloud, f"Try {VALUE}.", "word", f"DB_PW={VALUE}")[0] == f"Try {VALUE}."
    send(node, cloud, OTHER)
    node.cli("secrets", "add", private_file(tmp_path_factory, f"X={OTHER}\n"))
    assert send(node, cloud, OTHER) != [OTHER] and "private.txt was sent to" in node.cli("secrets")


def test_what_only_a_local_model_saw_is_hidden_when_the_conversation_moves(node, provider):
    cloud, own = provider(["m"]), provider(["own"])
    node.start(cloud.toml("cloud") + own.toml("gpu", external=False))
    assert node.chat("own", f"Try {VALUE}.", "What is it?", f"DB_PW={VALUE}")[0] == 200
    assert VALUE not in str(send(node, cloud, f"Try {VALUE}.", "What is it?", "Go on."))


@pytest.mark.parametrize("api", ["openai", "anthropic"])
def test_each_request_of_generated_conversations_extends_the_previous(node, provider, tmp_path_factory, api):
    cloud, rng = provider(["m"]), random.Random(api)
    node.start(cloud.toml("cloud", api=api))
    values = [secret(rng.choice(["alnum", "human", "words"]), rng) for _ in range(12)]
    conversations = [{"path": path, "turns": [], "sent": []} for path in PATHS * 2]
    known = set()
    for step in range(90):
        conversation, value = rng.choice(conversations), rng.choice(values)
        if step % 30 == 29:
            node.kill()
            node.start()
        if is_labelled := rng.random() < 0.1:
            known.add(value)
        elif rng.random() < 0.05:
            node.cli("secrets", "add", private_file(tmp_path_factory, f"X={value}\n"))
            known.add(value)
        conversation["turns"].append(f"Step {step}: {'password: ' * is_labelled}{value}")
        assert node.chat("m", *conversation["turns"], path=conversation["path"])[0] == 200
        sent = cloud.requests[-1]["messages"]
        assert sent[: len(conversation["sent"])] == conversation["sent"]
        assert (value in json.dumps(sent[-1])) == (value not in known)
        conversation["sent"] = sent
        conversation["turns"].append("Noted.")
    assert len(known) > 5
