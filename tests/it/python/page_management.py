"""Browser tests of the management views: API keys, usage, envelopes, models and federation.

page_management.py BROWSER URL TOKEN OTHER_URL OTHER_TOKEN

The first node has the model server "echo" and a scripted hub; see page_management.rs.
"""

import re
import sys

from axe_playwright_python.sync_playwright import Axe
from page import PHONE, WIDE, bearer, open_page, open_view
from playwright.sync_api import Browser, Locator, Page, expect, sync_playwright

MARKUP = "<img src=x onerror=alert(1)>"
TOO_WIDE = "[...document.querySelectorAll('main, main *')].some((it) => it.getBoundingClientRect().right > innerWidth)"


def check_layout_and_accessibility(page: Page) -> None:
    """Asserts that nothing is wider than the window, and that axe reports nothing."""
    assert not page.evaluate(TOO_WIDE), f"{page.url} is too wide"
    violations = Axe().run(page).response["violations"]
    assert not violations, (page.url, [(it["id"], it["nodes"][0]["html"]) for it in violations])


def click(scope: Page | Locator, name: str) -> None:
    scope.get_by_role("button", name=name, exact=True).click()


def confirm(page: Page, verb: str, subject: str) -> None:
    click(page, f"{verb} {subject}")
    click(dialog := page.get_by_role("dialog"), verb)
    expect(dialog).to_have_count(0)


def generate(page: Page, secret: str, prompt: str, model: str = "echo") -> int:
    """Requests an answer and returns the status. The model "echo" repeats the prompt, for 26 tokens."""
    body = {"model": model, "prompt": prompt, "max_tokens": 3}
    return page.request.post("/api/v1/inference/generate", headers=bearer(secret), data=body).status


def key_limits(page: Page, token: str, name: str) -> dict:
    return next(it["limits"] for it in page.request.get("/api/v1/keys", headers=bearer(token)).json()["keys"] if it["name"] == name)


def create_keys(page: Page, url: str, token: str) -> tuple[str, str]:
    """Creates accounts with and without limits, changes one, and returns the secrets of their keys."""
    open_view(page, "API keys")
    dialog = page.get_by_role("dialog", name=re.compile("API key|Limits"))
    click(page, "Create a key")
    dialog.get_by_label("Name").fill("alice")
    dialog.get_by_label("Tokens per day").fill("500")
    dialog.get_by_label("Rate limit").fill("600")
    dialog.get_by_label("Last valid day").fill("2999-12-31")
    dialog.get_by_role("checkbox", name="echo").check()
    dialog.get_by_text("More options").click()
    dialog.get_by_label("Never send").check()
    check_layout_and_accessibility(page)
    click(dialog, "Create")
    expect(dialog).to_contain_text("access without a key has ended")
    click(dialog, "Copy the key")
    alice = page.evaluate("navigator.clipboard.readText()")
    click(dialog, "Copy the settings")
    assert page.evaluate("navigator.clipboard.readText()") == f"export OPENAI_BASE_URL={url}/v1\nexport OPENAI_API_KEY={alice}"
    dialog.get_by_label("Settings for").select_option("curl")
    expect(dialog).to_contain_text(f"Bearer {alice}")
    check_layout_and_accessibility(page)
    click(dialog, "Done")
    expect(page.locator("body")).not_to_contain_text(alice)
    created = key_limits(page, token, "alice")
    assert created["expires"] == "2999-12-31T22:59:59.000Z", created  # The end of the day in Berlin.
    assert (created["models"], created["requests_per_minute"], created["never_external"]) == (["echo"], 600, True)

    click(page, "Edit alice")
    dialog.get_by_label("Tokens per day").fill("1000")
    # A change that is made elsewhere while the form is open survives.
    assert page.request.post("/api/v1/keys/alice/change", headers=bearer(token), data={"requests_per_minute": 700}).ok
    click(dialog, "Save")
    expect(page.locator(".account-row")).to_contain_text("1,000 tokens left today")
    assert key_limits(page, token, "alice") == created | {"tokens_per_day": 1000, "requests_per_minute": 700}

    click(page, "Create a key")
    dialog.get_by_label("Name").fill("alice")
    assert "already exists" in dialog.get_by_label("Name").evaluate("it => it.validationMessage")
    dialog.get_by_label("Name").fill("bob")
    click(dialog, "Create")
    bob = dialog.locator("code").first.inner_text()
    expect(dialog).not_to_contain_text("first account")
    page.keyboard.press("Escape")
    expect(page.locator(".account-row")).to_have_count(2)
    return alice, bob


def search_envelopes(page: Page, bob: str) -> None:
    """Pages through all envelopes, searches them, verifies one and erases it."""
    open_view(page, "Proofs")
    rows = page.locator(".envelope")
    expect(rows).to_have_count(25)
    click(page, "Show older proofs")
    expect(rows).to_have_count(27)
    assert generate(page, bob, MARKUP) == 200
    click(page, "Show new proofs")
    expect(rows.first).to_contain_text(MARKUP)
    page.get_by_label("Account", exact=True).select_option("key alice")
    expect(rows).to_have_count(2)
    page.get_by_label("Search proofs").fill("APPLES (red")
    expect(rows).to_have_text([re.compile(r"^Alice likes \(red\) apples.*key alice.*echo")])
    expect(rows.locator("mark")).to_have_text(["(red", "apples"])
    check_layout_and_accessibility(page)
    click(rows, "Verify proof 0")
    expect(page.get_by_role("dialog")).to_contain_text("Valid proof")
    page.keyboard.press("Escape")
    confirm(page, "Erase", "proof 0")
    expect(rows).to_contain_text("Erased")
    click(page, "Refresh")
    expect(page.locator("main").get_by_role("status")).to_have_text("No proof matches.")


def check_key_holder_views(page: Page) -> None:
    """Alice sees her budget, usage and envelopes, and nothing of Bob's."""
    open_view(page, "Usage")
    for view in ["API keys", "Models", "Federation"]:
        expect(page.get_by_role("link", name=view)).to_have_count(0)
    expect(page.locator(".card")).to_contain_text("948 tokens left today")
    expect(page.get_by_role("list", name="By model")).to_have_text(re.compile("^echo52 tokens, 2 requests$"))
    check_layout_and_accessibility(page)
    open_view(page, "Proofs")
    expect(page.locator(".envelope")).to_have_text([re.compile("Alice likes pears"), re.compile("Erased")])
    expect(page.get_by_role("button", name="Erase")).to_have_count(0)
    check_layout_and_accessibility(page)
    click(page, "Verify proof 1")
    expect(page.get_by_role("dialog")).to_contain_text("Valid proof")
    page.keyboard.press("Escape")
    page.get_by_label("Search proofs").fill("bob")
    expect(page.locator("main").get_by_role("status")).to_have_text("No proof matches.")


def revoke_and_remove(page: Page, bob: str) -> None:
    """Rotation and revocation need a confirmation and delete no data. Removal needs the name, and erases the answers."""
    dialog = page.get_by_role("dialog")
    click(page, "Revoke bob:default")
    page.keyboard.press("Enter")  # Cancel has the focus.
    expect(page.get_by_role("button", name="Revoke bob:default")).to_be_focused()
    click(page, "Rotate bob:default")
    click(dialog, "Rotate")
    rotated = dialog.locator("code").first.inner_text()
    click(dialog, "Done")
    assert [generate(page, it, "Bob is still here") for it in [bob, rotated]] == [401, 200]
    confirm(page, "Revoke", "bob:default")
    expect(page.locator(".account-row").last).to_contain_text("no keys")
    assert generate(page, rotated, "Bob is gone") == 401
    with page.expect_download() as download:
        click(page, "Export bob")
    assert b"Bob is still here" in download.value.path().read_bytes()

    click(page, "Remove bob")
    dialog.get_by_label("to confirm").fill("alice")
    click(dialog, "Remove")
    expect(dialog.get_by_role("alert")).to_contain_text("Type bob")
    dialog.get_by_label("to confirm").fill("bob")
    click(dialog, "Remove")
    expect(dialog).to_have_count(0)
    expect(page.locator(".account-row")).to_have_count(1)
    open_view(page, "Proofs")
    expect(page.locator(".envelope .absent")).to_have_count(25)


def manage_models(page: Page, token: str) -> None:
    """A pull fails with a reason; another is cancelled and resumed; its model is unloaded and removed."""
    open_view(page, "Models")
    downloads, installed = (page.get_by_role("list", name=it) for it in ["Downloads", "Installed"])
    page.get_by_label("Model to pull").fill("https://huggingface.co/nobody/nothing")
    click(page, "Pull")
    expect(page.locator("main").get_by_role("alert")).to_contain_text("nobody/nothing")
    click(page, "Dismiss the error of hf.co/nobody/nothing")
    expect(downloads).to_have_count(0)
    click(page, "Pull demo")
    expect(downloads).to_contain_text(re.compile(r"downloading, [\d.]+ MB of 4\.9 MB"))
    check_layout_and_accessibility(page)
    click(page, "Cancel the pull of demo")
    click(page, "Resume demo")
    expect(installed).to_contain_text("not loaded")
    assert generate(page, token, "Rain", "demo") == 200
    click(page, "Unload demo")
    expect(installed).to_contain_text("not loaded")
    assert generate(page, token, "Rain", "demo") == 200
    expect(page.get_by_role("button", name="Unload demo")).to_be_visible()
    confirm(page, "Remove", "demo")
    expect(installed).to_have_count(0)
    expect(page.get_by_role("button", name="Pull demo")).to_be_visible()


def manage_members(page: Page, token: str, other: Page, other_token: str) -> None:
    """Another node is renamed, joins, and is blocked, trusted again and removed. Then this node leaves."""
    for it in [page, other]:
        open_view(it, "Federation")
    click(other, "Rename")
    other.get_by_role("dialog").get_by_label("Name").fill("laptop")
    other.keyboard.press("Enter")
    expect(other.locator(".own")).to_contain_text("laptop")
    click(page, "Invite a machine")
    click(page, "Create invitation")
    click(page, "Copy the invitation")
    invitation = page.evaluate("navigator.clipboard.readText()")
    click(page, "Done")
    click(other, "Join a federation")
    other.get_by_label("Invitation").fill(invitation[:-9])
    click(other, "Join")
    expect(other.get_by_role("dialog").get_by_role("alert")).to_contain_text("invitation")
    check_layout_and_accessibility(other)
    other.get_by_label("Invitation").fill(f"{invitation[:70]}\n{invitation[70:]}")
    click(other, "Join")
    expect(other.get_by_role("list", name="Other members")).to_contain_text("admin")
    expect(other.get_by_role("button", name=re.compile("Remove|Invite"))).to_have_count(0)
    check_layout_and_accessibility(other)
    expect(other.get_by_role("list", name="Other members")).to_contain_text("echo")
    assert generate(other, other_token, "Hello") == 200
    open_view(page, "Proofs")
    expect(page.locator(".envelope").first).to_contain_text("member laptop")
    open_view(page, "Federation")

    members = page.get_by_role("list", name="Other members")
    confirm(page, "Block", "laptop")
    expect(members).to_contain_text("blocked")
    click(page, "Unblock laptop")
    expect(members).not_to_contain_text("blocked")
    # An honest node cannot lose reputation, so mock the status response.
    status = page.request.get("/api/v1/federation/status", headers=bearer(token)).json()
    status["peer_list"][0] |= {"score": 0.25, "unavailable_reason": "distrusted"}
    page.route("**/federation/status", lambda it: it.fulfill(json=status))
    with page.expect_response("**/forgive") as response:
        confirm(page, "Trust", "laptop again")
    assert response.value.json()["name"] == "laptop"
    page.unroute_all(behavior="wait")
    confirm(page, "Remove", "laptop")
    expect(page.locator("main")).to_contain_text("No other members yet")
    # Without members, the node leaves by itself at its next gossip round, unless an invitation is open.
    click(page, "Invite a machine")
    click(page, "Create invitation")
    click(page, "Done")
    confirm(page, "Leave", "the federation")
    expect(page.get_by_role("button", name="Join a federation")).to_be_visible()


def test(browser: Browser, url: str, token: str, other_url: str, other_token: str) -> None:
    errors: list[str] = []
    phone = {"viewport": PHONE, "color_scheme": "dark", "locale": "en-US"}
    desktop = {"viewport": WIDE, "locale": "en-US", "timezone_id": "Europe/Berlin"}
    page = open_page(browser, url, errors, token, base_url=url, permissions=["clipboard-read", "clipboard-write"], **desktop)
    alice, bob = create_keys(page, url, token)
    for secret, prompt in [(alice, "Alice likes (red) apples"), (alice, "Alice likes pears")] + [(bob, "Bob likes apples")] * 25:
        assert generate(page, secret, prompt) == 200
    open_view(page, "Usage")
    expect(page.get_by_role("list", name="By account").get_by_role("listitem")).to_have_text(
        ["key bob650 tokens, 25 requests", "key alice52 tokens, 2 requests"]
    )
    check_layout_and_accessibility(page)
    search_envelopes(page, bob)
    check_key_holder_views(alice_page := open_page(browser, url, errors, alice, **phone))
    alice_page.close()
    page.set_viewport_size(PHONE)
    open_view(page, "API keys")
    expect(page.locator(".key")).to_have_count(2)
    check_layout_and_accessibility(page)
    revoke_and_remove(page, bob)
    manage_models(page, token)
    manage_members(page, token, open_page(browser, other_url, errors, other_token, base_url=other_url, **phone), other_token)
    # The browser logs each error response: the wrong model and invitation.
    assert all(re.search("status of 40[0149]", it) for it in errors), errors


if __name__ == "__main__":
    with sync_playwright() as playwright:
        program, *arguments = sys.argv[1:]
        test(playwright.chromium.launch(executable_path=program), *arguments)
