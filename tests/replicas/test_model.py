"""Random operations on three replicas under random faults, checked against a model. BIZRA_TEST_SEED repeats a run."""

import http.client
import itertools
import os
import random
import shutil
import signal

from harness import Replica, ServiceTest, eventually

ROUNDS = 30 if "BIZRA_TEST_LONG" in os.environ else 4
OPERATIONS_PER_ROUND = 12


class Model(ServiceTest):
    """An item is a tuple of its kind and its names. One whose operation failed or was not confirmed is in neither set."""

    def test_a_synchronous_standby_loses_nothing(self):
        self.run_rounds(is_synchronous=True)

    def test_a_lagging_standby_undoes_no_revocation_or_erasure(self):
        self.run_rounds(is_synchronous=False)

    def run_rounds(self, is_synchronous):
        seed = int(os.environ.get("BIZRA_TEST_SEED", random.randrange(1 << 32)))
        print("seed", seed)
        self.random, self.numbers, self.is_synchronous = random.Random(seed), itertools.count(), is_synchronous
        self.replicas, self.present, self.absent, self.erased, self.gone = self.service.replicas(3), set(), set(), set(), set()
        # Accounts that are older than any standby, and whose first key stays.
        self.keys = {it: self.shared_key(self.replicas, it) for it in ("ann", "ben")}
        self.new_standby()
        revoked = "key", "ann", "first", self.call("/keys/ann:first", body={})["secret"]
        for item in revoked, ("answer", "ben", self.replicas[0].chat(self.keys["ben"])[1]):
            self.present.add(item), self.remove(item)
        self.assertEqual(len(self.erased), 2)
        faults = [self.kill, self.cut_off, self.replace, self.fail_over]
        # Every four rounds have every fault.
        for fault in itertools.islice(itertools.chain.from_iterable(self.random.sample(faults, 4) for _ in itertools.count()), ROUNDS):
            print(fault.__name__)
            self.operate(), fault()
            eventually(lambda: all(it.health() == "healthy" for it in self.replicas))
            self.check()
        self.fail_over()
        eventually(lambda: all(it.health() == "healthy" for it in self.replicas))
        self.check()
        print(len(self.erased), "revoked or erased,", len(self.absent), "deleted,", len(self.present), "present")

    def new_standby(self):
        self.postgres.start_synchronous_standby() if self.is_synchronous else self.postgres.copy_to_standby()

    def kill(self):
        victim = self.random.choice(self.replicas).stop(signal.SIGKILL)
        self.operate(), victim.spawn().ready()

    def cut_off(self):
        victim = self.random.choice(self.replicas)
        victim.link.is_up.clear()
        eventually(lambda: victim.health() == "degraded")
        self.operate(), victim.link.is_up.set()

    def replace(self):
        # The first one stays: a change is lost if no replica that knew it is left.
        shutil.rmtree(self.replicas.pop(self.random.randrange(1, 3)).stop().data)
        self.gone |= {it["log"][:8] for it in self.replicas[0].request("/log/replicas", "")[1]["replicas"] if it["state"] == "stopped"}
        self.operate(), self.replicas.append(Replica(self.service).ready())

    def fail_over(self):
        self.postgres.fail_over()
        if not self.is_synchronous:
            self.present, self.absent = set(), set()
        self.new_standby(), self.operate()

    def call(self, path, secret=None, body=None, method=None):
        """Returns the response of a random replica if it confirms the operation."""
        replica = self.random.choice(self.replicas)
        try:
            status, response = replica.request("/api/v1" + path, secret or replica.token, body, method)
        except (OSError, http.client.HTTPException):
            return None
        print(method or "POST", path, status)
        # A replica that is cut off does not know newer keys, and a failover can lose what is to be deleted.
        self.assertIn(status, (200, 401, 404, 503, 504), response)
        return response if status == 200 and all(it[-9:-1] in self.gone for it in response.get("pending_replicas", [])) else None

    def operate(self):
        for _ in range(OPERATIONS_PER_ROUND):
            account, name = self.random.choice(sorted(self.keys)), f"n{next(self.numbers)}"
            secret = self.keys[account]
            if self.present and self.random.random() < 0.4:
                self.remove(self.random.choice(sorted(self.present)))
            elif (kind := self.random.choice(["key", "conversation", "document", "answer"])) == "key":
                if created := self.call(f"/keys/{account}:{name}", body={}):
                    self.present.add((kind, account, name, created["secret"]))
            elif kind == "answer":
                if id := self.random.choice(self.replicas).chat(secret)[1]:
                    self.present.add((kind, account, id))
            elif kind == "document":
                if self.call("/memory/documents", secret, {"name": name, "text": name}):
                    self.present.add((kind, account, name))
            elif self.call(f"/conversations/{name}", secret, {"revision": 0, "content": {"title": "", "messages": []}}):
                self.present.add((kind, account, name))

    def remove(self, item):
        kind, account, name, *_ = item
        self.present.remove(item)
        if kind == "key":
            self.erased |= {item} if self.call(f"/keys/{account}:{name}", method="DELETE") else set()
        elif kind == "document" or kind == "conversation" and self.random.random() < 0.7:
            path = "/memory/documents" if kind == "document" else "/conversations"
            self.absent |= {item} if self.call(f"{path}/{name}", self.keys[account], method="DELETE") else set()
        elif kind == "answer":
            self.erased |= {item} if self.call("/pci/envelopes/erase", body={"ids": [name]}) else set()
        else:
            covered = {it for it in self.present if it[0] in ("answer", "conversation") and it[1] == account} | {item}
            self.present -= covered
            self.erased |= covered if self.call("/pci/envelopes/erase", body={"key": account}) else set()

    def exists(self, replica, item):
        kind, account, name, *rest = item
        if kind == "document":
            status, listing = replica.request("/api/v1/memory/documents", self.keys[account])
            return name in [it["name"] for it in listing["documents"]] if status == 200 else None
        path = {"key": "/key", "conversation": f"/conversations/{name}", "answer": f"/pci/envelope/{name}"}[kind]
        status, response = replica.request("/api/v1" + path, rest[0] if rest else self.keys[account])
        return (kind != "answer" or response["envelope"] is not None) if status == 200 else {401: False, 404: False}.get(status)

    def check(self):
        for replica in self.replicas:
            for items, expected in (self.erased, False), (self.absent, False), (self.present, True):
                for item in items:
                    seen = eventually(lambda: (it := self.exists(replica, item)) is not None and [it])
                    self.assertEqual(seen, [expected], (item, replica.log.read_text()[-1500:]))
