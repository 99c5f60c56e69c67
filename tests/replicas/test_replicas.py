"""Replicas of one service, through their public interfaces. Run with `cargo xtask test suites::replicas`."""

import concurrent.futures
import json
import os
import re
import shutil
import signal
import subprocess

from harness import ANSWER_TOKENS, CHECKOUT, POSTGRES, PROGRAMS, PROMPT_TOKENS, Replica, ServiceTest, accepts, eventually, run_faults, run_rolling_restart

# Concurrent callers of the tests under load.
CALLERS = 16 if "BIZRA_TEST_LONG" in os.environ else 4


def save_conversation(replica, secret, title, revision=0):
    conversation = {"revision": revision, "content": {"title": title, "messages": []}}
    assert replica.request(f"/api/v1/conversations/{title}", secret, conversation)[0] == 200


def spend_all(replica, secret):
    """Sends requests until the replica refuses. Returns the number of answers and the error code."""
    for count in range(200):
        if (code := replica.chat(secret)[0]) != "ok":
            return count, code
    raise AssertionError("the key has no limit")


class Keys(ServiceTest):
    def test_key_and_token_changes_reach_all_replicas(self):
        a, b = replicas = self.service.replicas(2)
        self.assertEqual([it.request("/api/v1/keys", other.token)[0] for it, other in [(a, b), (b, a)]], [200, 200])
        secret = self.shared_key(replicas, "alice")
        b.owner("/keys/alice/limits", {"models": ["other\0"]})
        eventually(lambda: a.chat(secret)[0] == "MODEL_NOT_ALLOWED")
        b.owner("/actors/cluster/stop", {})
        a.owner("/keys/alice", method="DELETE")
        self.assertFalse(accepts(a, secret))
        eventually(lambda: not accepts(b, secret))
        with concurrent.futures.ThreadPoolExecutor() as pool:
            statuses = pool.map(lambda it: it.request("/api/v1/keys/alice", it.token, {})[0], replicas)
        self.assertEqual(sorted(statuses), [200, 409])

        old, unused_link, link = [a.token, b.token], *(a.owner("/sign-in/link", {"url": "http://a/"})["link"].split("=")[1] for _ in range(2))
        self.assertEqual([it.request("/api/v1/sign-in", "", {"code": link})[0] for it in (b, a)], [200, 401])
        self.assertEqual(a.owner("/token/rotate", {}), {"rotated": True})
        self.assertEqual([it.request("/api/v1/keys", token)[0] for it in replicas for token in [*old, a.token]], [401, 401, 200] * 2)
        self.assertEqual(b.request("/api/v1/sign-in", "", {"code": unused_link})[0], 401)
        dump = subprocess.check_output([POSTGRES.with_name("pg_dump"), self.postgres.url()], text=True)
        self.assertEqual([it for it in [*old, a.token, b.token] if it in dump], [])

        secret = self.shared_key(replicas, "bob")
        b.stop()
        newer = a.create_key("newer")
        self.postgres.query("""UPDATE bizra.api_keys SET record = replace(record, '"models"', '"unknown"') WHERE name = 'newer'""")
        a.owner("/keys/bob", method="DELETE")
        self.assertFalse(accepts(b.spawn().ready(), secret))
        self.assertFalse(accepts(b, newer))
        offline = subprocess.run([PROGRAMS / "bizra", "--data-dir", b.stop().data, "token", "rotate"], capture_output=True, text=True)
        self.assertIn("would stay valid", offline.stderr)

    def test_budgets_and_rate_limits_count_all_replicas(self):
        a, b, c = replicas = self.service.replicas(3)
        secret = self.shared_key(replicas, "alice", tokens_per_day=20 * ANSWER_TOKENS)
        self.assertEqual(spend_all(a, secret), (20, "BUDGET_SPENT"))
        eventually(lambda: b.request("/api/v1/key", secret)[1]["tokens_today"] == 20 * ANSWER_TOKENS)
        self.assertEqual(spend_all(b, secret), (0, "BUDGET_SPENT"))

        secret = self.shared_key(replicas, "bob", requests_per_minute=1)
        self.assertEqual(spend_all(a, secret), (1, "KEY_RATE_LIMITED"))
        eventually(lambda: c.request("/api/v1/key", secret)[1]["tokens_today"] == ANSWER_TOKENS)
        self.assertEqual(spend_all(c, secret), (0, "KEY_RATE_LIMITED"))

    def test_answers_without_a_limit_overrun_a_budget_by_at_most_one_prompt(self):
        replicas = self.service.replicas(3)
        self.engine.seconds = 0.3
        for name, limits in {"alice": [None] * 6, "bob": [300, None, 450, 20, None, 700]}.items():
            self.shared_key(replicas, name, tokens_per_day=1500)
            secret = self.shared_key(replicas, f"{name}:agent", tokens_per_day=1000)
            with concurrent.futures.ThreadPoolExecutor(6) as pool:
                codes = pool.map(lambda it, limit: it.chat(secret, fields={"max_tokens": limit})[0], replicas * 2, limits)
            self.assertLessEqual(set(codes), {"ok", "BUDGET_SPENT"})
            self.assertEqual(spend_all(replicas[0], secret)[1], "BUDGET_SPENT")
            self.assertIn(replicas[0].tokens_used()[f"key:{name}/agent"], range(1000, 1001 + PROMPT_TOKENS))

    def test_budgets_in_money_count_all_replicas(self):
        # An answer costs a cent. The node can afford 30, and alice 12.
        cloud = {
            "INFERENCE__OPENAI": f'[{{ name = "cloud", url = "http://127.0.0.1:{self.service.engine.port}", external = true }}]',
            "INFERENCE__PRICES": "{ m = { input = 0, output = 1000 } }",
            "INFERENCE__BUDGET": "{ usd_per_month = 0.3 }",
        }
        replicas = self.service.replicas(3, **cloud)
        alice, bob = self.shared_key(replicas, "alice", usd_per_day=0.12), self.shared_key(replicas, "bob")
        body = {"model": "m", "messages": [{"role": "user", "content": "Hello."}], "max_tokens": 10}

        def spend(replica, secret):
            return sum(replica.request("/v1/chat/completions", secret, body)[0] == 200 for _ in range(35))

        with concurrent.futures.ThreadPoolExecutor() as pool:
            by_alice, by_bob = (sum(pool.map(spend, replicas, [it] * 3)) for it in (alice, bob))
        self.assertEqual((by_alice, by_bob), (12, 18))
        cost = lambda: sum(it.get("cost_nanousd", 0) for it in replicas[0].owner("/usage")["usage"])
        eventually(lambda: cost() == (by_alice + by_bob) * 10_000_000)

    def test_a_lease_returns_after_a_stop_and_is_settled_after_a_crash(self):
        a, b, c = replicas = self.service.replicas(3)
        secret = self.shared_key(replicas, "alice", tokens_per_day=60 * ANSWER_TOKENS)
        self.assertEqual([it.chat(secret)[0] for it in replicas], ["ok"] * 3)
        b.stop()
        c.stop(signal.SIGKILL)
        self.assertEqual(spend_all(a, secret)[1], "BUDGET_RESERVED")
        c.spawn().ready()
        eventually(lambda: spend_all(a, secret)[1] == "BUDGET_SPENT")
        eventually(lambda: a.tokens_used()["key:alice"] // ANSWER_TOKENS == 60)


class Accounts(ServiceTest):
    def test_replicas_share_the_keys_of_an_account_and_their_budgets(self):
        a, b = replicas = self.service.replicas(2)
        laptop = self.shared_key(replicas, "alice", tokens_per_day=10 * ANSWER_TOKENS)
        agent = self.shared_key(replicas, "alice:agent", tokens_per_day=4 * ANSWER_TOKENS)
        self.assertEqual(spend_all(a, agent), (4, "BUDGET_SPENT"))
        eventually(lambda: b.request("/api/v1/key", laptop)[1]["tokens_today"] == 4 * ANSWER_TOKENS)
        self.assertEqual([spend_all(b, it) for it in (agent, laptop)], [(0, "BUDGET_SPENT"), (6, "BUDGET_SPENT")])
        self.assertEqual([it["requests"] for it in a.request("/api/v1/key/usage", laptop)[1]["usage"]], [6, 4])

        with concurrent.futures.ThreadPoolExecutor() as pool:
            for value in range(1, 11):
                changes = [{"requests_per_minute": value}, {"priority": value}]
                list(pool.map(lambda it, change: it.owner("/keys/alice/change", change), replicas, changes))
                limits = a.owner("/keys/alice/change", {})["limits"]
                self.assertEqual([limits["requests_per_minute"], limits["priority"]], [value, value])

        rotated = a.owner("/keys/alice/rotate", {})["secret"]
        eventually(lambda: accepts(b, rotated))
        self.postgres.stop()
        b.stop().spawn().ready()
        self.assertEqual([accepts(b, it) for it in (laptop, agent, rotated)], [False, True, True])

    def test_a_replica_with_several_pages_of_accounts_accepts_keys_from_its_first_request(self):
        replica = Replica(self.service).ready()
        self.postgres.add_idle_accounts(4000)
        secret = replica.create_key("zoe")
        replica.stop().spawn()
        self.assertEqual(eventually(lambda: replica.request("/api/v1/key", secret)[0]), 200)

    def test_accounts_have_no_limit_and_are_loaded_on_first_use(self):
        a = Replica(self.service).ready()
        self.postgres.add_idle_accounts(5000)
        secret = a.create_key("zoe", tokens_per_day=10 * ANSWER_TOKENS)
        b = Replica(self.service).ready()
        self.assertEqual(self.postgres.query("SELECT count(*) FROM bizra.quotas"), "0")
        self.assertEqual(len(list(b.pages("/keys?limit=2000", "keys", "from"))), 5001)
        self.assertEqual(a.chat(secret)[0], "ok")
        a.owner("/keys/zed", {}), a.owner("/keys/zoe:phone", {})
        gone, kept = a.create_key("zack"), a.create_key("zita")
        b.stop(), a.owner("/keys/zack", method="DELETE"), b.spawn().ready()
        eventually(lambda: b.request("/readyz", "")[0] == 200)
        self.postgres.stop()
        b.stop().spawn().ready()
        self.assertEqual([accepts(b, it) for it in (gone, kept, secret)], [False, True, True])
        # Alone, a node loads them from its store in the same way.
        b.settings = {"CLUSTER__MAY_LEAVE": "true"}
        b.stop().spawn().ready().owner("/keys/zita", method="DELETE")
        added = b.create_key("zora")
        self.assertEqual([accepts(b, it) for it in (kept, secret, added)], [False, True, True])
        b.owner("/keys/zed", {}, status=409)

    def test_a_database_of_3f3f64db_upgrades_without_loss(self):
        schema = (CHECKOUT / "crates/cluster/migrations/0001_initial.sql").read_text()
        rows = (CHECKOUT / "tests/fixtures/postgres-3f3f64db.sql").read_text()
        migrations = "CREATE TABLE migrations (version integer PRIMARY KEY, applied_at timestamptz DEFAULT now())"
        self.postgres.query(f"CREATE SCHEMA bizra; SET search_path = bizra; {migrations}; {schema} {rows}")
        secret, envelope = re.findall(r"^-- (?:API key|Envelope): (.*)", rows, re.MULTILINE)
        (replica,) = self.service.replicas(1)
        self.assertEqual(replica.request("/api/v1/key", secret)[1]["limits"]["tokens_per_day"], 1000)
        rotated = replica.owner("/keys/alice/rotate", {})["secret"]
        statuses = [replica.request(f"/api/v1/pci/envelope/{envelope}", it)[0] for it in (secret, rotated)]
        self.assertEqual(statuses, [401, 200])
        self.assertEqual(replica.chat(rotated)[0], "ok")
        token = re.search(r"INSERT INTO .*cluster_info.*'([\w-]{43})'", rows)[1]
        self.assertEqual(replica.request("/api/v1/keys", token)[0], 200)
        self.assertEqual(self.postgres.query("SELECT count(owner_token) FROM bizra.cluster_info"), "0")


class Envelopes(ServiceTest):
    def verify(self, bundle, replica_list):
        path = self.service.root / "replicas.json"
        path.write_text(json.dumps(replica_list))
        command = [PROGRAMS / "bizra", "envelope", "verify", "-", "--signer", path]
        return subprocess.run(command, input=json.dumps(bundle), capture_output=True, text=True).stdout

    def test_proofs_outlive_their_replica_and_stay_private(self):
        a, b = replicas = self.service.replicas(2)
        alice, bob = (self.shared_key(replicas, it) for it in ("alice", "bob"))
        first, _ = (a.chat(alice, **{"x-session-id": "one"})[1] for _ in range(2))
        self.assertEqual([b.request(f"/api/v1/pci/envelope/{first}", it)[0] for it in (alice, bob)], [200, 404])
        self.assertEqual([len(b.request("/api/v1/key/envelopes?q=child", it)[1]["matches"]) for it in (alice, bob)], [2, 0])
        # More than one tile of the Merkle tree.
        ids = [a.owner("/pci/envelope/create", {"payload": i})["id"] for i in range(260)]
        a.owner("/identity/rotate", {})
        last = a.chat(alice)[1]
        shutil.rmtree(a.stop().data)

        keys = b.request("/log/replicas", "")[1]
        for id in first, ids[255], last:
            self.assertRegex(self.verify(b.owner(f"/pci/envelope/{id}/bundle", {}), keys), r"log +ok +entry \d+ of 263\nvalid")
        bundle = b.owner(f"/pci/envelope/{first}/bundle", {"request": {"messages": [{"role": "user", "content": "Why?"}]}})
        self.assertRegex(self.verify(bundle, keys), "question +ok")
        self.assertRegex(self.verify(bundle, {"replicas": [it for it in keys["replicas"] if it["state"] == "live"]}), "signer +FAILED")
        self.assertEqual(len({it["id"] for it in b.pages("/pci/envelopes?limit=100", "envelopes", "after")}), 263)
        self.assertEqual(len(list(b.pages("/pci/envelopes/search?limit=100", "matches", "before"))), 263)

        self.assertIn("turns 1 to 2 without a gap", self.verify(b.owner(f"/pci/envelope/{first}/conversation"), keys))

    def test_a_conversation_that_several_replicas_answer_is_one_chain(self):
        a, b, c = replicas = self.service.replicas(3)
        alice, session = self.shared_key(replicas, "alice"), {"x-session-id": "one"}
        first = a.chat(alice, **session)[1]
        with concurrent.futures.ThreadPoolExecutor(6) as pool:
            list(pool.map(lambda it: it.chat(alice, **session), replicas * 4))
        # In an outage, a replica goes on from the last turn that it knows.
        c.chat(alice, **session), self.postgres.stop(), c.chat(alice, **session), self.postgres.start()
        eventually(lambda: all(it.health() == "healthy" for it in replicas))
        c.chat(alice, **session), b.chat(alice, **session)
        turns, keys = a.owner(f"/pci/envelope/{first}/conversation"), a.request("/log/replicas", "")[1]
        self.assertIn("turns 1 to 17 without a gap", self.verify(turns, keys))
        self.assertIn("turn 5 is missing", self.verify(turns[:4] + turns[5:], keys))
        unchecked = subprocess.run([PROGRAMS / "bizra", "envelope", "verify", "-"], input=json.dumps(turns), capture_output=True, text=True)
        self.assertIn("--signer", unchecked.stdout)
        self.postgres.stop(), a.chat(alice, **session), self.postgres.start()
        eventually(lambda: a.request(f"/api/v1/pci/envelope/{first}/conversation", alice)[0] == 409)

    def test_an_erasure_reaches_a_replica_that_was_cut_off(self):
        a, b, c = replicas = self.service.replicas(3)
        alice, bob = (self.shared_key(replicas, it) for it in ("alice", "bob"))
        c.link.is_up.clear()
        erased, kept = [it.chat(alice)[1] for it in replicas], [b.chat(bob)[1]]
        save_conversation(b, alice, "earlier")
        self.assertEqual(b.request("/api/v1/memory/documents", alice, {"name": ".chats/earlier/a.txt", "text": "earlier"})[0], 200)
        response = a.owner("/pci/envelopes/erase", {"key": "alice"})
        self.assertEqual((response["erased"], len(response["pending_replicas"])), (2, 1))
        save_conversation(b, alice, "later")
        self.assertEqual(b.request("/api/v1/memory/documents", alice, {"name": ".chats/later/a.txt", "text": "later"})[0], 200)
        self.assertIsNone(b.owner(f"/pci/envelope/{erased[1]}")["envelope"])
        kept.append(c.chat(alice)[1])
        c.link.is_up.set()
        eventually(lambda: self.postgres.query("SELECT count(*) FROM bizra.envelopes") == "5" and c.health() == "healthy")
        for replica in replicas:
            has_text = [replica.owner(f"/pci/envelope/{id}")["envelope"] is not None for id in erased + kept]
            self.assertEqual(has_text, [False] * 3 + [True] * 2)
        self.assertEqual([it["id"] for it in c.request("/api/v1/conversations", alice)[1]["conversations"]], ["later"])
        self.assertEqual([it["name"] for it in c.request("/api/v1/memory/documents", alice)[1]["documents"]], [".chats/later/a.txt"])
        self.assertEqual(a.owner("/pci/envelopes/erase", {"ids": kept[:1]}), {"erased": 1})
        self.assertEqual(a.owner("/pci/envelopes/erase", {"all": True}), {"erased": 1})
        self.assertEqual(self.postgres.query("SELECT count(body) + count(salt) FROM bizra.envelopes"), "0")

    def test_removing_an_account_reaches_the_database_and_a_replica_that_was_cut_off(self):
        a, b, c = replicas = self.service.replicas(3)
        alice, bob = (self.shared_key(replicas, it) for it in ("alice", "bob"))

        def store_data(replica, secret, phrase):
            save_conversation(replica, secret, f"{phrase}{replica.port}")
            self.assertEqual(replica.request("/api/v1/memory/documents", secret, {"name": "a.txt", "text": phrase})[0], 200)
            self.assertEqual(replica.request("/api/v1/preferences/set", secret, {"type": "language", "value": "de"})[0], 200)
            self.assertEqual(replica.chat(secret)[0], "ok")

        def holders(phrase):
            return [it for it in replicas if phrase.encode() in (it.data / "node.redb").read_bytes()]

        store_data(a, alice, "swordfish"), store_data(b, alice, "swordfish"), store_data(b, bob, "marlin")
        export = [json.loads(it) for it in a.owner("/accounts/alice/export").splitlines()]
        self.assertEqual([it["type"] for it in export[3:]], ["conversation"] * 2 + ["document"] + ["envelope"] * 2 + ["request"] * 2 + ["end"])
        self.assertEqual(len(c.request("/api/v1/memory/documents", alice)[1]["documents"]), 1)
        file_query = "SELECT pg_relation_filenode('bizra.envelopes')"
        old_file = self.postgres.query(file_query)
        c.link.is_up.clear()
        response = a.owner("/accounts/alice", method="DELETE")
        self.assertEqual((response["erased"], len(response["pending_replicas"])), (2, 1))
        self.assertEqual(holders("swordfish"), [c])
        self.assertEqual(self.postgres.query("SELECT DISTINCT left(owner, 3) FROM bizra.items WHERE kind = 'preferences'"), "bob")
        self.assertNotEqual(self.postgres.query(file_query), old_file)

        self.assertEqual(c.chat(alice)[0], "ok")
        c.link.is_up.set()
        eventually(lambda: self.postgres.query("SELECT count(*) FROM bizra.envelopes") == "4")
        self.assertEqual((holders("swordfish"), holders("marlin"), accepts(c, alice)), ([], [b], False))
        self.assertEqual(self.postgres.query("SELECT account FROM bizra.envelopes WHERE body IS NOT NULL"), "key:bob")
        owners = "SELECT left(owner, 7) FROM bizra.items WHERE kind <> 'preferences' UNION SELECT left(owner, 7) FROM bizra.requests"
        self.assertEqual(self.postgres.query(owners), "key:bob")

    def test_retention_reaches_the_envelopes_of_a_removed_replica(self):
        a = Replica(self.service).ready()
        ids = [a.chat(a.token)[1] for _ in range(2)]
        a.stop()
        self.postgres.query("UPDATE bizra.envelopes SET stored_ms = stored_ms - 2 * 86400000 WHERE index = 0")
        b = Replica(self.service, STORE__LOG_DAYS_MAX="1", STORE__KEEP_ANSWER_TEXT="false").ready()
        eventually(lambda: [b.owner(f"/pci/envelope/{id}")["envelope"] is None for id in ids] == [True, False])
        b.chat(b.token), b.stop()
        self.assertEqual(self.postgres.query("SELECT count(*), count(body) FROM bizra.envelopes"), "3|1")


class Joining(ServiceTest):
    def assert_refused(self, replica, reason):
        self.assertNotEqual(replica.process.wait(60), 0)
        self.assertIn(reason, replica.log.read_text())
        self.assertNotIn("hunter2", replica.log.read_text())

    def test_a_joining_node_uploads_its_data_and_a_copy_is_not_double_counted(self):
        a, rival = self.service.replicas(2, CLUSTER__POSTGRES_URL="")
        token, secret = a.token, a.create_key("alice", tokens_per_day=5 * ANSWER_TOKENS)
        rival.create_key("alice")
        id = a.chat(secret)[1]
        a.settings = rival.settings = {"CLUSTER__POSTGRES_URL": self.postgres.url()}
        a.stop()
        early = Replica(self.service, copy_of=a, CLUSTER__POSTGRES_URL="").ready().stop()
        a.spawn().ready().stop()
        early.settings, a.settings = a.settings, {}
        self.assert_refused(early.spawn(), "copy of another replica")
        self.assert_refused(a.spawn(), "cluster.may_leave")
        self.assert_refused(rival.stop().spawn(), "different API keys named alice")
        b, copy = Replica(self.service).ready(), Replica(self.service, copy_of=a).ready()
        self.assertEqual(b.request("/api/v1/keys", token)[0], 200)
        self.assertEqual(b.request(f"/api/v1/pci/envelope/{id}", secret)[0], 200)
        self.assertEqual(spend_all(copy, secret), (4, "BUDGET_SPENT"))
        copy.stop()
        self.assertEqual(b.tokens_used(), {"key:alice": 5 * ANSWER_TOKENS})

    def test_a_moved_directory_uploads_the_rest_and_a_rolled_back_one_is_refused(self):
        a = Replica(self.service).ready().stop()
        snapshot = {it: it.read_bytes() for it in a.data.glob("node.*")}
        a.spawn().ready().chat(a.token)
        eventually(a.tokens_used)
        self.postgres.stop()
        a.chat(a.token), a.stop(), self.postgres.start()
        moved = Replica(self.service, copy_of=a).ready()
        eventually(lambda: moved.tokens_used() == {"owner": 2 * ANSWER_TOKENS})
        for path, content in snapshot.items():
            path.write_bytes(content)
        self.assert_refused(a.spawn(), "cloned or rolled back")

    def test_a_copy_from_before_joining_revives_no_token(self):
        a = Replica(self.service, CLUSTER__POSTGRES_URL="").ready().stop()
        copy, old = Replica(self.service, copy_of=a, CLUSTER__POSTGRES_URL="").ready().stop(), a.token
        a.settings = copy.settings = {"CLUSTER__POSTGRES_URL": self.postgres.url()}
        a.spawn().ready().owner("/token/rotate", {})
        self.assertEqual([it.request("/api/v1/keys", old)[0] for it in (copy.spawn().ready(), a)], [401, 401])

    def test_doctor_tests_the_database_without_changing_it(self):
        def database_checks(url):
            command = [PROGRAMS / "bizra", "--data-dir", self.service.root / "new", "doctor", "--json"]
            output = subprocess.run(command, env={"BIZRA_CLUSTER__POSTGRES_URL": url}, capture_output=True, text=True).stdout
            return [f"{it['state']}: {it['text']}" for it in json.loads(output)["checks"] if it["check"] == "database"]

        self.assertRegex("\n".join(database_checks(self.postgres.url())), r"^ok: PostgreSQL \d+, empty\nwarn: no synchronous standby")
        self.assertRegex(database_checks(self.postgres.url().replace("hunter2", "wrong"))[0], "^fail: password")
        self.postgres.query("CREATE ROLE reader LOGIN PASSWORD 'hunter2'")
        self.assertRegex(database_checks(self.postgres.url().replace("//bizra", "//reader"))[0], "^fail: the role may not")
        self.assertEqual(self.postgres.query("SELECT to_regnamespace('bizra')"), "")

    def test_tls_verifies_the_server(self):
        url, file = self.postgres.url() + "?sslmode=verify-full", self.service.root / "url"
        self.assert_refused(Replica(self.service, CLUSTER__POSTGRES_URL=url), "cluster.postgres_ca_file")
        file.touch(mode=0o600)
        file.write_text(url + "\n")
        ca = self.postgres.root / "data/server.crt"
        Replica(self.service, CLUSTER__POSTGRES_URL="", CLUSTER__POSTGRES_URL_FILE=file, CLUSTER__POSTGRES_CA_FILE=ca).ready()
        sql = "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'bizra'"
        self.assertEqual(self.postgres.query(sql), "t")


class Faults(ServiceTest):
    def test_a_replica_restarts_and_answers_within_its_lease_during_an_outage(self):
        a = Replica(self.service).ready()
        secret = a.create_key("alice", tokens_per_day=20 * ANSWER_TOKENS)
        self.assertEqual(a.chat(secret)[0], "ok")
        # This takes two syncs, after which the first key's lease is on disk.
        unlimited = a.create_key("bob")
        self.postgres.stop()
        a.stop(signal.SIGKILL).spawn().ready()
        self.assertEqual((a.health(), a.request("/readyz", "")[0]), ("degraded", 200))
        answers, code = spend_all(a, secret)
        self.assertEqual((answers in range(8, 11), code), (True, "CLUSTER_UNAVAILABLE"))
        self.assertEqual(a.chat(unlimited)[0], "ok")
        for path in "/keys/eve", "/token/rotate":
            self.assertIn("PostgreSQL", a.owner(path, {}, status=503)["error"])
        self.postgres.start()
        eventually(lambda: a.health() == "healthy")
        self.assertEqual(spend_all(a, secret)[1], "BUDGET_SPENT")
        used = a.tokens_used()
        self.assertEqual((used["key:alice"] - 20 * ANSWER_TOKENS in range(PROMPT_TOKENS + 1), used["key:bob"]), (True, ANSWER_TOKENS))

    def test_a_cut_off_replica_stops_after_its_grace_period(self):
        a, stopped = self.service.replicas(2)
        cut_off = Replica(self.service, CLUSTER__GRACE_SECONDS="8").ready()
        alice, bob = (self.shared_key([a, stopped, cut_off], it) for it in ("alice", "bob"))
        stopped.stop(), cut_off.link.is_up.clear(), stopped.link.is_up.clear()
        self.assertTrue(accepts(cut_off, alice))
        self.assertEqual(len(a.owner("/keys/alice", method="DELETE")["pending_replicas"]), 1)
        stopped.spawn().ready()
        eventually(lambda: cut_off.request("/readyz", "")[0] == 503)
        for it in stopped, cut_off:
            self.assertEqual([it.chat(key)[0] for key in (alice, bob)], ["CLUSTER_UNAVAILABLE"] * 2)
            self.assertEqual(it.request("/api/v1/keys", a.token, **{"x-forwarded-for": "192.0.2.1"})[0], 503)
            it.link.is_up.set()
            eventually(lambda: (accepts(it, alice), it.chat(bob)[0], it.request("/readyz", "")[0]) == (False, "ok", 200))

    def test_a_key_that_was_revoked_on_a_cut_off_replica_cannot_escape_by_rotation(self):
        a, b = replicas = self.service.replicas(2)
        stolen = self.shared_key(replicas, "alice")
        a.link.is_up.clear()
        eventually(lambda: a.health() == "degraded")
        a.owner("/keys/alice", method="DELETE"), a.stop(signal.SIGKILL)
        rotated = b.request("/api/v1/keys/alice:default/rotate", stolen, {})[1]["secret"]
        a.link.is_up.set()
        self.assertFalse(accepts(a.spawn().ready(), rotated))
        eventually(lambda: not accepts(b, rotated))

    def test_the_shipped_proxy_keeps_a_key_on_one_replica_and_sends_no_request_twice(self):
        replicas = self.service.replicas(3)
        proxy = self.service.balancer(replicas, method=None)
        node_of = lambda secret, **headers: proxy.request("/v1/chat/completions", secret, body, **headers)[1]["bizra"]["envelope"]["sender"]
        body = {"model": "m", "messages": [{"role": "user", "content": "Why?"}], "max_tokens": 9}
        keys = [self.shared_key(replicas, f"k{it}") for it in range(20)]
        nodes = [{node_of(it), node_of(it, **{"x-api-key": it}), node_of("a provider's", **{"x-api-key": it})} for it in keys]
        self.assertEqual(({len(it) for it in nodes}, len(set.union(*nodes)) > 1), ({1}, True))

        self.engine.requests.clear(), self.engine.may_finish.clear()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            response = pool.submit(proxy.request, "/v1/chat/completions", keys[0], body)
            eventually(lambda: self.engine.requests)
            sender = lambda it: it.owner("/pci/envelope/create", {"payload": 1})["sender"]
            next(it for it in replicas if sender(it) in nodes[0]).stop(signal.SIGKILL)
            self.engine.may_finish.set()
        self.assertEqual((response.result()[0], len(self.engine.requests)), (502, 1))

    def test_a_lost_database_is_restored_or_refilled_only_on_request(self):
        a = Replica(self.service).ready()
        secret = a.create_key("alice")
        dump = subprocess.check_output([POSTGRES.with_name("pg_dump"), self.postgres.url()])
        a.chat(secret), a.owner("/keys/alice", method="DELETE"), a.create_key("bob")
        self.postgres.query("ALTER SCHEMA bizra RENAME TO lost")
        eventually(lambda: "cluster.may_leave" in (a.owner("/health").get("reason") or ""))
        subprocess.run([POSTGRES.with_name("psql"), "-X1v", "ON_ERROR_STOP=1", self.postgres.url()], input=dump, capture_output=True, check=True)
        eventually(lambda: a.health() == "healthy" and a.tokens_used() == {"key:alice": ANSWER_TOKENS})
        self.assertEqual({it["name"]: it["suspended"] for it in a.owner("/keys")["keys"]}, {"alice": False, "bob": True})
        self.assertFalse(accepts(a, secret))

        a.stop()
        self.postgres.query("ALTER SCHEMA bizra RENAME TO lost_again")
        b = Replica(self.service).ready()
        self.assertIn("another cluster", a.spawn().ready().owner("/health")["reason"])
        a.settings["CLUSTER__MAY_LEAVE"] = "true"
        a.stop().spawn()
        eventually(lambda: b.tokens_used() == {"key:alice": ANSWER_TOKENS})

    def test_a_failover_undoes_no_revocation_rotation_or_erasure(self):
        a, b, late = replicas = self.service.replicas(3)
        alice, bob, carol, dan = (self.shared_key(replicas, it) for it in ("alice", "bob", "carol", "dan"))
        old_token, erased = late.token, [a.chat(bob)[1], late.chat(bob)[1], a.chat(dan)[1]]
        eventually(lambda: self.postgres.query("SELECT count(body) FROM bizra.envelopes") == "3")
        late.stop()
        self.postgres.copy_to_standby()
        a.owner("/keys/alice", method="DELETE"), a.owner("/keys/carol/limits", {"models": ["other"]})
        a.owner("/pci/envelopes/erase", {"key": "bob"}), a.owner("/accounts/dan", method="DELETE"), a.owner("/token/rotate", {})
        kept, new_dan = a.chat(bob)[1], a.create_key("dan")
        a.stop(), b.stop()
        self.postgres.fail_over()
        # The replica that missed it all comes first, and goes on as if nothing had happened.
        self.assertTrue(accepts(late.spawn().ready(), alice))
        late.owner("/keys/alice/change", {"priority": 2}), late.owner("/keys/alice/change", {"priority": 3})
        late.owner("/pci/envelopes/erase", {"key": "carol"})
        self.assertFalse(accepts(a.spawn().ready(), alice))
        b.spawn().ready()
        self.assertFalse(accepts(a, new_dan))
        a.owner("/keys/dan/confirm", {})
        for it in replicas:
            eventually(lambda: it.token != old_token and (accepts(it, dan), accepts(it, new_dan)) == (False, True))
            eventually(lambda: (accepts(it, alice), it.chat(carol)[0]) == (False, "MODEL_NOT_ALLOWED"))
            eventually(lambda: [it.owner(f"/pci/envelope/{id}")["envelope"] is None for id in erased + [kept]] == [True] * 3 + [False])
            self.assertEqual(it.request("/api/v1/keys/eve", old_token, {})[0], 401)
        self.assertEqual(self.postgres.query("SELECT count(body) FROM bizra.envelopes WHERE account <> 'key:carol'"), "1")
        self.assertIn("has applied them again: the rotation of the token, an erasure", a.log.read_text())
        self.assertNotIn("applied them again", b.log.read_text())

    def test_a_replica_whose_start_the_standby_has_missed_is_named(self):
        a, b = self.service.replicas(2)
        alice = self.shared_key([a, b], "alice")
        b.stop(), self.postgres.copy_to_standby(), b.spawn().ready().link.is_up.clear(), self.postgres.fail_over()
        eventually(lambda: a.request("/api/v1/usage", a.token)[0] == 200)
        self.assertEqual((len(a.owner("/keys/alice", method="DELETE")["pending_replicas"]), accepts(b, alice)), (1, True))

    def test_a_revocation_needs_no_database_and_names_who_has_not_confirmed_it(self):
        a, b, c = replicas = self.service.replicas(3)
        alice, phone, laptop, bob, eve = (self.shared_key(replicas, it) for it in ("alice", "alice:phone", "alice:laptop", "bob", "eve"))
        self.assertNotIn("pending_replicas", a.owner("/keys/bob", method="DELETE"))
        self.assertEqual([accepts(it, bob) for it in replicas], [False] * 3)
        c.link.is_up.clear()
        self.assertEqual(len(a.owner("/keys/eve", method="DELETE")["pending_replicas"]), 1)
        c.link.is_up.set()
        eventually(lambda: not accepts(c, eve))

        self.postgres.stop()
        self.assertIn("PostgreSQL", a.owner("/keys/alice:phone", method="DELETE")["pending_replicas"][0])
        b.owner("/keys/alice:laptop", method="DELETE")
        self.assertEqual([accepts(it, phone) for it in replicas], [False, True, True])
        self.assertFalse(accepts(b.stop(signal.SIGKILL).spawn().ready(), laptop))
        self.postgres.start()
        eventually(lambda: [accepts(it, key) for it in replicas for key in (alice, phone, laptop)] == [True, False, False] * 3)

    def test_faults_under_load_overrun_no_budget_and_lose_no_usage(self):
        run_faults(self.service, keys=40, callers=CALLERS, outage_seconds=0)

    def test_a_rolling_restart_fails_no_request(self):
        self.assertEqual(set(run_rolling_restart(self.service, keys=8, callers=CALLERS)), {"ok"})
