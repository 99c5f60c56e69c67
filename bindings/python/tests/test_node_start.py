"""Data directory, configuration, startup and shutdown of the embedded node."""

import asyncio
import gc
import itertools
import json
import os
import stat
import threading
import urllib.request

import pytest

import bizra
from nodes import config, start, until


def test_default_data_dir_is_temporary():
    with start() as node:
        assert node.is_running and node.is_temporary
        assert stat.S_IMODE(os.stat(node.data_dir).st_mode) == 0o700
        assert os.listdir(node.data_dir)
        assert repr(node) == f"<bizra.Node running in {node.data_dir!r}>"
        folder = node.data_dir
    assert not os.path.exists(folder)
    assert not node.is_running
    assert "stopped" in repr(node)


def test_data_dir_persists_keys_and_envelopes(tmp_path):
    with start(tmp_path) as node:
        assert (node.data_dir, node.is_temporary) == (str(tmp_path), False)
        key = node.identity.public_key
        envelope = node.envelopes.create({"a": 1})
    with start(str(tmp_path)) as node:
        assert node.identity.public_key == key
        assert node.envelopes.get(envelope.id) == envelope


def test_config_can_set_data_dir(tmp_path):
    with start(node={"data_dir": tmp_path / "a"}) as node:
        assert (node.data_dir, node.is_temporary) == (str(tmp_path / "a"), False)
    with start(tmp_path / "b", node={"data_dir": str(tmp_path / "a")}) as node:
        assert node.data_dir == str(tmp_path / "b")


def test_config_can_be_a_toml_file(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('[inference]\nmax_tokens_max = 3\nmax_tokens_default = 3\n')
    with bizra.Node(config=file) as node:
        assert node.is_temporary
        assert node.inference.generate("The function returns", max_tokens=4).completion_tokens <= 3
    file.write_text(f'[node]\ndata_dir = "{tmp_path}/data"\n')
    with bizra.Node(config=str(file)) as node:
        assert node.data_dir == f"{tmp_path}/data"


@pytest.mark.parametrize(
    ("sections", "key", "message"),
    [
        ({"http": {"prot": 1}}, "http.prot", "unknown field"),
        ({"http": {"port": -1}}, "http.port", "supplied configuration"),
        ({"nothing": {}}, "nothing", "unknown field"),
        ({"supervisor": {"actors": {"nobody": {"max_restarts": 1}}}}, "supervisor", "no such actor"),
        ({"inference": {"ollama": {"url": 7}}}, "inference.ollama.url", "invalid type"),
    ],
)
def test_config_error_names_the_key(sections, key, message):
    with pytest.raises(bizra.InvalidInput, match=message) as caught:
        bizra.Node(config=sections)
    assert caught.value.code == "CONFIG"
    assert caught.value.details["key"].startswith(key)


def test_missing_or_mistyped_config_is_rejected(tmp_path):
    with pytest.raises(bizra.InvalidInput, match="missing.toml"):
        bizra.Node(config=tmp_path / "missing.toml")
    with pytest.raises(TypeError):
        bizra.Node(config={"http": {"port": object()}})
    with pytest.raises((TypeError, AttributeError)):
        bizra.Node(config=7)
    # None values fall back to the defaults.
    with bizra.Node(config={"gates": None, "http": {"port": None}}) as node:
        assert node.is_running


def test_environment_variables_are_ignored(monkeypatch, tmp_path):
    monkeypatch.setenv("BIZRA_DATA_DIR", str(tmp_path / "other"))
    monkeypatch.setenv("BIZRA_HTTP__PORT", "no port")
    with start() as node:
        assert node.data_dir != str(tmp_path / "other")


def test_locked_data_dir_error_names_the_pid(tmp_path):
    with start(tmp_path), pytest.raises(bizra.Unavailable, match=str(os.getpid())) as caught:
        start(tmp_path)
    assert caught.value.code == "DATA_DIR"


def test_uncreatable_data_dir_is_rejected(tmp_path):
    file = tmp_path / "file"
    file.write_text("")
    with pytest.raises(bizra.Unavailable, match="file") as caught:
        start(file / "data")
    assert caught.value.code == "DATA_DIR"


def test_two_nodes_are_independent():
    with start() as one, start() as other:
        assert one.identity.node_id != other.identity.node_id
        assert one.data_dir != other.data_dir
        envelope = one.envelopes.create("to nobody")
        assert one.envelopes.get(envelope.id) and not other.envelopes.get(envelope.id)
        assert other.federation.peers() == []
        one.stop()
        assert other.identity.sign(b"still there")


def test_node_listens_only_with_http_enabled(tmp_path):
    with start(tmp_path) as node:
        assert node.address is None
        assert not (tmp_path / "address").exists()
        assert "http" not in [info.name for info in node.actors()]
    with bizra.Node(tmp_path, config(), http=True) as node:

        def is_healthy():
            url = f"http://{node.address}/api/v1/health"
            with urllib.request.urlopen(url, timeout=30) as response:
                return json.load(response)["status"] == "healthy"

        # The node listens before all actors are ready.
        until(is_healthy)
        key = node.identity.public_key
        with urllib.request.urlopen(f"http://{node.address}/api/v1/identity") as response:
            assert json.load(response)["identities"][0]["public_key"] == key
        assert json.loads((tmp_path / "address").read_text())["url"].endswith(node.address)
    assert not (tmp_path / "address").exists()


def test_port_in_use_fails_startup():
    with bizra.Node(config=config(), http=True) as node:
        used_port = int(node.address.rsplit(":", 1)[1])
        with pytest.raises(bizra.Unavailable, match="cannot listen") as caught:
            bizra.Node(config=config(http={"port": used_port}), http=True)
        assert caught.value.code == "BIND_FAILED"


def test_calls_after_stop_are_rejected():
    node = start()
    stream = node.inference.stream("a", max_tokens=1)
    node.stop()
    node.stop()
    for call in (
        lambda: node.identity.sign(b"a"),
        lambda: node.gates.check("a"),
        lambda: node.actors(),
        lambda: node.inference.stream("a"),
        lambda: next(stream),
    ):
        with pytest.raises(bizra.Unavailable) as caught:
            call()
        assert caught.value.code == "NODE_STOPPED"


def test_in_flight_call_fails_when_node_stops():
    async def run():
        async with await bizra.Node.astart(config=config()) as node:
            # A frozen actor never responds, so the call stays in flight.
            await node.astop_actor("gossip", "freeze")
            waiting = asyncio.ensure_future(node.federation.apeers())
            await asyncio.sleep(0.05)
        with pytest.raises(bizra.Unavailable):
            await waiting

    asyncio.run(run())


def test_stop_unlocks_data_dir_under_load(tmp_path):
    for _ in range(3):
        node, codes, started = start(tmp_path), set(), threading.Event()

        def work(node=node, codes=codes, started=started):
            try:
                for number in itertools.count():
                    node.patterns.learn(f"{threading.get_ident()} {number}")
                    node.patterns.recall("a text", min_similarity=0.0)
                    started.set()
            except bizra.Unavailable as error:
                codes.add(error.code)

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        assert started.wait(60)
        node.stop()
        with start(tmp_path) as restarted:
            assert restarted.patterns.stats()["patterns"] > 0
        for thread in threads:
            thread.join()
        assert codes == {"NODE_STOPPED"}


def test_unreferenced_node_stops(tmp_path):
    node = start(tmp_path)
    identity = node.identity
    del node
    gc.collect()
    # A reference to one component keeps the node alive.
    assert identity.sign(b"a")
    with pytest.raises(bizra.Unavailable):
        start(tmp_path)
    del identity
    restarted = []

    def is_free():
        try:
            restarted.append(start(tmp_path))
        except bizra.Unavailable:
            return False
        return True

    until(is_free)
    restarted.pop().stop()


def test_async_start_and_stop_do_not_block_the_event_loop():
    async def run():
        ticks = 0

        async def tick():
            nonlocal ticks
            while True:
                await asyncio.sleep(0.001)
                ticks += 1

        ticker = asyncio.ensure_future(tick())
        node = await bizra.Node.astart(config=config())
        assert ticks > 0, "the start blocked the event loop"
        async with node:
            assert await node.identity.asign(b"a")
            ticks = 0
        assert ticks > 0, "the stop blocked the event loop"
        ticker.cancel()
        assert not node.is_running

    asyncio.run(run())


def test_terminated_node_reports_the_failed_actor():
    # With no restart budget, the first failure of a critical actor terminates the node.
    supervisor = {"max_restarts": 0, "group_max_restarts": 0}
    with start(supervisor=supervisor) as node:
        node.stop_actor("identity")
        until(lambda: not node.is_running)
        with pytest.raises(bizra.Unavailable, match="identity") as caught:
            node.identity.sign(b"a")
        assert caught.value.code == "NODE_ENDED"
