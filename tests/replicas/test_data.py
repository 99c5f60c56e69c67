"""The accounts' data. The same tests run on a single node, and on replicas that get the requests in turn."""

import concurrent.futures
import contextlib
import itertools
import json
import re
import shutil
from urllib.parse import quote

from harness import ServiceTest, eventually

SECRET = "Maple7River!29"


class DataTest(ServiceTest):
    def use(self, nodes):
        self.nodes, self.turns = nodes, itertools.cycle(nodes)

    def cloud(self):
        return {"INFERENCE__OPENAI": f'[{{ name = "cloud", url = "http://127.0.0.1:{self.engine.port}", external = true }}]'}

    def api(self, secret, path, body=None, method=None, status=200):
        """Calls the next node."""
        node = next(self.turns)
        actual, response = node.request("/api/v1" + path, secret, body, method)
        self.assertEqual(actual, status, (path, response, node.log.read_text()[-1500:]))
        return response

    def prompts(self, secret, text, **fields):
        """Returns what the engine gets for `text` from each node."""

        def prompt(node):
            self.assertEqual(node.chat(secret, text, fields)[0], "ok", node.log.read_text()[-1500:])
            return json.dumps(self.engine.requests[-1]["messages"])

        return [prompt(it) for it in self.nodes]

    def assert_prompts(self, secret, text, having="", without="\0", **fields):
        for prompt in self.prompts(secret, text, **fields):
            self.assertTrue(having in prompt and without not in prompt, prompt)

    def save(self, secret, id, *messages, revision=0, status=200):
        messages = [it if isinstance(it, dict) else {"role": "user", "text": it} for it in messages]
        return self.api(secret, f"/conversations/{id}", {"revision": revision, "content": {"title": id, "messages": messages}}, status=status)

    def conversations(self, secret, search=""):
        return [it["id"] for it in self.api(secret, f"/conversations?search={quote(search)}")["conversations"]]

    def add_document(self, secret, name, text):
        return self.api(secret, "/memory/documents", {"name": name, "text": text})

    def register_secret(self, secret):
        self.api(secret, "/secrets", {"machine": "laptop", "sources": [{"name": "/shop/.env", "content": f"DB_PW={SECRET}"}]})


class Scenarios:
    """Tests for a `DataTest` with `start`, which returns its nodes."""

    def setUp(self):
        super().setUp()
        self.use(self.start(**self.cloud()))
        self.alice, self.bob = (self.shared_key(self.nodes, it) for it in ("alice", "bob"))

    def test_conversations(self):
        alice, bob = self.alice, self.bob
        created = self.save(alice, "birds", "A heron\0 wades.")
        self.save(alice, "birds", status=409), self.save(alice, "fish", "Carp"), self.save(bob, "birds", "Crows")
        saved = self.save(alice, "birds", "A heron\0 wades.", "ÄRGER", revision=1)
        self.assertEqual((saved["revision"], saved["created_ms"]), (2, created["created_ms"]))
        self.assertEqual(self.api(alice, "/conversations")["conversations"][0], saved)
        self.assertEqual(self.api(alice, "/conversations/birds")["content"]["messages"][0]["text"], "A heron\0 wades.")
        searches = {"": ["birds", "fish"], "ärger HERON": ["birds"], "fis": ["fish"], "crows": [], "heron carp": [], "%": []}
        self.assertEqual({it: self.conversations(alice, it) for it in searches}, searches)

        def race(node, id, revision):
            return node.request(f"/api/v1/conversations/{id}", alice, {"revision": revision, "content": {"title": "", "messages": []}})[0]

        with concurrent.futures.ThreadPoolExecutor(9) as pool:
            self.assertEqual(sorted(pool.map(race, self.turns, ["fish"] * 9, [1] * 9)), [200] + [409] * 8)
        with concurrent.futures.ThreadPoolExecutor(60) as pool:
            self.assertEqual(set(pool.map(race, self.turns, range(60), [0] * 60)), {200})

        envelope = self.nodes[0].chat(alice)[1]
        self.save(alice, "erased", "kept", {"role": "assistant", "text": "swordfish", "envelope_id": envelope})
        self.api(self.nodes[0].token, "/pci/envelopes/erase", {"ids": [envelope]})
        erased = self.api(alice, "/conversations/erased")
        self.assertEqual((erased["revision"], [it["text"] for it in erased["content"]["messages"]]), (2, ["kept", ""]))
        self.assertEqual(self.conversations(alice, "swordfish"), [])
        self.api(alice, "/conversations/birds", method="DELETE"), self.api(alice, "/conversations/birds", status=404)
        self.save(alice, "birds", revision=2, status=409)
        self.assertEqual(self.conversations(bob), ["birds"])

    def test_documents_and_shares(self):
        alice, bob, memory = self.alice, self.bob, {"memory": True}
        question = "When is the boiler serviced?"
        self.add_document(alice, "home/boiler.md", "The boiler is serviced in March.")
        self.assert_prompts(alice, question, "March", bizra=memory)
        self.add_document(alice, "home/boiler.md", "The boiler is serviced in May.\0")
        self.assert_prompts(alice, f"Again: {question}", "May", "March", bizra=memory)
        listings = [self.api(alice, "/memory/documents")["documents"] for _ in self.nodes]
        self.assertEqual(listings, listings[:1] * len(self.nodes))

        self.api(alice, "/memory/shares", {"action": "share", "folder": "home", "account": "bob"})
        self.assert_prompts(bob, question, without="May", bizra=memory)
        self.api(bob, "/memory/shares", {"action": "accept", "folder": "home", "account": "alice"})
        self.assert_prompts(bob, f"Now: {question}", "May", bizra=memory)
        self.api(alice, "/memory/shares", {"action": "unshare", "folder": "home", "account": "bob"})
        self.assert_prompts(bob, f"Now: {question}", without="May", bizra=memory)

        with concurrent.futures.ThreadPoolExecutor(6) as pool:
            list(pool.map(lambda it: self.add_document(alice, f".chats/talk/{it}.txt", f"Note {it}"), range(6)))
        self.assertEqual(len(self.api(alice, "/memory/documents")["documents"]), 7)
        self.save(alice, "talk"), self.api(alice, "/conversations/talk", method="DELETE")
        self.api(alice, "/memory/documents/home%2Fboiler.md", method="DELETE")
        self.api(alice, "/memory/documents/home%2Fboiler.md", method="DELETE", status=404)
        self.assert_prompts(alice, f"Again: {question}", without="May", bizra=memory)
        self.assertEqual(self.api(alice, "/memory/documents")["documents"], [])

    def test_preferences(self):
        token = self.nodes[0].token
        self.api(self.alice, "/preferences/set", {"type": "language", "value": "Basque"})
        self.assert_prompts(self.alice, "Why?", "Basque", bizra={"memory": True})
        self.assert_prompts(self.bob, "Why?", without="Basque", bizra={"memory": True})
        with concurrent.futures.ThreadPoolExecutor(9) as pool:
            list(pool.map(lambda it: self.api(token, "/preferences/observe", {"subject": "bob", "type": "style", "value": "formal"}), range(9)))
        self.assertIn('"observations": 9', json.dumps(self.api(token, "/preferences/of/bob")))
        self.assertEqual([it["subject"] for it in self.nodes[-1].pages("/preferences?limit=1", "subjects", "after")], ["alice", "bob"])
        self.api(token, "/preferences/forget", {"subject": "alice", "type": "language"})
        self.assert_prompts(self.alice, "Why?", without="Basque", bizra={"memory": True})

    def test_secrets(self):
        self.assert_prompts(self.alice, "Hello")
        self.register_secret(self.alice)
        prompts = self.prompts(self.alice, f"Is {SECRET} good?")
        self.assertTrue(len(set(prompts)) == 1 and SECRET not in prompts[0], prompts)
        self.assert_prompts(self.bob, f"Is {SECRET} good?", SECRET)

        # One that a rule has found is remembered, also when it comes again without its label.
        values = [f"q8Zt{it}vLp2Xw9Rk4Nb7Ys" for it in range(9)]
        with concurrent.futures.ThreadPoolExecutor(9) as pool:
            codes = pool.map(lambda node, it: node.chat(self.alice, f'password = "{it}"')[0], self.turns, values)
            self.assertEqual(set(codes), {"ok"})
        self.assert_prompts(self.alice, " and ".join(values), without="vLp2Xw9")
        self.api(self.alice, "/secrets/forget", {"names": ["/shop/.env"]})
        self.assert_prompts(self.alice, f"And {SECRET} now?", SECRET)

    def test_a_conversation_is_stopped_through_any_node(self):
        turn = lambda node: node.chat(self.alice, **{"x-session-id": "agent"})[0]
        self.assertEqual({turn(it) for it in self.nodes[:2]}, {"ok"})
        path = "/api/v1/requests/conversations/%s/change" % self.api(self.alice, "/requests")["ended"][0]["conversation"]
        self.assertEqual(self.nodes[-1].request(path, self.bob, {"is_stopped": True})[0], 404)
        for is_stopped, outcome in (True, "STOPPED"), (False, "ok"):
            status, summary = self.nodes[-1].request(path, self.alice, {"is_stopped": is_stopped})
            self.assertEqual((status, summary["is_stopped"], summary["turns"] >= len(self.nodes[:2])), (200, is_stopped, True))
            eventually(lambda: {turn(it) for it in self.nodes[:2]} == {outcome})

    def test_a_mistyped_name_is_an_error_even_with_a_replica_gone(self):
        first, *others = self.nodes
        for node in others:
            node.stop()
        self.assertEqual(first.request("/api/v1/accounts/alcie", first.token, method="DELETE")[0], 404)
        self.assertEqual(first.request("/api/v1/pci/envelopes/erase", first.token, {"key": "alcie"})[0], 404)

    def test_requests_and_resumable_answers(self):
        alice, first, name = self.alice, self.nodes[0], "talk.0123456789abcdef"
        ids = [f"r{it}" for it in range(7)]
        for id in ids:
            next(self.turns).chat(alice, **{"x-request-id": id})
        first.chat(self.bob)
        self.assertEqual([it["id"] for it in self.api(alice, "/requests")["ended"]], ids[::-1])
        self.assertEqual([it["id"] for it in self.nodes[-1].pages("/requests?account=alice&limit=2", "ended", "before")], ids[::-1])

        def begin(pool, **headers):
            self.engine.requests.clear(), self.engine.may_finish.clear()
            answer = pool.submit(first.chat, alice, str(headers), **headers)
            eventually(lambda: self.engine.requests)
            self.turns = itertools.cycle(self.nodes[::-1])
            return answer

        with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
            stack.callback(self.engine.may_finish.set)
            answer = begin(pool, **{"x-request-id": "slow"})
            self.assertEqual([[it["id"] for it in self.api(key, "/requests")["running"]] for key in (alice, self.bob)], [["slow"], []])
            self.api(self.bob, "/requests/slow/cancel", {}, status=404)
            self.nodes[-1].owner("/requests/slow/cancel", {})
            self.assertNotEqual(answer.result()[0], "ok")

            answer = begin(pool, **{"x-bizra-stream-id": name})
            self.assertEqual(self.nodes[-1].request(f"/api/v1/streams/{name}", self.bob)[0], 404)
            readers = [pool.submit(it.request, f"/api/v1/streams/{name}", alice) for it in self.nodes]
            # A reader that does not follow the answer returns before it ends.
            self.assertEqual(concurrent.futures.wait(readers, timeout=1).done, set())
            self.engine.may_finish.set()
            (replayed,) = {it.result()[1] for it in readers}
            self.assertTrue(replayed.endswith("[DONE]\n\n"), replayed)
            self.api(first.token, "/pci/envelopes/erase", {"ids": [answer.result()[1]]})
            self.assertEqual({it.request(f"/api/v1/streams/{name}", alice)[0] for it in self.nodes}, {404})

            answer = begin(pool, **{"x-bizra-stream-id": name})
            self.assertEqual(self.nodes[-1].request(f"/api/v1/streams/{name}", alice, method="DELETE")[1], {"deleted": True})
            self.assertNotEqual(answer.result()[0], "ok")


class SingleNode(Scenarios, DataTest):
    def start(self, **settings):
        return self.service.replicas(1, CLUSTER__POSTGRES_URL="", **settings)


class Replicas(Scenarios, DataTest):
    def start(self, **settings):
        return self.service.replicas(3, **settings)


class Moving(DataTest):
    def test_data_moves_with_joining_nodes_and_outlives_them(self):
        a, b = nodes = self.service.replicas(2, CLUSTER__POSTGRES_URL="", **self.cloud())
        alice, bob = a.create_key("alice"), a.create_key("bob")
        self.use([a])
        self.save(alice, "birds", "Herons"), self.save(a.token, "same", "first"), self.register_secret(alice)
        self.add_document(alice, "boiler.md", "The boiler is serviced in May.")
        self.api(alice, "/memory/shares", {"action": "share", "folder": "boiler.md", "account": "bob"})
        self.api(bob, "/memory/shares", {"action": "accept", "folder": "boiler.md", "account": "alice"})
        self.api(alice, "/preferences/set", {"type": "language", "value": "Basque"})
        (redacted,) = self.prompts(alice, f"Is {SECRET} good?")
        self.use([b])
        self.save(b.token, "same", "second"), self.register_secret(b.token), self.use([a]), self.register_secret(a.token)
        first_turn = a.chat(alice, **{"x-session-id": "one"})[1]
        # This replica applies the erasure only after the nodes have joined, which it must not affect.
        late, early = self.service.replicas(2, **self.cloud())
        late.stop(), early.owner("/pci/envelopes/erase", {"all": True}), early.stop()
        token = a.token
        for it in nodes:
            it.settings["CLUSTER__POSTGRES_URL"] = self.postgres.url()
            shutil.rmtree(it.stop().spawn().ready().stop().data)

        self.use([late.spawn().ready()])
        eventually(lambda: not any(it["erasure_pending"] for it in late.request("/log/replicas", token)[1]["replicas"]))
        self.assertIn("/shop/.env", self.api(token, "/secrets")["warnings"][0])
        self.assertEqual((self.conversations(alice), len(self.conversations(token))), (["birds"], 2))
        self.assertEqual(len(self.api(alice, "/requests")["ended"]), 2)
        late.chat(alice, **{"x-session-id": "one"})
        self.assertEqual(len(self.api(alice, f"/pci/envelope/{first_turn}/conversation")), 2)
        self.assertEqual(self.prompts(alice, f"Is {SECRET} good?"), [redacted])
        self.assert_prompts(alice, "Why?", "Basque", bizra={"memory": True})
        self.assert_prompts(bob, "When is the boiler serviced?", "May", bizra={"memory": True})

    def test_replicas_agree_after_a_failover_and_repeat_deletions_and_secrets(self):
        self.use(self.service.replicas(2, **self.cloud()))
        (a, b), memory = self.nodes, {"memory": True}
        alice, bob = (self.shared_key(self.nodes, it) for it in ("alice", "bob"))
        self.add_document(alice, "pay.md", "The pay is 4711."), self.save(alice, "deleted")
        self.api(alice, "/memory/shares", {"action": "share", "folder": "pay.md", "account": "bob"})
        self.api(bob, "/memory/shares", {"action": "accept", "folder": "pay.md", "account": "alice"})
        self.postgres.copy_to_standby(), self.use([a])
        self.add_document(alice, "lost.md", "Lost."), self.api(alice, "/memory/documents")
        self.api(alice, "/memory/shares", {"action": "unshare", "folder": "pay.md", "account": "bob"})
        self.api(alice, "/conversations/deleted", method="DELETE"), self.register_secret(alice)
        self.postgres.fail_over()
        eventually(lambda: all(it.request("/api/v1/conversations", alice)[0] == 200 for it in (a, b)) and "applied them again" in a.log.read_text())
        self.use([b]), self.add_document(alice, "new.md", "New."), self.use([a, b])
        for _ in self.nodes:
            self.assertEqual([it["name"] for it in self.api(alice, "/memory/documents")["documents"]], ["new.md", "pay.md"])
        self.assertEqual(self.conversations(alice), [])
        self.assert_prompts(bob, "What is the pay?", without="4711", bizra=memory)
        self.assert_prompts(alice, f"Is {SECRET} good?", "BZR_SECRET", without=SECRET)

    def test_lost_secrets_are_named_if_they_cannot_be_repeated_and_a_removed_accounts_stay_removed(self):
        a, b = self.service.replicas(2, **self.cloud())
        alice, bob = (self.shared_key([a, b], it) for it in ("alice", "bob"))
        self.use([a]), self.register_secret(bob), b.owner("/accounts/bob", method="DELETE")
        self.postgres.copy_to_standby(), self.register_secret(alice), a.link.is_up.clear(), self.postgres.fail_over()
        eventually(lambda: b.request("/api/v1/secrets", alice)[0] == 200)
        self.use([b]), self.prompts(alice, "This makes a new key for the fingerprints."), a.link.is_up.set()
        self.assertIn("/shop/.env", eventually(lambda: self.api(alice, "/secrets")["warnings"])[0])
        self.assertEqual(self.postgres.query("SELECT count(*) FROM bizra.items WHERE owner LIKE 'key:bob%'"), "0")

    def test_an_outage_leaks_no_secret_and_hides_no_document(self):
        a, b, c = self.service.replicas(3, **self.cloud())
        self.use([a])
        alice, value = self.shared_key([a, b], "alice"), "q8Zt1vLp2Xw9Rk4Nb7Ys"
        self.add_document(alice, "a.md", "Herons wade."), self.assert_prompts(alice, "Hello")
        self.use([c]), self.register_secret(alice), self.use([a])
        # Waits for a refresh that has begun after the registration.
        c.stop(), self.postgres.query("ALTER SYSTEM SET log_statement = 'all'"), self.postgres.query("SELECT pg_reload_conf()")
        eventually(lambda: len(re.findall(r'list_versions.*\n.*"secrets"', (self.postgres.root / "log").read_text())) >= 2)
        self.postgres.stop()
        self.assert_prompts(alice, f'Is {SECRET} good? password = "{value}"', without=SECRET)
        self.engine.requests.clear()
        self.assertNotEqual(b.chat(alice, f"Is {SECRET} good?")[0], "ok")
        self.assertNotEqual(a.chat(alice, "Do herons wade?", {"bizra": {"memory": True}})[0], "ok")
        self.assertEqual(list(self.engine.requests), [])
        self.save(alice, "birds", status=503)
        self.postgres.start()
        eventually(lambda: a.health() == b.health() == "healthy")
        self.use([a, b])
        self.assert_prompts(alice, f"And {value}?", without=value)
