"""Tests a federation on simulated machines: network namespaces on two bridges, joined by one link.

Needs `ip`, `nft`, and root or user namespaces. Prints how long each step took, and exits with 1 if one exceeds its limit.

faults         partitions and heals the network, kills, suspends and readdresses nodes, with inference in between
nat            two of three nodes are behind NAT routers; they connect through the third, and then by hole punching
symmetric-nat  the routers pick a random port per destination, so the two must stay on the relay
consensus      the nodes sign a genesis and commit patterns despite partitions, crashes and a rolled-back disk
substitution   a member serves --cheaper while it advertises --model, until spot checks detect it
"""

import concurrent.futures
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time

import harness
from harness import CHAT_MODEL, CHAT_REPOSITORY, CHECKOUT, Node, model_file, option_parser, peer, print_header, print_row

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


class Machine(Node):
    """A network namespace with one interface, running one node."""

    def __init__(self, number, switch, router):
        self.name, self.number = f"bizra-{number}", number
        super().__init__(prefix=[shutil.which("ip"), "netns", "exec", self.name])
        self.env["BIZRA_INFERENCE__EDGE__ENGINE"] = "built-in"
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
            run("ip", "netns", "exec", self.router, "nft", MASQUERADE + (" fully-random" if router == "symmetric-nat" else ""))
            # As on the internet: packets are delayed, and those for private addresses are dropped.
            run("ip", "-n", self.router, "route", "add", "default", "via", "10.77.0.1")
            run("tc", "-n", self.router, "qdisc", "add", "dev", "wan", "root", "netem", "delay", "10ms", check=False)
        run("ip", "-n", self.name, "link", "set", "lo", "up")

    def launch_with(self, llama_server):
        self.env |= {"BIZRA_INFERENCE__EDGE__ENGINE": "llama-server", "BIZRA_INFERENCE__EDGE__LLAMA_SERVER": str(llama_server)}
        self.launch()

    def kill(self):
        self.stop(signal.SIGKILL)

    def alive_peers(self):
        peers = self.cli("peers", check=False).get("peers", [])
        return sum(peer["state"] == "alive" for peer in peers)


def wait_until(label, timeout_seconds, condition):
    print_row(label, harness.wait_until(label, condition, timeout_seconds))


def check_model_substitution(requester, honest, dishonest, model, cheap_model, server):
    """Spot checks must detect which of two members serves a cheaper model. The requester has the genuine model too."""
    for machine in (requester, honest, dishonest):
        machine.stop()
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
    requester.launch_with(server)
    honest.launch_with(server)
    dishonest.launch_with(wrapper)
    # Identify peers by node id, which is stable across restarts.
    ids = {}
    for machine in (honest, dishonest):
        wait_until("node restarted", 60, lambda: "node_id" in machine.cli("status", check=False))
        ids[machine] = machine.cli("status")["node_id"]
    entry = lambda machine: next(it for it in requester.cli("peers")["peers"] if it["node_id"] == ids[machine])
    wait_until("both offer the model", 120, lambda: all(entry(it)["backend"] and entry(it)["models"] for it in (honest, dishonest)))
    name = entry(honest)["models"][0]
    answers, substituted, started = 0, 0, time.monotonic()
    while entry(dishonest)["backend"]:
        backend, before = entry(dishonest)["backend"], entry(dishonest)["checked_answers"]
        answer = requester.cli(
            "generate", f"Tell me a fact about the number {answers + 2}.", "--tier", "pool", "--model", name,
            "--temperature", "0", "--max-tokens", "48",
        )  # fmt: skip
        answers += 1
        if answer["attempts"][-1]["backend"] == backend:
            substituted += 1
            wait_until("an answer is checked", 120, lambda: entry(dishonest)["checked_answers"] > before)
        if substituted > 20:
            raise SystemExit(f"the dishonest member was not detected: {entry(dishonest)}")
    print_row(f"dishonest member detected after {substituted} answers", time.monotonic() - started)
    wait_until("an honest answer is checked", 120, lambda: entry(honest)["checked_answers"] > 0)
    honest_peer = entry(honest)
    if honest_peer["mismatched_answers"] or not honest_peer["backend"]:
        raise SystemExit(f"the honest member was penalized: {honest_peer}")


def check_consensus(machines):
    """All validators must end with the same chain, and with no evidence of misbehaviour against any of them."""
    first, tolerated = machines[0], (len(machines) - 1) // 3
    folder = first.home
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
        times = sorted(propose() for _ in range(6 * len(machines)))
        print_row(f"median finality {label}, including CLI startup", times[len(times) // 2])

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
        rolled_back.launch()
        for turn in range(12):
            victim, proposed = machines[1 + turn % (len(machines) - 1)], threads.submit(propose)
            time.sleep(0.01 + turn * 0.005)
            victim.kill()
            proposed.result()
            victim.launch()
    for machine in machines[len(machines) - tolerated :]:
        machine.kill()
    finality(f"with {tolerated} down")
    for file, content in snapshot.items():
        file.write_bytes(content)
    for machine in machines[len(machines) - tolerated :]:
        machine.launch()
    for machine in machines[1 : 1 + tolerated]:
        machine.kill()
    wait_until("a decision that needs the rolled-back validator", 30, propose)
    for machine in machines[1 : 1 + tolerated]:
        machine.launch()
    wait_until("all validators at the same height", 30, lambda: len({it.cli("vote", check=False).get("height") for it in machines}) == 1)
    heads = set()
    for machine in machines:
        chain = machine.run_cli("block", "export")
        (folder / "chain").write_text(chain.stdout)
        heads.add(machine.cli("block", "verify", str(folder / "chain"))["head"])
        assert not any(it["evidence"] for it in machine.cli("vote")["validators"])
    assert len(heads) == 1, heads


def is_full_mesh(machines):
    return all(it.alive_peers() == len(machines) - 1 for it in machines)


def answering_tier(machine):
    return machine.cli("generate", "Once upon a time", "--max-tokens", "8", check=False).get("tier")


def check_nat(machines):
    wait_until("inference between two nodes behind NAT", 15, lambda: answering_tier(machines[1]) == "Pool")
    relayed = lambda: sum(it["relayed"] for it in machines[1].cli("peers")["peers"])
    if options.scenario == "symmetric-nat":
        assert relayed() == 1
        return
    wait_until("hole punching", 15, lambda: relayed() == 0)
    machines[0].kill()
    assert all(answering_tier(machines[1]) == "Pool" for _ in range(20)), "the direct path must outlive the relay"


def check_faults(machines):
    count, left = len(machines), len(machines) // 2
    run("ip", "-n", SWITCHES, "link", "set", "cable", "down")
    wait_until("partition detected", 30, lambda: machines[0].alive_peers() == left - 1)
    assert answering_tier(machines[0]) is None, "the demo model must not replace an unreachable model"
    run("ip", "-n", SWITCHES, "link", "set", "cable", "up")
    wait_until("full mesh after the partition", 60, lambda: is_full_mesh(machines))

    victim = machines[1]
    victim.kill()
    wait_until("crash detected", 15, lambda: machines[0].alive_peers() == count - 2)
    shutil.copytree(machines[-1].data / "models", victim.data / "models", dirs_exist_ok=True)
    victim.launch()
    wait_until("restart detected", 60, lambda: is_full_mesh(machines))

    wait_until("two offer the model", 30, lambda: sum(bool(it["models"]) for it in machines[0].cli("peers")["peers"]) == 2)
    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        futures = [threads.submit(answering_tier, machines[0]) for _ in range(60)]
        futures[10].result()
        victim.kill()
        wait_until("60 answers while one of the two dies", 60, futures[-1].done)
    assert all(it.result() == "Pool" for it in futures), [it.result() for it in futures]
    victim.launch()
    wait_until("restart detected", 60, lambda: is_full_mesh(machines))

    victim.process.send_signal(signal.SIGSTOP)
    wait_until("suspension detected", 30, lambda: machines[0].alive_peers() == count - 2)
    victim.process.send_signal(signal.SIGCONT)
    wait_until("resumption detected", 60, lambda: is_full_mesh(machines))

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


def start_federation(count, router=None):
    run("ip", "netns", "add", SWITCHES)
    for switch in ("left", "right"):
        run("ip", "-n", SWITCHES, "link", "add", switch, "type", "bridge")
        run("ip", "-n", SWITCHES, "link", "set", switch, "up")
    run("ip", "-n", SWITCHES, "link", "add", "cable", "type", "veth", "peer", "name", "socket")
    run("ip", "-n", SWITCHES, "link", "set", "cable", "master", "left", "up")
    run("ip", "-n", SWITCHES, "link", "set", "socket", "master", "right", "up")
    machines = [Machine(n, "left" if n <= count // 2 else "right", router if n > 1 else None) for n in range(1, count + 1)]
    # Only the last node has an installed model; the others have just the demo model.
    (machines[-1].data / "models").mkdir()
    shutil.copy(CHECKOUT / "models/bizra-demo.gguf", machines[-1].data / "models/story.gguf")
    for machine in machines:
        if options.drop:
            run("ip", "netns", "exec", machine.name, "nft", FIREWALL % options.drop)
        machine.launch()
    print_header("step", "seconds")
    wait_until("all nodes started", 60, lambda: all("node_id" in it.cli("status", check=False) for it in machines))
    invitation = machines[0].cli("invite", "--uses", count - 1)["invitation"]
    started = time.monotonic()
    for machine in machines[1:]:
        machine.cli("join", invitation)
    print_row(f"{count - 1} joined", time.monotonic() - started)
    wait_until("full mesh", 30 if router else 15, lambda: is_full_mesh(machines))
    return machines


parser = option_parser(nodes=7, model=CHAT_MODEL, cheaper=f"{CHAT_REPOSITORY}:Q4_0")
parser.add_argument("scenario", nargs="?", default="faults", choices=["faults", "nat", "symmetric-nat", "consensus", "substitution"])
parser.add_argument("--drop", choices=["udp", "tcp"], help="firewalls block this inbound protocol")
options = parser.parse_args()
# Pulled first, because the simulated network has no internet.
models = [model_file(it) for it in (options.model, options.cheaper) if options.scenario == "substitution"]
if "BIZRA_TEST_UNSHARED" not in os.environ:
    # With a private /run, the namespaces disappear with this process, and runs cannot collide.
    user = ["--map-root-user"] if os.geteuid() else []
    script = 'mount -t tmpfs none /run && BIZRA_TEST_UNSHARED=1 PATH="$PATH:/usr/sbin" exec "$@"'
    os.execvp("unshare", ["unshare", *user, "--net", "--mount", "sh", "-c", script, "sh", sys.executable, "-B", *sys.argv])

if options.scenario == "consensus":
    check_consensus(start_federation(options.nodes))
elif options.scenario == "substitution":
    requester, _, honest, dishonest = start_federation(4)
    check_model_substitution(requester, honest, dishonest, *models, peer("llama-server"))
else:
    has_nat = options.scenario != "faults"
    machines = start_federation(3, options.scenario) if has_nat else start_federation(options.nodes)
    wait_until("a node without a model uses a member's model", 15, lambda: answering_tier(machines[0]) == "Pool")
    (check_nat if has_nat else check_faults)(machines)
