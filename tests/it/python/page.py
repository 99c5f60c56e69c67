"""End-to-end browser tests of a node's web UI.

page.py BROWSER URL TOKEN             runs the tests
page.py BROWSER URL TOKEN --save DIR  takes the screenshots for the README instead
"""

import json
import os
import sys
from base64 import b64decode
from io import BytesIO
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from PIL import Image
from playwright.sync_api import Browser, Page, expect, sync_playwright

# Text that each view shows once it has loaded.
VIEWS = {
    "talk": "Talk with this node",
    "actors": "gate-chain",
    "health": "Version",
}
# Generous, so that a busy machine does not fail the tests.
WAIT_MS = 60_000
# Length of the long lists, and the frames for which each is scrolled.
ACTORS, MESSAGES, FRAMES = (2000, 10_000, 180) if "BIZRA_TEST_LONG" in os.environ else (200, 1000, 10)
MODEL = "smollm2-135m-instruct"
WIDE, PHONE = {"width": 1400, "height": 900}, {"width": 390, "height": 844}


def open_page(browser: Browser, url: str, errors: list[str], secret: str | None = None, **context) -> Page:
    """Opens `url` in a new context, signed in with `secret` if given, and appends page and console errors to `errors`."""
    page = browser.new_context(**context).new_page()
    if secret:
        page.add_init_script(f"sessionStorage.setItem('bizra-token', '{secret}')")
    page.context.set_default_timeout(WAIT_MS)
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
    page.goto(url)
    return page


def bearer(secret: str) -> dict[str, str]:
    return {"authorization": f"Bearer {secret}"}


def send_message(page: Page, text: str) -> None:
    page.get_by_label("Message", exact=True).fill(text)
    page.keyboard.press("Enter")


def open_view(page: Page, view: str) -> None:
    if page.viewport_size["width"] <= PHONE["width"]:
        page.get_by_role("button", name="Menu").click()
    page.get_by_role("navigation", name="Views").get_by_role("link", name=view).click()


def inject_fault(page: Page, actor: str) -> None:
    page.locator("summary", has_text=actor).click()
    page.get_by_role("button", name="Make it fail").locator("visible=true").click()


def chat_and_proof(page: Page) -> None:
    """A guest's answer has a valid proof that can be downloaded and verified, and can be regenerated."""
    send_message(page, "What is gravity?")
    proof = page.locator(".proof")
    expect(proof).to_contain_text("Valid proof")
    proof.locator("summary").click()
    with page.expect_download() as download:
        proof.get_by_role("button", name="Save").click()
    bundle = json.loads(download.value.path().read_text())
    assert download.value.suggested_filename == f"{bundle['envelope']['id']}.json"
    assert bundle["question"]["messages"][-1]["role"] == "user" and bundle["log_proof"]
    verifier = page.context.new_page()
    verifier.goto(page.url.split("/ui")[0].split("#")[0].rstrip("/") + "/verify")
    verifier.locator("input").set_input_files(download.value.path())
    expect(verifier.locator("section")).to_contain_text("Yes: entry")
    expect(verifier.locator(".question").last).to_have_text(bundle["question"]["messages"][-1]["text"])
    bundle["question"]["messages"][-1]["text"] += "?"
    forged = {"name": "forged.json", "mimeType": "application/json", "buffer": json.dumps(bundle).encode()}
    verifier.locator("input").set_input_files(forged)
    expect(verifier.locator("section")).to_contain_text("not the one that was answered")
    verifier.close()
    proof.get_by_role("button", name="Check").click()
    expect(page.get_by_label("Proof")).to_contain_text("signature")
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Regenerate").click()
    expect(page.locator(".versions")).to_have_text("2/2")
    expect(proof).to_contain_text("Valid proof")


def guest_chat_is_saved(page: Page) -> None:
    """The chat of a guest who has signed in since survives a reload."""
    page.get_by_role("link", name="Chat", exact=True).click()
    expect(page.locator(".conversation")).to_have_attribute("data-saved", "true")
    expect(page.locator(".answered")).to_have_count(1)
    page.reload()
    expect(page.locator(".answered")).to_have_count(1)


def image_attachment(page: Page) -> None:
    """An image attached for a vision model is downscaled before it is sent."""
    models = {"models": [{"name": "eye", "available": True, "reads_images": True, "capabilities": ["completion"], "note": None}]}
    page.route("**/api/v1/inference/models", lambda it: it.fulfill(json=models))
    page.route("**/v1/chat/completions", lambda it: it.fulfill(status=400, json={"error": {"message": "none"}}))
    page.reload()
    Image.new("RGB", (3000, 1500), "teal").save(file := BytesIO(), "PNG")
    page.locator("input[type=file]").set_input_files({"name": "a.png", "mimeType": "image/png", "buffer": file.getvalue()})
    expect(page.get_by_role("button", name="Remove this image")).to_be_visible()
    with page.expect_request("**/v1/chat/completions") as request:
        send_message(page, "What is this?")
    text, image = request.value.post_data_json["messages"][-1]["content"]
    assert text == {"type": "text", "text": "What is this?"}
    data = b64decode(image["image_url"]["url"].removeprefix("data:image/jpeg;base64,"))
    assert Image.open(BytesIO(data)).size == (1024, 512)
    expect(page.get_by_alt_text("Attached image")).to_be_visible()
    page.unroute_all()


def actor_restart(page: Page, token: str) -> None:
    """Injecting a fault requires the token. The view then shows the actor's failure and restart."""
    page.get_by_role("link", name="Actors").click()
    expect(page.locator("summary", has_text="edge", has_not_text="ledger")).to_be_visible()
    page.get_by_role("button", name="Members of inference").click()
    expect(page.locator("summary", has_text="edge", has_not_text="ledger")).to_have_count(0)
    inject_fault(page, "identity")
    dialog = page.get_by_role("dialog")
    for secret in ["wrong", token]:
        dialog.get_by_label("Token").fill(secret)
        dialog.get_by_role("button", name="Continue").click()
    feed = page.get_by_role("log")
    expect(feed).to_contain_text("identity failed")
    expect(feed).to_contain_text("identity restarted")
    identity = page.locator(".tree li", has_text="identity")
    expect(identity.locator("summary")).to_contain_text("running")
    expect(identity).to_contain_text("error: injected test fault")
    page.evaluate("fetch('/api/v1/status')")  # Sends the identity actor a message.
    expect(identity.locator(".handled")).to_be_visible()


def engine_restart(page: Page, url: str) -> None:
    """An engine is killed, and the next request restarts it."""
    page.get_by_role("button", name="Members of inference").click()
    page.locator("summary", has_text="identity").click()
    inject_fault(page, "bizra-demo")
    row = page.locator(".tree li", has_text="bizra-demo")
    expect(row.locator("summary")).to_contain_text("stopped")
    expect(row).to_contain_text("signal: 9")
    assert page.request.post(f"{url}/api/v1/inference/generate", data={"prompt": "Rain", "max_tokens": 2}).ok
    expect(row.locator("summary")).to_contain_text("running")
    expect(page.get_by_role("log")).to_contain_text("failed: injected (signal: 9")


# Scrolls for some frames. Returns the sorted frame times in milliseconds, or null if the element ends up at its top.
SCROLL = """async (box, frames) => {
  const times = [];
  const frame = () => new Promise(requestAnimationFrame);
  for (let before = await frame(); times.length < frames;) {
    box.scrollBy(0, box.matches(".scroller") ? -30 : 300);
    const now = await frame();
    times.push(now - before);
    before = now;
  }
  return box.scrollTop ? times.sort((a, b) => a - b) : null;
}"""


def long_lists(browser: Browser, url: str, token: str, errors: list[str]) -> None:
    """Long lists of actors and messages can be scrolled. Frame times depend on the machine, so they are only printed."""
    page = open_page(browser, url, errors, token, viewport=WIDE)
    template = page.request.get(f"{url}/api/v1/actors").json()["actors"][0]
    tree = [template | {"name": f"actor-{index}", "callers": {f"actor-{ACTORS - 1}": 3} if index == 7 else {}} for index in range(ACTORS)]
    body = json.dumps({"actors": tree})
    page.route("**/api/v1/actors", lambda it: it.fulfill(content_type="application/json", body=body))
    messages = [{"role": ["user", "assistant"][index % 2], "text": f"Message {index}"} for index in range(MESSAGES)]
    conversation = {"revision": 0, "content": {"title": "Long", "messages": messages}}
    assert page.request.post(f"{url}/api/v1/conversations/long", headers=bearer(token), data=conversation).ok
    for view, selector, last in [("talk/long", ".scroller", f"Message {MESSAGES - 1}"), ("actors", "main", f"actor-{ACTORS - 1}")]:
        page.goto(f"{url}/#{view}")
        expect(page.locator("main")).to_contain_text(last)
        times = page.locator(selector).evaluate(SCROLL, FRAMES)
        print(f"{view}: frame time median {times[FRAMES // 2]:.0f} ms, p95 {times[FRAMES * 95 // 100]:.0f}, max {times[-1]:.0f}")
    page.locator("summary").last.dispatch_event("click")
    expect(page.locator(".tree .facts")).to_contain_text("Waits foractor-7 (3)")
    page.unroute_all(behavior="ignoreErrors")
    page.close()


def layout_and_accessibility(browser: Browser, url: str, errors: list[str]) -> None:
    """No view of a guest overflows a desktop or phone viewport, and axe reports no violations."""
    for scheme, size in [("light", WIDE), ("dark", PHONE)]:
        page = open_page(browser, url, errors, color_scheme=scheme, viewport=size)
        for view, content in VIEWS.items():
            page.goto(f"{url}/#{view}")
            expect(page.locator(f"main.{view}")).to_contain_text(content)
            too_wide = "[...document.querySelectorAll('main, main *')].some((it) => it.getBoundingClientRect().right > innerWidth)"
            assert not page.evaluate(too_wide), f"{view} is wider than {size['width']}"
            violations = Axe().run(page).response["violations"]
            assert not violations, (view, scheme, [(it["id"], it["nodes"][0]["html"]) for it in violations])


def test(browser: Browser, url: str, token: str) -> None:
    errors: list[str] = []
    page = open_page(browser, url, errors, viewport=WIDE)
    chat_and_proof(page)
    assert not errors, errors
    actor_restart(page, token)
    engine_restart(page, url)
    guest_chat_is_saved(page)
    image_attachment(page)
    # The browser logs every error response to the console.
    assert all("401" in error or "400" in error for error in errors), errors
    page.close()
    long_lists(browser, url, token, errors := [])
    layout_and_accessibility(browser, url, errors)
    assert not errors, errors


def save_screenshots(browser: Browser, url: str, token: str, folder: Path) -> None:
    """Takes screenshots of a chat with a small model, which the node pulls, and of two actor restarts."""
    page = open_page(browser, url, [], token, viewport={"width": 1200, "height": 700})

    def screenshot(name: str) -> None:
        for scheme in ["light", "dark"]:
            page.emulate_media(color_scheme=scheme)
            image = Image.open(BytesIO(page.screenshot())).convert("RGB")
            # A palette cuts the file to a third with no visible loss, since the page has few colours.
            image.quantize(128, dither=Image.Dither.NONE).save(folder / f"{name}-{scheme}.png", optimize=True)

    page.request.post(f"{url}/api/v1/models/pull", headers=bearer(token), data={"name": MODEL})
    expect(page.locator(f"option[value='{MODEL}']")).to_be_attached(timeout=300_000)
    page.get_by_label("Model").select_option(MODEL)
    for text in ["Write a haiku about the sea.", "Explain what a hash is.", "Print the numbers 1 to 10 in Python."]:
        page.get_by_role("link", name="New chat").click()
        page.get_by_role("button", name="Settings").click()
        page.get_by_label("Temperature").fill("0")
        page.get_by_role("button", name="Save", exact=True).click()
        send_message(page, text)
        expect(page.locator(".proof")).to_contain_text("Valid proof", timeout=300_000)
    page.locator(".proof summary").click()
    page.mouse.move(0, 0)
    page.get_by_label("Message").blur()
    # Hide the speed, which is not representative on a possibly busy machine.
    page.locator("dt", has_text="Speed").evaluate("it => { it.hidden = it.nextElementSibling.hidden = true; }")
    screenshot("talk")
    page.get_by_role("link", name="Actors").click()
    page.wait_for_timeout(60_000)  # Fill the one-minute timeline.
    for actor in ["gate-chain", "identity"]:
        inject_fault(page, actor)
        expect(page.get_by_role("log")).to_contain_text(f"{actor} restarted")
        page.locator("summary", has_text=actor).click()
    page.mouse.move(0, 0)
    page.locator("main").evaluate("it => it.scrollTo(0, 0)")
    screenshot("actors")


expect.set_options(timeout=WAIT_MS)
if __name__ == "__main__":
    with sync_playwright() as playwright:
        program, url, token, *rest = sys.argv[1:]
        browser = playwright.chromium.launch(executable_path=program)
        if rest:
            save_screenshots(browser, url, token, Path(rest[1]))
        else:
            test(browser, url, token)
