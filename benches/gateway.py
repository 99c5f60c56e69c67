"""The workloads of `router` and `litellm`: a node and another gateway in front of a model server that answers at once."""

import statistics
import sysconfig
from pathlib import Path

from harness import MARK, Node, alternate, cpu_ms, load, memory_mb, print_comparison, print_header

MESSAGE_BYTES = 6000


def conversation(size, is_new=False):
    """Returns a chat of `size` bytes of Python source and a new question. With `is_new`, no long message repeats."""
    files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    source = "".join(path.read_text(errors="ignore") for path in files)[:size]
    messages = []
    for start in range(0, size, MESSAGE_BYTES):
        text = (MARK if is_new else "") + source[start : start + MESSAGE_BYTES]
        messages += [{"role": "user", "content": text}, {"role": "assistant", "content": "I have read it."}]
    messages.append({"role": "user", "content": f"What does supervisor {MARK} do?"})
    return {"model": "m", "stream": True, "max_tokens": 200, "messages": messages}


def compare_gateway(name, gateway, model, options, settings=None):
    gateways = [Node(settings or model.settings(parallel=256)).start().ready("/v1/models", b'"m"'), gateway]
    short = conversation(0)

    def compare_cpu(label, body, connections):
        def measure(server):
            before = cpu_ms(server.process.pid)
            answers = len(load(server, body, connections, options.seconds))
            return {f"CPU ms per answer, {label}": (cpu_ms(server.process.pid) - before) / answers}

        print_comparison(*alternate(measure, gateways, options.rounds))

    def added_latency(server):
        proxied, direct = (statistics.median(load(it, short, 1, options.seconds / 2)) for it in (server, model))
        return {"added latency in ms, one client": proxied - direct}

    print_header("lower is better", "node", name, "ratio (range)", peers=name)
    compare_cpu("short prompt", short, 64)
    compare_cpu("next turn of 200 kB", conversation(200_000), 8)
    print_comparison(*({"peak memory in MB after these two": [memory_mb(it.process.pid, "VmHWM")]} for it in gateways))
    compare_cpu("200 kB seen for the first time", conversation(200_000, is_new=True), 8)
    print_comparison(*alternate(added_latency, gateways, options.rounds))
