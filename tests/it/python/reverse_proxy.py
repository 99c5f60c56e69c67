"""Runs each nginx configuration of the documentation in front of a node, and uses it from a browser.

reverse_proxy.py BROWSER URL TOKEN NGINX
"""

import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from page import WAIT_MS, send_message
from playwright.sync_api import Browser, Page, expect, sync_playwright

CHECKOUT = Path(__file__).parents[3]
NAME = "ai.example.org"
# Time for which a stream is read. Only the long run outlasts nginx's default timeout of 60 s.
STREAM_MS = 65_000 if "BIZRA_TEST_LONG" in os.environ else 300

FETCH = """async ([url, key, body]) => {
  const headers = { authorization: `Bearer ${key}`, "content-type": "application/json" };
  const response = await fetch(url, { headers, ...(body && { method: "POST", body: JSON.stringify(body) }) });
  return [response.status, await response.text()];
}"""

# Whether an endless answer is still arriving after `ms`.
STREAM = """async ([url, key, ms]) => {
  const headers = { authorization: `Bearer ${key}`, "content-type": "application/json" };
  const body = JSON.stringify({ model: "scripted", stream: true, messages: [{ role: "user", content: "Stall: Hi" }] });
  const reader = (await fetch(url, { method: "POST", headers, body, signal: AbortSignal.timeout(ms + 30000) })).body.getReader();
  for (const end = Date.now() + ms; Date.now() < end;) if ((await reader.read()).done) return false;
  await reader.cancel();
  return true;
}"""


@contextlib.contextmanager
def nginx(program: str, example: str, node_url: str):
    """Runs `example` with only its ports and certificate paths replaced, and yields its origin."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    for documented, actual in [
        ("listen 8443", f"listen 127.0.0.1:{port}"),
        ("http://127.0.0.1:3001", node_url),
        (f"/etc/ssl/{NAME}", f"{CHECKOUT}/tests/it/http/tls/node"),
    ]:
        assert documented in example, documented
        example = example.replace(documented, actual)
    with tempfile.TemporaryDirectory() as root:
        paths = "".join(f"{it}_temp_path {root}/{it};" for it in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
        # As root, nginx looks up a default group that Debian lacks.
        user = "user root root;" if os.getuid() == 0 else ""
        config = Path(root, "nginx.conf")
        config.write_text(f"{user} daemon off; master_process off; pid {root}/pid; events {{}} http {{ access_log off; {paths}\n{example}}}")
        with subprocess.Popen([program, "-e", "stderr", "-c", config]) as process:
            try:
                # nginx writes this file once it listens.
                while not Path(root, "pid").exists():
                    assert process.poll() is None, "nginx rejected the example"
                    time.sleep(0.01)
                yield f"https://{NAME}:{port}"
            finally:
                process.kill()


def signed_in_page(browser: Browser, base: str, secret: str, errors: list[str]) -> Page:
    """Returns an empty page that appends its errors, and its requests for URLs outside `base`, to `errors`."""
    page = browser.new_context(ignore_https_errors=True).new_page()
    page.set_default_timeout(WAIT_MS)
    page.add_init_script(f"sessionStorage.setItem('bizra-token', {json.dumps(secret)})")
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("request", lambda it: errors.append(it.url) if not it.url.startswith((base, "data:")) else None)
    return page


def check(browser: Browser, base: str, token: str, key: str) -> None:
    errors = []
    page = signed_in_page(browser, base, key, errors)
    page.goto(base)
    send_message(page, "Say **hello**")
    expect(page.locator(".proof")).to_contain_text("Valid proof")
    # A worker renders the Markdown.
    expect(page.locator(".conversation strong", has_text="hello").last).to_be_visible()
    links = page.evaluate("[...document.links].map((it) => it.href)")
    assert all(it.startswith(f"{base}/") for it in links), links

    assert page.evaluate(STREAM, [f"{base}/v1/chat/completions", key, STREAM_MS])
    large = {"model": "scripted", "messages": [{"role": "user", "content": "Hi"}], "metadata": {"padding": "x" * 2_000_000}}
    for path, secret, body, expected_status, expected_text in [
        ("/v1/chat/completions", key, large, 200, "Hi"),
        ("/v1/models/?redirected", key, None, 200, "scripted"),
        # With a decoded slash, no route would match.
        ("/api/v1/actors/a%2Fb/stop", token, None, 405, ""),
        ("/v1/models", "wrong", None, 401, ""),
    ]:
        status, text = page.evaluate(FETCH, [base + path, secret, body])
        assert status == expected_status and expected_text in text, (path, status, text)

    page.goto(f"{base}/docs")
    expect(page.locator(".servers")).to_contain_text(base)
    page.context.close()

    # Only the owner's page subscribes to events.
    page = signed_in_page(browser, base, token, errors)
    frames = []
    page.on("websocket", lambda socket: socket.on("framereceived", lambda frame: frames.append(frame)))
    page.goto(f"{base}/#health")
    expect(page.get_by_role("link", name="API reference")).to_have_js_property("href", f"{base}/docs")
    deadline = time.monotonic() + WAIT_MS / 1000
    while not any("subscribed" in it for it in frames):
        assert time.monotonic() < deadline, frames
        page.wait_for_timeout(20)
    page.context.close()
    assert not errors, errors


def main(program: str, url: str, token: str, nginx_program: str) -> None:
    pages = [CHECKOUT / "README.md", *sorted(CHECKOUT.glob("docs/**/*.md"))]
    examples = [it for page in pages for it in re.findall(r"```nginx\n(.*?)```", page.read_text(), re.DOTALL)]
    assert len(examples) >= 2
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=program, args=[f"--host-resolver-rules=MAP {NAME} 127.0.0.1", "--no-proxy-server"])
        owner = playwright.request.new_context(extra_http_headers={"authorization": f"Bearer {token}"})
        key = owner.post(f"{url}/api/v1/keys/alice", data="{}", headers={"content-type": "application/json"}).json()["secret"]
        for example in examples:
            # An answer that is not streamed sends nothing until it is complete.
            assert re.search(r"proxy_read_timeout \d+h;", example)
            with nginx(nginx_program, example, url) as origin:
                check(browser, origin + re.search(r"location (\S*)/ ", example)[1], token, key)


if __name__ == "__main__":
    main(*sys.argv[1:])
