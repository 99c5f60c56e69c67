"""Nodes for tests."""

import os
import subprocess
import sys
import time

import bizra

#: Effectively unlimited restart budgets, and a dead Ollama URL so that no local server is used.
CONFIG = {
    "chaos": {"enabled": True},
    "http": {"port": 0, "drain_seconds": 0},
    "inference": {"ollama": {"url": "http://127.0.0.1:9"}},
    "supervisor": {
        "max_restarts": 1_000_000,
        "group_max_restarts": 1_000_000,
        "backoff_max_ms": 50,
        "heartbeat_ms": 200,
        "heartbeat_deadline_ms": 2000,
    },
}

#: A long-running request. It samples from the full vocabulary, so an early stop is unlikely.
LONG = {"prompt": "Once upon a time", "max_tokens": 400, "temperature": 1.0, "seed": 7}
LONG |= {"top_k": 0, "top_p": 1.0, "min_p": 0.0}


def soak_size(small, full):
    """Returns the size of a soak test: ``full`` under ``cargo xtask test-long``."""
    return full if "BIZRA_TEST_LONG" in os.environ else small


def start(data_dir=None, **sections):
    """Starts a node with the test configuration, overridden by ``sections``."""
    return bizra.Node(data_dir, config(**sections))


def config(**sections):
    return {**CONFIG, **sections}


def until(condition, seconds=60):
    """Waits until the condition holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for the condition"
        time.sleep(0.005)


def actor(node, name):
    """Returns an actor's entry in the supervision tree."""
    matches = [info for top in node.actors() for info in (top, *top.children) if info.name == name]
    assert matches, name
    return matches[0]


def python(script, *arguments, seconds=60, **options):
    """Runs a script in a new interpreter, with warnings as errors."""
    return subprocess.run(
        [sys.executable, "-W", "error", "-c", script, *arguments],
        capture_output=True,
        text=True,
        timeout=seconds,
        cwd=os.path.dirname(__file__),
        check=False,
        **options,
    )
