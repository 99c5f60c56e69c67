"""The page of a node in a browser, as people use it.

page.py BROWSER URL TOKEN             looks whether everything on it works
page.py BROWSER URL TOKEN --save DIR  takes the pictures for the README instead
"""

import json
import sys
from base64 import b64decode
from io import BytesIO
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from PIL import Image
from playwright.sync_api import Browser, Page, expect, sync_playwright

# What is to be read on each view once it is whole.
VIEWS = {
    "talk": "Talk with this node",
    "actors": "gate-chain",
    "health": "Version",
}
# A machine that does much else at the same time is slow, and that is no fault of the page.
WAIT_MS = 60_000
MODEL = "smollm2-135m-instruct"
WIDE, PHONE = {"width": 1400, "height": 900}, {"width": 390, "height": 844}


def opened(browser: Browser, url: str, errors: list[str], **context) -> Page:
    """A page whose errors are noted."""
    page = browser.new_context(**context).new_page()
    page.context.set_default_timeout(WAIT_MS)
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda said: errors.append(said.text) if said.type == "error" else None)
    page.goto(url)
    return page


def ask(page: Page, text: str) -> None:
    page.get_by_label("Message", exact=True).fill(text)
    page.keyboard.press("Enter")


def fail(page: Page, actor: str) -> None:
    page.locator("summary", has_text=actor).click()
    page.get_by_role("button", name="Make it fail").locator("visible=true").click()


def talk(page: Page) -> None:
    """A conversation up to a valid proof, which can be kept; then the answer is made again."""
    ask(page, "What is gravity?")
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
    expect(page.locator(".conversation")).to_have_attribute("data-saved", "true")
    expect(page.locator(".answered")).to_have_count(1)
    page.reload()
    expect(page.locator(".answered")).to_have_count(1)


def pictures(page: Page) -> None:
    """A model that sees is shown a picture, which is made smaller."""
    models = {"models": [{"name": "eye", "available": True, "reads_images": True, "capabilities": ["completion"], "note": None}]}
    page.route("**/api/v1/inference/models", lambda it: it.fulfill(json=models))
    page.route("**/v1/chat/completions", lambda it: it.fulfill(status=400, json={"error": {"message": "none"}}))
    page.reload()
    Image.new("RGB", (3000, 1500), "teal").save(file := BytesIO(), "PNG")
    page.locator("input[type=file]").set_input_files({"name": "a.png", "mimeType": "image/png", "buffer": file.getvalue()})
    expect(page.get_by_role("button", name="Remove this image")).to_be_visible()
    with page.expect_request("**/v1/chat/completions") as request:
        ask(page, "What is this?")
    text, image = request.value.post_data_json["messages"][-1]["content"]
    assert text == {"type": "text", "text": "What is this?"}
    data = b64decode(image["image_url"]["url"].removeprefix("data:image/jpeg;base64,"))
    assert Image.open(BytesIO(data)).size == (1024, 512)
    expect(page.get_by_alt_text("Attached image")).to_be_visible()
    page.unroute_all()


def actors(page: Page, token: str) -> None:
    """An actor fails, once somebody has the token for it, and is seen to come back."""
    page.get_by_role("link", name="Actors").click()
    expect(page.locator("summary", has_text="edge", has_not_text="ledger")).to_be_visible()
    page.get_by_role("button", name="Members of inference").click()
    expect(page.locator("summary", has_text="edge", has_not_text="ledger")).to_have_count(0)
    fail(page, "identity")
    question = page.get_by_role("dialog")
    for given in ["wrong", token]:
        question.get_by_label("Token").fill(given)
        question.get_by_role("button", name="Continue").click()
    feed = page.get_by_role("log")
    expect(feed).to_contain_text("identity failed")
    expect(feed).to_contain_text("identity restarted")
    identity = page.locator(".tree li", has_text="identity")
    expect(identity.locator("summary")).to_contain_text("running")
    expect(identity).to_contain_text("error: injected test fault")
    page.evaluate("fetch('/api/v1/status')")  # Which asks it.
    expect(identity.locator(".handled")).to_be_visible()


def engine(page: Page, url: str) -> None:
    """An engine is killed, and the next request brings it back."""
    page.get_by_role("button", name="Members of inference").click()
    page.locator("summary", has_text="identity").click()
    fail(page, "bizra-demo")
    row = page.locator(".tree li", has_text="bizra-demo")
    expect(row.locator("summary")).to_contain_text("stopped")
    expect(row).to_contain_text("signal: 9")
    assert page.request.post(f"{url}/api/v1/inference/generate", data={"prompt": "Rain", "max_tokens": 2}).ok
    expect(row.locator("summary")).to_contain_text("running")
    expect(page.get_by_role("log")).to_contain_text("failed: injected (signal: 9")


# Scrolls down a screen in three frames, and answers the milliseconds of each.
SCROLL = """async (box) => {
  const times = [];
  const frame = () => new Promise(requestAnimationFrame);
  for (let before = await frame(); times.length < 180;) {
    box.scrollBy(0, box.matches(".scroller") ? -30 : 300);
    const now = await frame();
    times.push(now - before);
    before = now;
  }
  return box.scrollTop ? times.sort((a, b) => a - b) : null;
}"""


def crowds(browser: Browser, url: str, errors: list[str]) -> None:
    """2,000 actors and 10,000 messages can be scrolled. How smoothly is printed, since machines differ."""
    page = opened(browser, url, errors, viewport=WIDE)
    one = page.request.get(f"{url}/api/v1/actors").json()["actors"][0]
    tree = [one | {"name": f"actor-{at}", "callers": {"actor-1999": 3} if at == 7 else {}} for at in range(2000)]
    body = json.dumps({"actors": tree})
    page.route("**/api/v1/actors", lambda it: it.fulfill(content_type="application/json", body=body))
    said = [{"role": ["user", "assistant"][at % 2], "text": f"Message {at}"} for at in range(10_000)]
    assert page.request.post(f"{url}/api/v1/conversations/long", data={"revision": 0, "content": {"title": "Long", "messages": said}}).ok
    for view, box, last in [("talk/long", ".scroller", "Message 9999"), ("actors", "main", "actor-1999")]:
        page.goto(f"{url}/#{view}")
        expect(page.locator("main")).to_contain_text(last)
        times = page.locator(box).evaluate(SCROLL)
        print(f"{view}: frames of {times[90]:.0f} ms, 95 % within {times[171]:.0f}, the longest {times[-1]:.0f}")
    page.locator("summary").last.dispatch_event("click")
    expect(page.locator(".tree .facts")).to_contain_text("Waits foractor-7 (3)")
    page.unroute_all(behavior="ignoreErrors")
    page.close()


def looks(browser: Browser, url: str, errors: list[str]) -> None:
    """Nothing is wider than a phone, and axe reports no violations."""
    for scheme, size in [("light", WIDE), ("dark", PHONE)]:
        page = opened(browser, url, errors, color_scheme=scheme, viewport=size)
        for view, content in VIEWS.items():
            page.goto(f"{url}/#{view}")
            expect(page.locator(f"main.{view}")).to_contain_text(content)
            too_wide = "[...document.querySelectorAll('main, main *')].some((it) => it.getBoundingClientRect().right > innerWidth)"
            assert not page.evaluate(too_wide), f"{view} is wider than {size['width']}"
            found = Axe().run(page).response["violations"]
            assert not found, (view, scheme, [(it["id"], it["nodes"][0]["html"]) for it in found])


def test(browser: Browser, url: str, token: str) -> None:
    errors: list[str] = []
    page = opened(browser, url, errors, viewport=WIDE)
    talk(page)
    assert not errors, errors
    pictures(page)
    actors(page, token)
    engine(page, url)
    # The browser itself tells of each answer that is an error.
    assert all("401" in error or "400" in error for error in errors), errors
    page.close()
    crowds(browser, url, errors := [])
    looks(browser, url, errors)
    assert not errors, errors


def save(browser: Browser, url: str, token: str, folder: Path) -> None:
    """Talks with a small model, which the node fetches, and makes two actors fail."""
    page = opened(browser, url, [], viewport={"width": 1200, "height": 700})

    def picture(name: str) -> None:
        for scheme in ["light", "dark"]:
            page.emulate_media(color_scheme=scheme)
            image = Image.open(BytesIO(page.screenshot())).convert("RGB")
            # A third of the size, and nobody sees it: the page has few colours.
            image.quantize(128, dither=Image.Dither.NONE).save(folder / f"{name}-{scheme}.png", optimize=True)

    page.evaluate("token => sessionStorage.setItem('bizra-token', token)", token)
    page.reload()
    page.request.post(f"{url}/api/v1/models/pull", headers={"authorization": f"Bearer {token}"}, data={"name": MODEL})
    expect(page.locator(f"option[value='{MODEL}']")).to_be_attached(timeout=300_000)
    page.get_by_label("Model").select_option(MODEL)
    for text in ["Write a haiku about the sea.", "Explain what a hash is.", "Print the numbers 1 to 10 in Python."]:
        page.get_by_role("link", name="New chat").click()
        page.get_by_role("button", name="Settings").click()
        page.get_by_label("Temperature").fill("0")
        page.get_by_role("button", name="Save", exact=True).click()
        ask(page, text)
        expect(page.locator(".proof")).to_contain_text("Valid proof", timeout=300_000)
    page.locator(".proof summary").click()
    page.mouse.move(0, 0)
    page.get_by_label("Message").blur()
    # What this machine takes, busy as it may be, says nothing of others.
    page.locator("dt", has_text="Speed").evaluate("it => { it.hidden = it.nextElementSibling.hidden = true; }")
    picture("talk")
    page.get_by_role("link", name="Actors").click()
    page.wait_for_timeout(60_000)  # The strip shows a minute.
    for actor in ["gate-chain", "identity"]:
        fail(page, actor)
        expect(page.get_by_role("log")).to_contain_text(f"{actor} restarted")
        page.locator("summary", has_text=actor).click()
    page.mouse.move(0, 0)
    page.locator("main").evaluate("it => it.scrollTo(0, 0)")
    picture("actors")


expect.set_options(timeout=WAIT_MS)
if __name__ == "__main__":
    with sync_playwright() as playwright:
        program, url, token, *rest = sys.argv[1:]
        browser = playwright.chromium.launch(executable_path=program)
        if rest:
            save(browser, url, token, Path(rest[1]))
        else:
            test(browser, url, token)
