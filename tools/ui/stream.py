"""Frame times and first load of the web UI: python3 tools/ui/stream.py PROGRAMS [--llama-server PATH] [--rate N]

PROGRAMS is the folder with bizra-api. Needs Chromium and `pip install playwright`. Exits with 1 if a frame takes more than
50 ms, or if the first load is larger than that of llama.cpp's page.

A scripted model streams answers of 20,000 tokens through a real node: one of mixed Markdown, and others that are a single
block, which never finishes before the answer does. Each is traced from the question until the proof is shown. A frame's
time is the longest task of the page's main thread, in wall time and in CPU time. On a busy machine only CPU time is
meaningful; --cpu applies the limit to it.
"""

import argparse
import contextlib
import itertools
import json
import pathlib
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

from playwright.sync_api import sync_playwright

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "tests/it/python"))
from scripted_model import TOKEN_CHARS, ScriptedModel, ThreadingHTTPServer

TOKENS = 20_000
FRAME_MS_MAX = 50
SECTION = r"""## Step {n}

The **mean** of {n} values $x_i$ is found with `reduce`, as [the manual](https://example.org/{n}) explains at length.

$$\mu_{{{n}}} = \frac{{1}}{{n}} \sum_{{i=1}}^{{n}} x_i$$

1. Read the values
   - skip *empty* lines
2. Add them up

| Run | Values | Mean |
|---|--:|--:|
| first | {n} | 0.{n} |
| second | 2{n} | 1.{n} |

```python
def mean_{n}(values):
    return sum(values) / len(values)  # fails if empty
```

"""
# Name: the start of the answer, and the part that repeats.
ANSWERS = {
    "mixed": ("", SECTION),
    "code": ("```rust\n", 'let value_{n} = compute("step", {n}); // checked\n'),
    "list": ("", "- Item **{n}** has `code` and some words\n"),
    "table": ("| Row | Name | Note |\n|--:|---|---|\n", "| {n} | **name {n}** | a few words here |\n"),
    "paragraph": ("", "Sentence {n} goes on with *some* more words. "),
}


class Model(ScriptedModel):
    rate = 0

    def deltas(self, request):
        text, part = ANSWERS[request["messages"][-1]["content"]]
        numbers = itertools.count(1)
        while len(text) < TOKENS * TOKEN_CHARS:
            text += part.format(n=next(numbers))
        text, start = text + "THE END", time.monotonic()
        for offset in range(0, len(text), TOKEN_CHARS):
            time.sleep(max(0, start + offset / TOKEN_CHARS / self.rate - time.monotonic()))
            yield {"content": text[offset : offset + TOKEN_CHARS]}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def serve(stack, command, port, path, expected):
    """Starts a server, and returns its URL once `path` contains `expected`."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(lambda: (process.terminate(), process.wait()))
    url = f"http://127.0.0.1:{port}"
    while process.poll() is None:
        with contextlib.suppress(OSError):
            if expected in urllib.request.urlopen(url + path).read():
                return url
        time.sleep(0.2)
    sys.exit(f"{command[0]} ended with {process.returncode}")


def count_bytes(page):
    """Returns a function that gives the bytes of the page's files so far, headers included."""
    requests = []
    page.context.on("requestfinished", lambda it: requests.append(it) if it.resource_type not in ("fetch", "xhr") else None)
    return lambda: sum(size["responseBodySize"] + size["responseHeadersSize"] for size in (it.sizes() for it in requests))


def first_load(browser, url):
    page = browser.new_context().new_page()
    loaded = count_bytes(page)
    page.goto(url)
    page.locator("textarea").wait_for()
    page.wait_for_timeout(1000)
    size = loaded()
    page.context.close()
    return size


def stream(browser, url, name):
    """Returns the main thread's tasks as (wall ms, CPU ms) while the answer `name` streams, and the bytes loaded."""
    page = browser.new_context(viewport={"width": 1400, "height": 900}).new_page()
    page.set_default_timeout(0)
    loaded = count_bytes(page)
    page.goto(url)
    page.get_by_label("Model").select_option("scripted")
    page.get_by_label("Message").fill(name)
    # Playwright's own locators would run in the traced thread.
    page.evaluate("""() => { window.ended = new Promise((resolve, reject) => setInterval(() => {
        const problem = document.querySelector(".problem");
        if (problem) reject(new Error(problem.textContent));
        if (document.querySelector(".proof .good") && document.querySelector(".markdown").textContent.includes("THE END")) resolve();
    }, 500)); }""")
    browser.start_tracing(page=page, categories=["toplevel", "blink.user_timing"])
    page.evaluate("performance.mark('question')")
    page.keyboard.press("Enter")
    page.evaluate("ended")
    events = json.loads(browser.stop_tracing())["traceEvents"]
    mark = next(it for it in events if it["name"] == "question")
    tasks = [it for it in events if (it["pid"], it.get("tid")) == (mark["pid"], mark["tid"]) and it["name"].endswith("RunTask") and "dur" in it]
    size = loaded()
    page.context.close()
    return [(it["dur"] / 1000, it.get("tdur", 0) / 1000) for it in tasks], size


def main():
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("programs", type=pathlib.Path)
    parser.add_argument("--llama-server", help="compare the first load with this program's page")
    parser.add_argument("--rate", type=int, default=1000, help="tokens per second")
    parser.add_argument("--cpu", action="store_true", help="judge frames by CPU time")
    parser.add_argument("--answers", nargs="+", choices=ANSWERS, default=list(ANSWERS))
    options = parser.parse_args()
    Model.rate = options.rate
    model = ThreadingHTTPServer(("127.0.0.1", 0), Model)
    threading.Thread(target=model.serve_forever, daemon=True).start()
    with contextlib.ExitStack() as stack:
        home, port = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
        (home / "node.toml").write_text(
            f'[http]\nport = {port}\ndrain_seconds = 0\n[inference.ollama]\nurl = ""\n'
            f'[[inference.openai]]\nname = "scripted"\nurl = "http://127.0.0.1:{model.server_port}"\n'
        )
        url = serve(stack, [options.programs / "bizra-api", "--data-dir", home], port, "/v1/models", b"scripted")
        program = shutil.which("chromium") or shutil.which("google-chrome")
        browser = stack.enter_context(sync_playwright()).chromium.launch(executable_path=program)
        ours, passed = first_load(browser, url), True
        print(f"first load: {ours / 1000:.0f} kB")
        if options.llama_server:
            port = free_port()
            theirs = first_load(browser, serve(stack, [options.llama_server, "--port", str(port)], port, "/health", b"ok"))
            print(f"llama.cpp's page: {theirs / 1000:.0f} kB, {theirs / ours:.1f} times ours")
            passed = ours <= theirs
        print(f"{'answer':10} {'longest, ms':>12} {'CPU ms':>7} {'over 50 ms':>11} {'by CPU':>7} {'total CPU s':>12} {'loaded, kB':>11}")
        for name in options.answers:
            tasks, size = stream(browser, url, name)
            wall, cpu = zip(*tasks)
            late = [sum(it > FRAME_MS_MAX for it in times) for times in (wall, cpu)]
            print(f"{name:10} {max(wall):12.0f} {max(cpu):7.0f} {late[0]:11} {late[1]:7} {sum(cpu) / 1000:12.1f} {size / 1000:11.0f}", flush=True)
            passed &= late[options.cpu] == 0
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
