#!/usr/bin/env python3
"""Soak test: injects faults into a node under load, and checks that no acknowledged write is lost.

    deploy/soak.py target/release/bizra-api --minutes 60 --seed 7

Kills and freezes engines, crashes actors, fills the disk for a minute, shifts the clock, and stops or kills the
node. Each envelope is verified on arrival and compared with the log at the end. Exits with 0 if all are present.
Requires Linux; the disk is a small tmpfs in a private mount namespace. libfaketime (Debian: libfaketime) shifts
the clock for the node only; without it, clock faults are skipped.
"""

import argparse
import atexit
import collections
import glob
import http.client
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

DISK = "700m"
SETTINGS = {
    "BIZRA_CHAOS__ENABLED": "true",
    "BIZRA_SUPERVISOR__MAX_RESTARTS": "1000000",
    "BIZRA_SUPERVISOR__GROUP_MAX_RESTARTS": "1000000",
    "BIZRA_STORE__FREE_BYTES_MIN": "100000000",
    # Enables log retention, so that a briefly wrong clock could wrongly expire entries.
    "BIZRA_STORE__LOG_DAYS_MAX": "30",
    "BIZRA_INFERENCE__OLLAMA__URL": "http://127.0.0.1:9",
}
ACTORS = ["store", "identity", "gate-chain", "envelope", "edge", "inference-router", "pattern-memory", "audit", "http"]


class Node:
    """A node process that can be restarted on the same address."""

    def __init__(self, program, folder):
        self.program, self.folder, self.data = program, folder, os.path.join(folder, "data")
        self.clock = os.path.join(folder, "clock")
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.port = free.getsockname()[1]
        self.environment = os.environ | SETTINGS
        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
        self.has_faketime = bool(libraries)
        if libraries:
            self.environment |= {
                "LD_PRELOAD": libraries[0],
                "FAKETIME_TIMESTAMP_FILE": self.clock,
                "FAKETIME_CACHE_DURATION": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                "DONT_FAKE_MONOTONIC": "1",
                "NO_FAKE_STAT": "1",
            }
        self.set_clock("+0")
        self.process = None

    def set_clock(self, offset):
        with open(self.clock + ".new", "w") as file:
            file.write(offset + "\n")
        os.rename(self.clock + ".new", self.clock)

    def start(self):
        log = open(os.path.join(self.folder, "node.log"), "ab")
        command = [self.program, "--data-dir", self.data, "--port", str(self.port)]
        self.process = subprocess.Popen(command, env=self.environment, stderr=log, stdout=log)
        for _ in range(1200):
            if self.process.poll() is not None:
                sys.exit(f"the node exited with {self.process.returncode}; see {log.name}")
            try:
                if self.request("GET", "/livez", None, 10)[0] == 200:
                    return
            except OSError:
                pass
            time.sleep(0.1)
        sys.exit("the node did not start")

    def stop(self, signum):
        self.process.send_signal(signum)
        code = self.process.wait(120)
        if signum == signal.SIGTERM and code != 0:
            sys.exit(f"the node exited with {code} after SIGTERM")

    def request(self, method, path, body=None, timeout_seconds=90):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout_seconds)
        try:
            headers = {"content-type": "application/json"}
            try:
                with open(os.path.join(self.data, "api-token")) as token:
                    headers["authorization"] = "Bearer " + token.read().strip()
            except FileNotFoundError:
                pass
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read()
        except http.client.HTTPException as error:
            raise OSError(error) from error
        finally:
            connection.close()
        try:
            return response.status, json.loads(text)
        except ValueError:
            return response.status, {}

    def engines(self):
        pids = []
        for children in glob.glob(f"/proc/{self.process.pid}/task/*/children"):
            try:
                with open(children) as file:
                    pids += [int(pid) for pid in file.read().split()]
            except OSError:
                pass
        return pids

    def memory_mb(self):
        try:
            with open(f"/proc/{self.process.pid}/status") as file:
                return next(int(line.split()[1]) for line in file if line.startswith("VmRSS")) // 1024
        except (OSError, StopIteration):
            return 0


class Load:
    """Load generator that records outcomes and the envelopes that must survive."""

    def __init__(self, node):
        self.node, self.is_stopping, self.active_fault = node, False, "nothing"
        self.sealed, self.unverified = {}, {}
        self.consumed = collections.deque(maxlen=50)
        self.outcomes = collections.Counter()
        self.lock = threading.Lock()

    def request(self, path, body):
        """Returns the response body on status 200, otherwise None. Counts outcomes by the active fault."""
        fault = self.active_fault
        try:
            status, response = self.node.request("POST", "/api/v1" + path, body)
        except OSError:
            status, response = "no answer", {}
        # Requests that overlap a change of fault are counted under both names.
        fault = fault if fault == self.active_fault else f"{fault}, {self.active_fault}"
        with self.lock:
            self.outcomes[(fault, status, response.get("code") if status != 200 else None)] += 1
        return response if status == 200 else None

    def record(self, envelope):
        with self.lock:
            self.sealed[envelope["id"]] = envelope
        report = self.request("/pci/envelope/verify", envelope)
        if not report or not report["valid"]:
            # The clock was shifted or the node was stopped, so verify it at the end.
            with self.lock:
                self.unverified[envelope["id"]] = envelope

    def generate(self):
        number = 0
        while not self.is_stopping:
            number += 1
            answer = self.request("/inference/generate", {"prompt": f"Story {number}.", "max_tokens": 12})
            if answer:
                self.record(answer["envelope"])
            time.sleep(0.5)

    def consume(self):
        while not self.is_stopping:
            document = self.request("/pci/envelope/create", {"payload": {"text": "x" * random.randrange(2000)}})
            if document:
                self.record(document["envelope"])
                report = self.request("/pci/envelope/verify?consume=true", document["envelope"])
                if report and report["valid"]:
                    self.consumed.append(document["envelope"])
            time.sleep(0.5)

    def count_accepted_replays(self):
        """Counts consumed envelopes that are accepted again, which replay protection must prevent."""
        reports = [self.request("/pci/envelope/verify?consume=true", envelope) for envelope in list(self.consumed)]
        return sum(bool(report and report["valid"]) for report in reports)


def inject_fault(node, load, kind):
    """Injects one fault and recovers from it. Returns the number of replays accepted afterwards."""
    if kind in ("engine killed", "engine frozen"):
        for engine in node.engines():
            os.kill(engine, signal.SIGKILL if kind == "engine killed" else signal.SIGSTOP)
    elif kind == "actor":
        fault = {"kind": random.choice(["panic", "error", "stop", "kill"])}
        node.request("POST", f"/api/v1/actors/{random.choice(ACTORS)}/stop", fault)
    elif kind == "disk full":
        filler = os.path.join(node.folder, "filler")
        try:
            with open(filler, "wb", buffering=0) as file:
                os.posix_fallocate(file.fileno(), 0, max(shutil.disk_usage(node.folder).free - (1 << 20), 1))
                file.seek(0, os.SEEK_END)
                while True:
                    file.write(bytes(4096))
        except OSError:
            time.sleep(60)
        os.remove(filler)
    elif kind == "clock":
        node.set_clock(random.choice(["+1y", "-1y", "+3h", "-3h"]))
        time.sleep(60)
        node.set_clock("+0")
    else:
        node.stop(signal.SIGTERM if kind == "stopped" else signal.SIGKILL)
        node.start()
        return load.count_accepted_replays()
    return 0


def check(node, load, program):
    """Returns the ids of missing or changed envelopes, and those of invalid ones."""
    missing, invalid = [], []
    for identifier, envelope in load.sealed.items():
        status, stored = node.request("GET", f"/api/v1/pci/envelope/{identifier}")
        if status != 200 or stored["envelope"] != envelope:
            missing.append(identifier)
    command = os.path.join(os.path.dirname(program), "bizra")
    for identifier, envelope in load.unverified.items():
        verify = [command, "envelope", "verify", "-"]
        result = subprocess.run(verify, input=json.dumps(envelope).encode(), capture_output=True)
        if result.returncode != 0:
            invalid.append(identifier)
    return missing, invalid


def soak(arguments):
    program = os.path.abspath(arguments.program)
    random.seed(arguments.seed)
    folder = tempfile.mkdtemp(prefix="soak-")
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK},mode=700", "soak", folder], check=True)
    node = Node(program, folder)
    load = Load(node)
    # Kill the node whenever this script exits.
    atexit.register(lambda: node.process and node.process.kill())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    node.start()
    threads = [threading.Thread(target=work) for work in (load.generate, load.generate, load.consume)]
    for thread in threads:
        thread.start()
    kinds = ["engine killed", "engine frozen", "actor", "actor", "stopped", "killed", "disk full"]
    kinds += ["clock"] if node.has_faketime else []
    print(f"seed {arguments.seed}, kinds {', '.join(dict.fromkeys(kinds))}", flush=True)
    started, replays, pending_faults, memory_max = time.monotonic(), 0, [], 0
    try:
        while time.monotonic() - started < arguments.minutes * 60:
            pending_faults = pending_faults or random.sample(kinds, len(kinds))
            load.active_fault = pending_faults.pop()
            replays += inject_fault(node, load, load.active_fault)
            time.sleep(5)
            kind, load.active_fault = load.active_fault, "nothing"
            time.sleep(arguments.pause)
            memory = node.memory_mb()
            memory_max = max(memory_max, memory)
            minutes = (time.monotonic() - started) / 60
            print(f"{minutes:5.1f} min  {kind:14} {len(load.sealed):6} sealed  {memory} MB", flush=True)
    finally:
        load.is_stopping = True
        for thread in threads:
            thread.join()
    node.stop(signal.SIGTERM)
    node.start()
    missing, invalid = check(node, load, program)
    node.stop(signal.SIGTERM)
    print("\nfault, response, count:")
    for (fault, status, code), count in sorted(load.outcomes.items(), key=str):
        print(f"  {fault:32} {status} {code or ''} {count}")
    print(f"\n{len(load.sealed)} envelopes acknowledged: {len(missing)} missing or changed, {len(invalid)} not valid")
    print(f"{replays} accepted twice; at most {memory_max} MB of memory")
    if missing or invalid or replays:
        sys.exit(f"failed: {(missing + invalid)[:9]}")
    print("all checks passed")


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("program", help="path to bizra-api; bizra must be in the same directory")
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--pause", type=float, default=15, help="seconds between faults")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    arguments = parser.parse_args()
    if "SOAK_MOUNTS" not in os.environ:
        # Mounting the tmpfs requires root, at least in a user namespace.
        os.environ["SOAK_MOUNTS"] = "own"
        flags = "-m" if os.geteuid() == 0 else "-rm"
        os.execvp("unshare", ["unshare", flags, sys.executable, *sys.argv])
    soak(arguments)


if __name__ == "__main__":
    main()
