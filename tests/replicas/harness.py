"""Replicas on a real PostgreSQL behind a real nginx, with a simulated engine and links that can be cut."""

import atexit
import collections
import contextlib
import functools
import http.client
import http.server
import itertools
import json
import os
import pathlib
import random
import re
import shutil
import signal
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
import unittest

CHECKOUT = pathlib.Path(__file__).resolve().parents[2]
PROGRAMS = pathlib.Path(os.environ["BIZRA_TEST_PROGRAMS"]).resolve()
POSTGRES, NGINX = (
    pathlib.Path(os.environ.get(f"BIZRA_TEST_{name.upper()}", CHECKOUT / f"target/tools/replicas/bin/{name}"))
    for name in ("postgres", "nginx")
)
PGBOUNCER = os.environ.get("BIZRA_TEST_PGBOUNCER", CHECKOUT / "target/tools/pgbouncer/pgbouncer")
PROMPT_TOKENS, COMPLETION_TOKENS = 6, 64
ANSWER_TOKENS = PROMPT_TOKENS + COMPLETION_TOKENS
WORDS = "A supervisor restarts each child that fails and logs the reason for the restart .".split()

# Below the ephemeral range, so that no outgoing connection takes the port of a stopped server.
PORTS = itertools.count(random.randrange(20_000, 30_000))


def free_port():
    for port in PORTS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


def eventually(condition, seconds=60):
    """Polls until `condition` returns a truthy value, and returns it."""
    deadline = time.monotonic() + seconds
    while True:
        with contextlib.suppress(ConnectionError):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f"condition not met within {seconds} s"
        time.sleep(0.05)


class Engine(http.server.BaseHTTPRequestHandler):
    """OpenAI-style server that streams one token per chunk, and pauses halfway for `server.seconds` and until `server.may_finish`."""

    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def do_GET(self):
        self.reply("application/json", b'{"data": [{"id": "m"}]}', 0)

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append(request)
        self.reply("text/event-stream", answer_stream(request.get("max_tokens", COMPLETION_TOKENS)), self.server.seconds)

    def reply(self, content_type, body, seconds):
        head = f"HTTP/1.1 200 OK\r\ncontent-type: {content_type}\r\ncontent-length: {len(body)}\r\n\r\n".encode()
        self.wfile.write(head + body[: len(body) // 2])
        time.sleep(seconds)
        if self.command == "POST":
            self.server.may_finish.wait()
        self.wfile.write(body[len(body) // 2 :])


@functools.cache
def answer_stream(tokens):
    events = [{"choices": [{"delta": {"content": " " + WORDS[i % len(WORDS)]}}]} for i in range(tokens)]
    usage = {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": tokens}
    events.append({"choices": [{"delta": {}, "finish_reason": "stop"}], "usage": usage})
    return "".join(f"data: {it}\n\n" for it in [*map(json.dumps, events), "[DONE]"]).encode()


class Link(socketserver.BaseRequestHandler):
    """Proxy to PostgreSQL. While `server.is_up` is clear it holds all bytes back, and then delivers them late."""

    def handle(self):
        with socket.create_connection(("127.0.0.1", self.server.target)) as database:
            threading.Thread(target=self.copy, args=(self.request, database), daemon=True).start()
            self.copy(database, self.request)

    def copy(self, source, sink):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.server.is_up.wait()
                # The protocol's ReadyForQuery message ends each round trip.
                self.server.round_trips += data.count(b"Z\0\0\0\5")
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Server(socketserver.ThreadingTCPServer):
    daemon_threads, request_queue_size = True, 256

    def __init__(self, stack, handler, **fields):
        super().__init__(("127.0.0.1", 0), handler)
        vars(self).update(fields, port=self.server_address[1])
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        stack.enter_context(self)
        stack.callback(self.shutdown)

    def handle_error(self, *_):
        """Broken connections are the point of these tests."""


# PostgreSQL refuses to run as root, and another user may be unable to read its installation.
AS_POSTGRES = []
if os.geteuid() == 0 and all(it.stat().st_mode & 1 for it in POSTGRES.parents):
    AS_POSTGRES = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"]
elif os.geteuid() == 0:
    AS_POSTGRES = ["unshare", "--map-user=65534", "--map-group=65534"]


@functools.cache
def empty_database():
    """Returns a directory whose `data` is a new database cluster. Copying it is much faster than initdb."""
    root = pathlib.Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, root)
    if "setpriv" in AS_POSTGRES:
        os.chown(root, 65534, 65534)
    (root / "password").write_text("hunter2")
    initdb = [POSTGRES.with_name("initdb"), *"data -U bizra -A scram-sha-256 --pwfile password -E UTF8 --no-locale -N".split()]
    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout data/server.key -out data/server.crt"
    certificate += " -subj /CN=db -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE"
    for command in initdb, certificate.split():
        result = subprocess.run(AS_POSTGRES + command, cwd=root, capture_output=True)
        assert result.returncode == 0, result.stderr
    return root


class Postgres:
    """A server with a password and a certificate for localhost."""

    def __init__(self, stack):
        self.root, self.port = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
        subprocess.run(["cp", "-a", f"{empty_database()}/.", self.root], check=True)
        self.standby = None
        self.start()
        stack.callback(self.stop)
        stack.callback(self.stop_standby)

    def copy_to_standby(self):
        """Makes a standby that gets no change after this call."""
        shutil.rmtree(self.root / "standby", ignore_errors=True)
        command = [POSTGRES.with_name("pg_basebackup"), *"-D standby -c fast -N -R -d".split(), self.url()]
        subprocess.run(AS_POSTGRES + command, cwd=self.root, check=True)

    def start_synchronous_standby(self):
        self.copy_to_standby()
        with (self.root / "log").open("a") as log:
            self.standby = subprocess.Popen([*AS_POSTGRES, POSTGRES, "-D", "standby", "-p", str(free_port()), "-h", "127.0.0.1", "-k", ""], cwd=self.root, stderr=log)
        eventually(lambda: self.query("SELECT state FROM pg_stat_replication") == "streaming")
        self.query("ALTER SYSTEM SET synchronous_standby_names = '*'"), self.query("SELECT pg_reload_conf()")
        eventually(lambda: self.query("SELECT sync_state FROM pg_stat_replication") == "sync")

    def stop_standby(self):
        if self.standby:
            self.standby.send_signal(signal.SIGQUIT)
            self.standby.wait()

    def fail_over(self):
        """Loses the primary, and promotes the standby at its address."""
        self.stop(), self.stop_standby()
        shutil.rmtree(self.root / "data")
        (self.root / "standby").rename(self.root / "data")
        (self.root / "data/postgresql.auto.conf").write_text("")
        self.start()
        self.query("SELECT pg_promote()")

    def url(self, port=None):
        return f"postgres://bizra:hunter2@localhost:{port or self.port}/postgres"

    def start(self):
        command = [POSTGRES, "-D", "data", "-p", str(self.port), "-h", "127.0.0.1", "-k", "", "-l"]
        with (self.root / "log").open("a") as log:
            self.process = subprocess.Popen(AS_POSTGRES + command, cwd=self.root, stderr=log)
        eventually(lambda: subprocess.run([POSTGRES.with_name("pg_isready"), "-qd", self.url()]).returncode == 0)

    def stop(self):
        """Stops without a checkpoint, like a crash."""
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()

    def add_idle_accounts(self, count):
        """Adds accounts with a budget and a key that nobody has, which is much faster than through the API."""
        record = "json_build_object('name', name, 'digest', digest, 'terms', '{\"tokens_per_day\": 1000000}'::json)"
        self.query(
            f"UPDATE bizra.cluster_info SET revision = revision + {count}; "
            "INSERT INTO bizra.api_keys (digest, name, account, tokens_per_day, record, revision) "
            f"SELECT digest, name, 'key:' || name, 1000000, {record}, revision - i + 1 FROM bizra.cluster_info, generate_series(1, {count}) AS i, "
            "LATERAL (SELECT 'idle' || i AS name, bizra.hash_token(i::text) AS digest) AS account"
        )

    def query(self, sql):
        return subprocess.check_output([POSTGRES.with_name("psql"), "-XAtc", sql, self.url()], text=True).strip()


class Pooler:
    """PgBouncer in transaction mode. It hands out its server connections in turn, so that no session survives."""

    def __init__(self, stack, postgres):
        self.port, self.log = free_port(), postgres.root / "pgbouncer.log"
        (postgres.root / "users").write_text('"bizra" "hunter2"\n')
        (postgres.root / "pgbouncer.ini").write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={postgres.port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\n"
            "unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = users\npool_mode = transaction\ndefault_pool_size = 4\n"
            "server_round_robin = 1\nserver_reset_query = DISCARD ALL\nserver_reset_query_always = 1\n"
        )
        with self.log.open("a") as log:
            stack.callback(stack.enter_context(subprocess.Popen([*AS_POSTGRES, PGBOUNCER, "pgbouncer.ini"], cwd=postgres.root, stderr=log)).kill)
        eventually(lambda: subprocess.run([POSTGRES.with_name("pg_isready"), "-qd", postgres.url(self.port)]).returncode == 0)


class Endpoint:
    """An address that serves the node's API."""

    def __init__(self):
        self.port = free_port()

    def request(self, path, secret, body=None, method=None, **headers):
        """Returns the status, and the body as JSON or text."""
        headers |= {"authorization": f"Bearer {secret}", "content-type": "application/json"}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=90)) as connection:
            connection.request(method or ("GET" if body is None else "POST"), path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
            return response.status, json.loads(text) if "application/json" in response.getheader("content-type", "") else text

    def chat(self, secret, text="Why?", fields={}, **headers):
        """Streams an answer. Returns "ok" and its id, or else the error code and None."""
        body = {"model": "m", "stream": True, "max_tokens": COMPLETION_TOKENS, "messages": [{"role": "user", "content": text}]} | fields
        try:
            status, response = self.request("/v1/chat/completions", secret, body, **headers)
        except (OSError, http.client.HTTPException):
            return "broken", None
        if status != 200:
            return response["error"]["code"].upper() if isinstance(response, dict) else status, None
        # After a long wait, the stream has already begun with keep-alive comments.
        if error := re.search(r'"error".*?"code":"(\w+)"', response):
            return error[1].upper(), None
        return ("ok", "pci_" + re.search(r"chatcmpl-(\w+)", response)[1]) if "[DONE]" in response else ("broken", None)


class Replica(Endpoint):
    def __init__(self, service, slots=64, copy_of=None, **settings):
        """`settings` are environment variables without the prefix, such as CLUSTER__POSTGRES_URL."""
        super().__init__()
        self.data, self.log = service.root / str(self.port), service.root / f"{self.port}.log"
        self.link = Server(service, Link, target=service.database_port, is_up=threading.Event(), round_trips=0)
        self.link.is_up.set()
        self.settings = {"CLUSTER__POSTGRES_URL": service.postgres.url(self.link.port)} | settings
        if copy_of:
            shutil.copytree(copy_of.data, self.data)
        self.data.mkdir(mode=0o700, exist_ok=True)
        (self.data / "node.toml").write_text(
            f"chaos.enabled = true\nhttp = {{ port = {self.port}, drain_seconds = 0, rate.act_per_second = 0 }}\n"
            f'inference.ollama.url = ""\n[[inference.openai]]\nname = "gpu"\nurl = "http://127.0.0.1:{service.engine.port}"\nparallel = {slots}\n'
        )
        self.spawn()
        service.callback(self.stop, signal.SIGKILL)

    def spawn(self):
        with self.log.open("a") as log:
            variables = {f"BIZRA_{name}": value for name, value in self.settings.items()}
            self.process = subprocess.Popen([PROGRAMS / "bizra-api", "--data-dir", self.data], env=variables, stdout=log, stderr=log)
        return self

    def ready(self):
        def has_model():
            assert self.process.poll() is None, self.log.read_text()[-2000:]
            # The token file exists once the node responds.
            self.request("/livez", "")
            return any(it["id"] == "m" for it in self.request("/v1/models", self.token)[1].get("data", []))

        eventually(has_model)
        return self

    def stop(self, signum=signal.SIGTERM):
        self.process.send_signal(signum)
        self.process.wait()
        return self

    @property
    def token(self):
        return (self.data / "api-token").read_text().strip()

    def owner(self, path, body=None, method=None, status=200):
        """Calls the native API with the token."""
        actual, response = self.request("/api/v1" + path, self.token, body, method)
        assert actual == status, (path, actual, response, self.log.read_text()[-1500:])
        return response

    def health(self):
        return self.owner("/health")["status"]

    def create_key(self, name, **limits):
        return self.owner(f"/keys/{name}", limits)["secret"]

    def tokens_used(self):
        rows = self.owner("/usage?days=2")["usage"]
        return {row["account"]: row["input_tokens"] + row["output_tokens"] for row in rows}

    def pages(self, path, items, cursor):
        page = self.owner(path)
        while True:
            yield from page[items]
            if page.get("next") is None:
                return
            page = self.owner(f"{path}&{cursor}={page['next']}")


class Service(contextlib.ExitStack):
    """A temporary database and engine, and the replicas that use them."""

    def __init__(self, is_pooled=False):
        super().__init__()
        # Budgets are renewed at midnight UTC.
        time.sleep(left if (left := 86_400 - time.time() % 86_400) < 120 else 0)
        self.root = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.postgres, self.engine = Postgres(self), Server(self, Engine, seconds=0, may_finish=threading.Event())
        self.engine.requests = collections.deque(maxlen=100)
        self.engine.may_finish.set()
        self.pooler = Pooler(self, self.postgres) if is_pooled else None
        self.database_port = (self.pooler or self.postgres).port

    def replicas(self, count, **settings):
        """Starts replicas at the same time."""
        return [it.ready() for it in [Replica(self, **settings) for _ in range(count)]]

    def balancer(self, replicas, method="least_conn;", is_transparent=False):
        """Starts nginx with deploy/nginx.conf. `method` replaces its affinity unless it is None, so that every key uses every replica."""
        endpoint, config = Endpoint(), (CHECKOUT / "deploy/nginx.conf").read_text()
        config = re.sub(r"hash .*;", r"\g<0>" if method is None else method, config).replace("listen 3001", f"listen 127.0.0.1:{endpoint.port}")
        config = re.sub(r".*X-Forwarded-For.*", "", config) if is_transparent else config
        config = re.sub(r"replica(\d):3001 resolve", lambda it: f"127.0.0.1:{replicas[int(it[1]) % len(replicas)].port}", config)
        path = self.root / f"nginx-{endpoint.port}"
        folders = "".join(f"{it}_temp_path {path}.{it};" for it in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        # As root, nginx looks up a default group that Debian lacks.
        user = "user root;" if os.geteuid() == 0 else ""
        path.write_text(f"{user} daemon off; master_process off; pid {path}.pid; events {{}} http {{ access_log off; {folders}\n{config} }}")
        self.callback(self.enter_context(subprocess.Popen([NGINX, "-e", f"{path}.log", "-c", path])).kill)
        eventually(lambda: endpoint.request("/livez", "")[0] == 200)
        return endpoint


class Load:
    """Callers that stream answers with random keys while the context is open."""

    def __init__(self, endpoint, secrets, callers):
        self.results, self.is_done = [], threading.Event()
        self.threads = [threading.Thread(target=self.call, args=(endpoint, secrets)) for _ in range(callers)]

    def call(self, endpoint, secrets):
        while not self.is_done.is_set():
            self.results.append(result := endpoint.chat(random.choice(secrets)))
            self.is_done.wait(0 if result[1] else 0.1)

    def outcomes(self):
        return collections.Counter(code for code, _ in self.results)

    def wait_for_answers(self, count):
        goal = self.outcomes()["ok"] + count
        eventually(lambda: self.outcomes()["ok"] >= goal)

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.is_done.set()
        for thread in self.threads:
            thread.join()


class ServiceTest(unittest.TestCase):
    is_pooled = False

    def setUp(self):
        self.service = Service(self.is_pooled)
        self.addCleanup(self.service.close)
        self.postgres, self.engine = self.service.postgres, self.service.engine

    def shared_key(self, replicas, name, **limits):
        secret = replicas[0].create_key(name, **limits)
        self.assertEqual([accepts(it, secret) for it in replicas], [True] * len(replicas))
        return secret


def accepts(replica, secret):
    return replica.request("/api/v1/key", secret)[0] == 200


def run_faults(service, keys, callers, outage_seconds):
    """Kills and cuts off replicas and stops PostgreSQL under load, then checks budgets and usage. Returns a summary."""
    replicas = a, b, c = service.replicas(3)
    # Budgets of many sizes run out during different faults.
    budgets = {f"k{i}": ANSWER_TOKENS * (2 + i % 40) if i % 4 else 10**9 for i in range(keys)}
    secrets = [a.create_key(name, tokens_per_day=budget) for name, budget in budgets.items()]
    eventually(lambda: all(len(it.owner("/keys")["keys"]) == keys for it in replicas))
    service.engine.seconds = 0.1
    with Load(service.balancer(replicas), secrets, callers) as load:
        for victim in a, b:
            load.wait_for_answers(keys)
            victim.stop(signal.SIGKILL).spawn().ready()
        c.link.is_up.clear()
        eventually(lambda: c.health() == "degraded")
        c.link.is_up.set()
        load.wait_for_answers(keys)
        service.postgres.stop()
        answers_before = load.outcomes()["ok"]
        b.stop(signal.SIGKILL).spawn().ready()
        time.sleep(outage_seconds)
        load.wait_for_answers(keys)
        answers_in_outage = load.outcomes()["ok"] - answers_before
        service.postgres.start()
        eventually(lambda: all(it.health() == "healthy" for it in replicas))
        load.wait_for_answers(keys)
    a.stop(), b.stop()
    used, signed, ids = c.tokens_used(), collections.Counter(), set()
    for match in c.pages("/pci/envelopes/search?limit=1000", "matches", "before"):
        ids.add(match["envelope"]["id"])
        payload = c.owner("/pci/envelope/" + match["envelope"]["id"])["envelope"]["payload"]
        signed[match["account"]] += payload["prompt_tokens"] + payload["completion_tokens"]
    assert used == signed, used.items() ^ signed.items()
    assert {id for _, id in load.results if id} <= ids, "an acknowledged answer was lost"
    overruns = [used.get(f"key:{name}", 0) - budget for name, budget in budgets.items()]
    assert 0 <= max(overruns) <= PROMPT_TOKENS, max(overruns)
    return {
        "outcomes": dict(load.outcomes()), "answers in the outage": answers_in_outage, "envelopes": len(ids), "tokens": sum(used.values()),
        "budgets spent": sum(it >= 0 for it in overruns), "largest overrun in tokens": max(overruns),
    }  # fmt: skip


def run_rolling_restart(service, keys, callers):
    """Restarts each replica in turn under streaming load, and returns the outcomes of the requests."""
    replicas = service.replicas(3)
    secrets = [replicas[0].create_key(f"k{i}", tokens_per_day=10**9) for i in range(keys)]
    eventually(lambda: all(len(it.owner("/keys")["keys"]) == keys for it in replicas))
    service.engine.seconds = 0.5
    with Load(service.balancer(replicas), secrets, callers) as load:
        for replica in replicas:
            load.wait_for_answers(4 * callers)
            replica.stop().spawn().ready()
        load.wait_for_answers(callers)
    eventually(lambda: sum(replicas[0].tokens_used().values()) == load.outcomes()["ok"] * ANSWER_TOKENS)
    return dict(load.outcomes())
