#!/usr/bin/env python3
"""Nodes on machines of their own: network namespaces on two switches with a cable between.

Forms a federation from one invitation, cuts the cable and puts it back, kills a node, stops one and starts one
anew, and asks for answers all the while. Needs root, `ip` and the programs of this checkout:

    cargo build && sudo python3 tools/federation/machines.py --nodes 7

With `--model GOOD.gguf --lie CHEAP.gguf` there are four, and one of them answers by the second file and says that it was
the first, until it is found out. That takes llama-server.

With --routers there are three, two of them behind routers of their own that translate addresses, so that these two
meet through the third and punch a hole. With `--routers symmetric` the routers draw a port for each destination, and the
two must stay on the relay. With --drop, firewalls let only one of UDP and TCP in.

With --consensus they found the federation and decide on patterns through cuts, deaths and an old disk.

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
    """A namespace with one network card, and a node in it."""

    def __init__(self, number, switch, programs, folder, router=None):
        self.name, self.number = f"bizra-{number}", number
        self.programs, self.data = programs, folder / self.name
        self.data.mkdir()
        run("ip", "netns", "add", self.name)
        port = f"port{number}"
        self.router = f"bizra-router-{number}" if router else None
        outside, card = (self.router, "wan") if router else (self.name, "eth0")
        if router:
            run("ip", "netns", "add", self.router)
            run("ip", "link", "add", "lan", "netns", self.router, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "add", card, "netns", outside, "type", "veth", "peer", "name", port, "netns", SWITCHES)
        run("ip", "-n", SWITCHES, "link", "set", port, "master", switch, "up")
        run("ip", "-n", outside, "addr", "add", f"10.77.0.{number}/24", "dev", card)
        run("ip", "-n", outside, "link", "set", card, "up")
        if router:
            run("ip", "-n", self.router, "addr", "add", f"192.168.{number}.1/24", "dev", "lan")
            run("ip", "-n", self.router, "link", "set", "lan", "up")
            run("ip", "-n", self.name, "addr", "add", f"192.168.{number}.2/24", "dev", "eth0")
            run("ip", "-n", self.name, "link", "set", "eth0", "up")
            run("ip", "-n", self.name, "route", "add", "default", "via", f"192.168.{number}.1")
            run("ip", "netns", "exec", self.router, "sysctl", "-w", "net.ipv4.ip_forward=1")
            run("ip", "netns", "exec", self.router, "nft", MASQUERADE + (" fully-random" if router == "symmetric" else ""))
            # As on the internet: packets take their time, and those for private addresses vanish.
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

    def kill(self, how=signal.SIGKILL):
        self.process.send_signal(how)
        if how == signal.SIGKILL:
            self.process.wait()

    def say(self, *words, check=True):
        command = ["ip", "netns", "exec", self.name, self.programs / "bizra", "--data-dir", self.data, "--json"]
        answer = run(*command, *words, check=False)
        if check and answer.returncode:
            raise SystemExit(f"{self.name}: bizra {' '.join(words)}: {answer.stdout}{answer.stderr}")
        return json.loads(answer.stdout or "{}")

    def alive(self):
        peers = self.say("peers", check=False).get("peers", [])
        return sum(peer["state"] == "alive" for peer in peers)


def until(what, limit, condition):
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > limit:
            raise SystemExit(f"{what}: not within {limit} s")
        time.sleep(0.1)
    print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)


def find_liar(asker, honest, liar, model, lie, server):
    """One of two machines that offer a model has a cheaper file behind it. The asker has the model as well."""
    for machine in (asker, honest, liar):
        machine.kill(signal.SIGTERM)
        machine.process.wait()
        folder = machine.data / "models"
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        shutil.copy(model, folder / "good.gguf")
    cheat = liar.data / "llama-server"
    cheat.write_text(f'''#!/bin/bash
for word; do
  [[ $word == *good.gguf ]] && word={shlex.quote(str(lie))}
  words+=("$word")
done
exec {shlex.quote(str(server))} "${{words[@]}}"
''')
    cheat.chmod(0o755)
    asker.start(server)
    honest.start(server)
    liar.start(cheat)
    # By the node ids, which are the same after a restart.
    ids = {}
    for machine in (honest, liar):
        until("a node is back", 60, lambda: "node_id" in machine.say("status", check=False))
        ids[machine] = machine.say("status")["node_id"]
    peer = lambda machine: next(it for it in asker.say("peers")["peers"] if it["node_id"] == ids[machine])
    until("both offer the model", 120, lambda: all(peer(it)["backend"] and peer(it)["models"] for it in (honest, liar)))
    name = peer(honest)["models"][0]
    answers, wrong, began = 0, 0, time.monotonic()
    while peer(liar)["backend"]:
        backend, before = peer(liar)["backend"], peer(liar)["checked_answers"]
        answer = asker.say(
            "generate", f"Tell me a fact about the number {answers + 2}.", "--tier", "pool", "--model", name,
            "--temperature", "0", "--max-tokens", "48",
        )  # fmt: skip
        answers += 1
        if answer["attempts"][-1]["backend"] == backend:
            wrong += 1
            until("an answer is checked", 120, lambda: peer(liar)["checked_answers"] > before)
        if wrong > 20:
            raise SystemExit(f"the liar is not found out: {peer(liar)}")
    print(f"the liar is found out after {wrong} answers: {time.monotonic() - began:.1f} s", flush=True)
    until("an honest answer is checked", 120, lambda: peer(honest)["checked_answers"] > 0)
    good = peer(honest)
    if good["foreign_answers"] or not good["backend"]:
        raise SystemExit(f"the honest one is harmed: {good}")
    print(f"the honest one: {good['checked_answers']} answers checked, all its own", flush=True)


def decide(machines, folder):
    """No two of them may ever hold different blocks, and nobody may be accused."""
    first, tolerated = machines[0], (len(machines) - 1) // 3
    for machine in machines:
        machine.say("genesis", "found", "test")
        time.sleep(0.6)
    until("it is founded", 15, lambda: all(it.say("vote")["federation"] for it in machines))

    def propose(machine=first):
        began, pattern = time.monotonic(), folder / "pattern.json"
        fields = {"pattern_id": str(began), "pattern_embedding": [1], "confidence": 1, "source_node": "0" * 32}
        pattern.write_text(json.dumps(fields | {"content": "Ask before you act."}))
        assert machine.say("federation", "propose", str(pattern))["mode"] == "federated"
        return time.monotonic() - began

    def finality(what):
        times = sorted(propose() * 1000 for _ in range(6 * len(machines)))
        print(f"finality {what}, with the start of bizra: {times[len(times) // 2]:.0f} ms, at most {times[-1]:.0f}", flush=True)

    finality("with all")
    with concurrent.futures.ThreadPoolExecutor() as threads:
        for seconds in (1, 3, 7, 12, 20):
            run("ip", "-n", SWITCHES, "link", "set", "cable", "down")
            proposed = threads.submit(propose)
            time.sleep(seconds)
            assert not proposed.done(), "neither side has a quorum"
            run("ip", "-n", SWITCHES, "link", "set", "cable", "up")
            until(f"a decision after a cut of {seconds} s", 15, proposed.done)
            proposed.result()
        old = machines[-1]
        old.kill()
        disk = {file: file.read_bytes() for name in ("node.redb", "node.wal", "node.anchor", "last-vote-*") for file in old.data.glob(name)}
        old.start()
        for turn in range(12):
            victim, proposed = machines[1 + turn % (len(machines) - 1)], threads.submit(propose)
            time.sleep(0.01 + turn * 0.005)
            victim.kill()
            proposed.result()
            victim.start()
    for machine in machines[-tolerated:]:
        machine.kill()
    finality(f"without {tolerated}")
    for file, content in disk.items():
        file.write_bytes(content)
    for machine in machines[-tolerated:]:
        machine.start()
    for machine in machines[1 : 1 + tolerated]:
        machine.kill()
    until("a decision that needs the one with an old disk", 30, propose)
    for machine in machines[1 : 1 + tolerated]:
        machine.start()
    until("all have all blocks", 30, lambda: len({it.say("vote", check=False).get("height") for it in machines}) == 1)
    heads = set()
    for machine in machines:
        chain = run("ip", "netns", "exec", machine.name, machine.programs / "bizra", "--data-dir", machine.data, "block", "export")
        (folder / "chain").write_text(chain.stdout)
        heads.add(machine.say("block", "verify", str(folder / "chain"))["head"])
        assert not any(it["evidence"] for it in machine.say("vote")["validators"])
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
    # Fails while another run has them, whose machines must stay.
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
        # The last one has a model, the others have the demo.
        models = machines[-1].data / "models"
        models.mkdir()
        shutil.copy(ROOT / "models/bizra-demo.gguf", models / "story.gguf")
        for machine in machines:
            machine.start()
        until("every node runs", 60, lambda: all("node_id" in it.say("status", check=False) for it in machines))

        invitation = machines[0].say("invite", "--uses", str(count - 1))["invitation"]
        began = time.monotonic()
        for machine in machines[1:]:
            machine.say("join", invitation)
        print(f"{count - 1} joined: {time.monotonic() - began:.1f} s", flush=True)
        everybody = lambda: all(it.alive() == count - 1 for it in machines)
        until("everybody sees everybody", 30 if options.routers else 15, everybody)

        addresses = [peer["address"] for it in machines for peer in it.say("peers")["peers"] if not peer["relayed"]]
        print(f"over QUIC: {sum('quic' in it for it in addresses)} of {len(addresses)} direct paths")

        if options.consensus:
            decide(machines, folder)
            return
        if options.model:
            find_liar(machines[0], machines[2], machines[3], options.model, options.lie.resolve(), options.server)
            return

        def answers(machine):
            answer = machine.say("generate", "Once upon a time", "--max-tokens", "8", check=False)
            return answer.get("tier")

        until("a node without a model answers by that of another", 15, lambda: answers(machines[0]) == "Pool")
        if options.routers:
            until("one behind a router by that of one behind another", 15, lambda: answers(machines[1]) == "Pool")
            relayed = lambda: sum(peer["relayed"] for peer in machines[1].say("peers")["peers"])
            if options.routers == "symmetric":
                assert relayed() == 1
                return
            until("a hole is punched", 15, lambda: relayed() == 0)
            machines[0].kill()
            assert all(answers(machines[1]) == "Pool" for _ in range(20))
            print("20 answers after the relay has died")
            return

        run("ip", "-n", SWITCHES, "link", "set", "cable", "down")
        until("the cut is seen", 30, lambda: machines[0].alive() == left - 1)
        assert answers(machines[0]) is None, "the demo does not stand in for a model that is away"
        run("ip", "-n", SWITCHES, "link", "set", "cable", "up")
        until("after the cut everybody sees everybody", 60, everybody)

        victim = machines[1]
        victim.kill()
        until("a death is seen", 15, lambda: machines[0].alive() == count - 2)
        shutil.copytree(models, victim.data / "models", dirs_exist_ok=True)
        victim.start()
        until("its return is seen", 60, everybody)

        until("two offer the model", 30, lambda: sum(bool(it["models"]) for it in machines[0].say("peers")["peers"]) == 2)
        with concurrent.futures.ThreadPoolExecutor(2) as threads:
            asked = [threads.submit(answers, machines[0]) for _ in range(60)]
            asked[10].result()
            victim.kill()
            until("60 answers while one of the two dies", 60, asked[-1].done)
        assert all(it.result() == "Pool" for it in asked), [it.result() for it in asked]
        victim.start()
        until("its return is seen", 60, everybody)

        victim.kill(signal.SIGSTOP)
        until("a pause is seen", 30, lambda: machines[0].alive() == count - 2)
        victim.kill(signal.SIGCONT)
        until("its end is seen", 60, everybody)

        run("ip", "-n", victim.name, "addr", "add", "10.77.0.99/24", "dev", "eth0")
        run("ip", "-n", victim.name, "addr", "del", f"10.77.0.{victim.number}/24", "dev", "eth0")
        run("ip", "-n", victim.name, "addr", "add", "10.77.0.99/24", "dev", "eth0", check=False)
        reached = lambda part: sum(
            it["state"] == "alive" and part in it["address"] for machine in machines for it in machine.say("peers")["peers"]
        )
        until("a machine with a new address is found", 60, lambda: reached("/10.77.0.99/") == count - 1)

        for machine in machines:
            run("ip", "-n", machine.name, "addr", "flush", "dev", "eth0")
            run("ip", "-n", machine.name, "addr", "add", f"10.78.0.{machine.number}/24", "dev", "eth0")
        until("all machines with new addresses find each other", 90, lambda: reached("/10.78.") == count * (count - 1))
        nearby = machines[0].say("federation", "status")["nearby"]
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
