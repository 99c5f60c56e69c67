#!/usr/bin/env python3
"""Tests a federation on simulated machines: network namespaces on two bridges, joined by one link.

Forms a federation from one invitation, partitions and heals the network, kills, suspends and restarts nodes, and
sends inference requests in between. Needs root, `ip` and the binaries of this checkout:

    cargo build && sudo python3 tools/federation/machines.py --nodes 7

With `--model GOOD.gguf --lie CHEAP.gguf` there are four nodes. One serves the second file while advertising the first,
until spot checks detect it. This needs llama-server.

With --routers there are three nodes, two of them each behind a NAT router. These two connect through the third as a
relay, and then by hole punching. With `--routers symmetric` the routers pick a random port per destination, so the two
must stay on the relay. With --drop, firewalls block inbound UDP or TCP.

With --consensus the nodes sign a genesis and commit patterns despite partitions, crashes and a rolled-back disk.

Prints how long each step took; fails when one takes longer than its limit.
"""

import argparse
import concurrent.futures
import json
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
SWITCHES = "bizra-switches"
MASQUERADE = """add table ip nat
add chain ip nat out { type nat hook postrouting priority 100; }
add chain ip nat in { type filter hook input priority 0; policy drop; }
add rule ip nat out oifname "wan" masquerade"""
FIREWALL = """add table inet wall
add chain inet wall in { type filter hook input priority 0; }
add rule inet wall in %s dport 7946 drop"""


def run(*command, check=True):
    return subprocess.run(command, check=check, capture_output=True, text=True)


class Machine:
    """A network namespace with one interface, running one node."""

    def __init__(self, number, switch, programs, folder, router=None):
        self.name, self.number = f"bizra-{number}", number
        self.programs, self.data = programs, folder / self.name
        self.data.mkdir()
        run("ip", "netns", "add", self.name)
        port = f"port{number}"
        self.router = f"bizra-router-{number}" if router else None
        outside, interface = (self.router, "wan") if router else (self.name, "eth0")
        if router:
            run("ip", "netns", "add", self.router)
            run("ip", "link", "add", "lan", "netns", self.router, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "add", interface, "netns", outside, "type", "veth", "peer", "name", port, "netns", SWITCHES)
        run("ip", "-n", SWITCHES, "link", "set", port, "master", switch, "up")
        run("ip", "-n", outside, "addr", "add", f"10.77.0.{number}/24", "dev", interface)
        run("ip", "-n", outside, "link", "set", interface, "up")
        if router:
            run("ip", "-n", self.router, "addr", "add", f"192.168.{number}.1/24", "dev", "lan")
            run("ip", "-n", self.router, "link", "set", "lan", "up")
            run("ip", "-n", self.name, "addr", "add", f"192.168.{number}.2/24", "dev", "eth0")
            run("ip", "-n", self.name, "link", "set", "eth0", "up")
            run("ip", "-n", self.name, "route", "add", "default", "via", f"192.168.{number}.1")
            run("ip", "netns", "exec", self.router, "sysctl", "-w", "net.ipv4.ip_forward=1")
            run("ip", "netns", "exec", self.router, "nft", MASQUERADE + (" fully-random" if router == "symmetric" else ""))
            # As on the internet: packets are delayed, and those for private addresses are dropped.
            run("ip", "-n", self.router, "route", "add", "default", "via", "10.77.0.1")
            run("tc", "-n", self.router, "qdisc", "add", "dev", "wan", "root", "netem", "delay", "10ms", check=False)
        run("ip", "-n", self.name, "link", "set", "lo", "up")
        self.process = None

    def start(self, server=None):
        log = open(self.data / "log", "a")
        command = ["ip", "netns", "exec", self.name, self.programs / "bizra-api", "--data-dir", self.data]
        engine = {"BIZRA_INFERENCE__EDGE__ENGINE": "built-in"}
        if server:
            engine = {
                "BIZRA_INFERENCE__EDGE__ENGINE": "llama-server",
                "BIZRA_INFERENCE__EDGE__LLAMA_SERVER": str(server),
            }
        environment = os.environ | engine
        self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)

    def kill(self, signum=signal.SIGKILL):
        self.process.send_signal(signum)
        if signum == signal.SIGKILL:
            self.process.wait()

    def cli(self, *args, check=True):
        command = ["ip", "netns", "exec", self.name, self.programs / "bizra", "--data-dir", self.data, "--json"]
        result = run(*command, *args, check=False)
        if check and result.returncode:
            raise SystemExit(f"{self.name}: bizra {' '.join(args)}: {result.stdout}{result.stderr}")
        return json.loads(result.stdout or "{}")

    def alive_peers(self):
        peers = self.cli("peers", check=False).get("peers", [])
        return sum(peer["state"] == "alive" for peer in peers)


def wait_until(label, timeout_seconds, condition):
    started = time.monotonic()
    while not condition():
        if time.monotonic() - started > timeout_seconds:
            raise SystemExit(f"{label}: timed out after {timeout_seconds} s")
        time.sleep(0.1)
    print(f"{label}: {time.monotonic() - started:.1f} s", flush=True)


def check_model_substitution(requester, honest, dishonest, model, cheap_model, server):
    """Spot checks must detect which of two members serves a cheaper model. The requester has the genuine model too."""
    for machine in (requester, honest, dishonest):
        machine.kill(signal.SIGTERM)
        machine.process.wait()
        folder = machine.data / "models"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        shutil.copy(model, folder / "good.gguf")
    wrapper = dishonest.data / "llama-server"
    wrapper.write_text(f'''#!/bin/bash
for word; do
  [[ $word == *good.gguf ]] && word={shlex.quote(str(cheap_model))}
  words+=("$word")
done
exec {shlex.quote(str(server))} "${{words[@]}}"
''')
    wrapper.chmod(0o755)
    requester.start(server)
    honest.start(server)
    dishonest.start(wrapper)
    # Identify peers by node id, which is stable across restarts.
    ids = {}
    for machine in (honest, dishonest):
        wait_until("node restarted", 60, lambda: "node_id" in machine.cli("status", check=False))
        ids[machine] = machine.cli("status")["node_id"]
    peer = lambda machine: next(it for it in requester.cli("peers")["peers"] if it["node_id"] == ids[machine])
    wait_until("both offer the model", 120, lambda: all(peer(it)["backend"] and peer(it)["models"] for it in (honest, dishonest)))
    name = peer(honest)["models"][0]
    answers, substituted, started = 0, 0, time.monotonic()
    while peer(dishonest)["backend"]:
        backend, before = peer(dishonest)["backend"], peer(dishonest)["checked_answers"]
        answer = requester.cli(
            "generate", f"Tell me a fact about the number {answers + 2}.", "--tier", "pool", "--model", name,
            "--temperature", "0", "--max-tokens", "48",
        )  # fmt: skip
        answers += 1
        if answer["attempts"][-1]["backend"] == backend:
            substituted += 1
            wait_until("an answer is checked", 120, lambda: peer(dishonest)["checked_answers"] > before)
        if substituted > 20:
            raise SystemExit(f"the dishonest member was not detected: {peer(dishonest)}")
    print(f"dishonest member detected after {substituted} answers: {time.monotonic() - started:.1f} s", flush=True)
    wait_until("an honest answer is checked", 120, lambda: peer(honest)["checked_answers"] > 0)
    honest_peer = peer(honest)
    if honest_peer["mismatched_answers"] or not honest_peer["backend"]:
        raise SystemExit(f"the honest member was penalized: {honest_peer}")
    print(f"honest member: {honest_peer['checked_answers']} answers checked, all passed", flush=True)


def check_consensus(machines, folder):
    """All validators must end with the same chain, and with no evidence of misbehaviour against any of them."""
    first, tolerated = machines[0], (len(machines) - 1) // 3
    for machine in machines:
        machine.cli("genesis", "found", "test")
        time.sleep(0.6)
    wait_until("genesis signed", 15, lambda: all(it.cli("vote")["federation"] for it in machines))

    def propose(machine=first):
        started, pattern = time.monotonic(), folder / "pattern.json"
        fields = {"pattern_id": str(started), "pattern_embedding": [1], "confidence": 1, "source_node": "0" * 32}
        pattern.write_text(json.dumps(fields | {"content": "Ask before you act."}))
        assert machine.cli("federation", "propose", str(pattern))["mode"] == "federated"
        return time.monotonic() - started

    def finality(label):
        times = sorted(propose() * 1000 for _ in range(6 * len(machines)))
        print(f"finality {label}, including CLI startup: {times[len(times) // 2]:.0f} ms, at most {times[-1]:.0f}", flush=True)

    finality("with all validators")
    with concurrent.futures.ThreadPoolExecutor() as threads:
        for seconds in (1, 3, 7, 12, 20):
            run("ip", "-n", SWITCHES, "link", "set", "cable", "down")
            proposed = threads.submit(propose)
            time.sleep(seconds)
            assert not proposed.done(), "neither side has a quorum"
            run("ip", "-n", SWITCHES, "link", "set", "cable", "up")
            wait_until(f"a decision after a partition of {seconds} s", 15, proposed.done)
            proposed.result()
        rolled_back = machines[-1]
        rolled_back.kill()
        snapshot = {file: file.read_bytes() for name in ("node.redb", "node.wal", "node.anchor", "last-vote-*") for file in rolled_back.data.glob(name)}
        rolled_back.start()
        for turn in range(12):
            victim, proposed = machines[1 + turn % (len(machines) - 1)], threads.submit(propose)
            time.sleep(0.01 + turn * 0.005)
            victim.kill()
            proposed.result()
            victim.start()
    for machine in machines[len(machines) - tolerated :]:
        machine.kill()
    finality(f"with {tolerated} down")
    for file, content in snapshot.items():
        file.write_bytes(content)
    for machine in machines[len(machines) - tolerated :]:
        machine.start()
    for machine in machines[1 : 1 + tolerated]:
        machine.kill()
    wait_until("a decision that needs the rolled-back validator", 30, propose)
    for machine in machines[1 : 1 + tolerated]:
        machine.start()
    wait_until("all validators at the same height", 30, lambda: len({it.cli("vote", check=False).get("height") for it in machines}) == 1)
    heads = set()
    for machine in machines:
        chain = run("ip", "netns", "exec", machine.name, machine.programs / "bizra", "--data-dir", machine.data, "block", "export")
        (folder / "chain").write_text(chain.stdout)
        heads.add(machine.cli("block", "verify", str(folder / "chain"))["head"])
        assert not any(it["evidence"] for it in machine.cli("vote")["validators"])
    assert len(heads) == 1, heads


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=7)
    parser.add_argument("--routers", nargs="?", const="home", choices=["home", "symmetric"])
    parser.add_argument("--drop", choices=["udp", "tcp"])
    parser.add_argument("--consensus", action="store_true")
    parser.add_argument("--programs", type=pathlib.Path, default=ROOT / "target/debug")
    parser.add_argument("--model", type=pathlib.Path)
    parser.add_argument("--lie", type=pathlib.Path)
    parser.add_argument("--server", type=pathlib.Path, default=shutil.which("llama-server"))
    options = parser.parse_args()
    count = 3 if options.routers else 4 if options.model else options.nodes
    folder = pathlib.Path(tempfile.mkdtemp(prefix="bizra-machines-"))
    machines = []
    # Fails if another run is active. It is outside `try`, so that cleanup does not delete that run's namespaces.
    run("ip", "netns", "add", SWITCHES)
    try:
        for switch in ("left", "right"):
            run("ip", "-n", SWITCHES, "link", "add", switch, "type", "bridge")
            run("ip", "-n", SWITCHES, "link", "set", switch, "up")
        run("ip", "-n", SWITCHES, "link", "add", "cable", "type", "veth", "peer", "name", "socket")
        run("ip", "-n", SWITCHES, "link", "set", "cable", "master", "left", "up")
        run("ip", "-n", SWITCHES, "link", "set", "socket", "master", "right", "up")
        left = count // 2
        for number in range(1, count + 1):
            switch = "left" if number <= left else "right"
            router = options.routers if number > 1 else None
            machines.append(Machine(number, switch, options.programs, folder, router))
            if options.drop:
                run("ip", "netns", "exec", machines[-1].name, "nft", FIREWALL % options.drop)
        # Only the last node has an installed model; the others have just the demo model.
        models = machines[-1].data / "models"
        models.mkdir()
        shutil.copy(ROOT / "models/bizra-demo.gguf", models / "story.gguf")
        for machine in machines:
            machine.start()
        wait_until("all nodes started", 60, lambda: all("node_id" in it.cli("status", check=False) for it in machines))

        invitation = machines[0].cli("invite", "--uses", str(count - 1))["invitation"]
        started = time.monotonic()
        for machine in machines[1:]:
            machine.cli("join", invitation)
        print(f"{count - 1} joined: {time.monotonic() - started:.1f} s", flush=True)
        is_full_mesh = lambda: all(it.alive_peers() == count - 1 for it in machines)
        wait_until("full mesh", 30 if options.routers else 15, is_full_mesh)

        addresses = [peer["address"] for it in machines for peer in it.cli("peers")["peers"] if not peer["relayed"]]
        print(f"over QUIC: {sum('quic' in it for it in addresses)} of {len(addresses)} direct paths")

        if options.consensus:
            check_consensus(machines, folder)
            return
        if options.model:
            check_model_substitution(machines[0], machines[2], machines[3], options.model, options.lie.resolve(), options.server)
            return

        def answering_tier(machine):
            answer = machine.cli("generate", "Once upon a time", "--max-tokens", "8", check=False)
            return answer.get("tier")

        wait_until("a node without a model uses a member's model", 15, lambda: answering_tier(machines[0]) == "Pool")
        if options.routers:
            wait_until("inference between two nodes behind NAT", 15, lambda: answering_tier(machines[1]) == "Pool")
            relayed = lambda: sum(peer["relayed"] for peer in machines[1].cli("peers")["peers"])
            if options.routers == "symmetric":
                assert relayed() == 1
                return
            wait_until("hole punching", 15, lambda: relayed() == 0)
            machines[0].kill()
            assert all(answering_tier(machines[1]) == "Pool" for _ in range(20))
            print("20 answers after the relay has died")
            return

        run("ip", "-n", SWITCHES, "link", "set", "cable", "down")
        wait_until("partition detected", 30, lambda: machines[0].alive_peers() == left - 1)
        assert answering_tier(machines[0]) is None, "the demo model must not replace an unreachable model"
        run("ip", "-n", SWITCHES, "link", "set", "cable", "up")
        wait_until("full mesh after the partition", 60, is_full_mesh)

        victim = machines[1]
        victim.kill()
        wait_until("crash detected", 15, lambda: machines[0].alive_peers() == count - 2)
        shutil.copytree(models, victim.data / "models", dirs_exist_ok=True)
        victim.start()
        wait_until("restart detected", 60, is_full_mesh)

        wait_until("two offer the model", 30, lambda: sum(bool(it["models"]) for it in machines[0].cli("peers")["peers"]) == 2)
        with concurrent.futures.ThreadPoolExecutor(2) as threads:
            futures = [threads.submit(answering_tier, machines[0]) for _ in range(60)]
            futures[10].result()
            victim.kill()
            wait_until("60 answers while one of the two dies", 60, futures[-1].done)
        assert all(it.result() == "Pool" for it in futures), [it.result() for it in futures]
        victim.start()
        wait_until("restart detected", 60, is_full_mesh)

        victim.kill(signal.SIGSTOP)
        wait_until("suspension detected", 30, lambda: machines[0].alive_peers() == count - 2)
        victim.kill(signal.SIGCONT)
        wait_until("resumption detected", 60, is_full_mesh)

        run("ip", "-n", victim.name, "addr", "add", "10.77.0.99/24", "dev", "eth0")
        run("ip", "-n", victim.name, "addr", "del", f"10.77.0.{victim.number}/24", "dev", "eth0")
        run("ip", "-n", victim.name, "addr", "add", "10.77.0.99/24", "dev", "eth0", check=False)
        reached = lambda part: sum(
            it["state"] == "alive" and part in it["address"] for machine in machines for it in machine.cli("peers")["peers"]
        )
        wait_until("a machine with a new address is found", 60, lambda: reached("/10.77.0.99/") == count - 1)

        for machine in machines:
            run("ip", "-n", machine.name, "addr", "flush", "dev", "eth0")
            run("ip", "-n", machine.name, "addr", "add", f"10.78.0.{machine.number}/24", "dev", "eth0")
        wait_until("all machines with new addresses find each other", 90, lambda: reached("/10.78.") == count * (count - 1))
        nearby = machines[0].cli("federation", "status")["nearby"]
        assert sum(bool(node["member"]) for node in nearby) == count - 1, nearby
    finally:
        for machine in machines:
            if machine.process:
                machine.process.kill()
            for name in filter(None, (machine.name, machine.router)):
                run("ip", "netns", "del", name, check=False)
        run("ip", "netns", "del", SWITCHES, check=False)
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
