"""Browser tests of guests, sign-in links, and a person's own keys.

page_accounts.py BROWSER URL TOKEN    needs a node without accounts
"""

import re
import sys
import urllib.request
from io import BytesIO

from chat import get_answer, wait_until_saved
from page import PHONE, WIDE, bearer, open_page, open_view
from page_management import check_layout_and_accessibility, click, confirm
from PIL import Image
from playwright.sync_api import Browser, Page, expect, sync_playwright


def expect_user(page: Page, name: str) -> None:
    expect(page.locator("header .account strong")).to_have_text(name)
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert "sign-in" not in page.url, page.url


def session_status(page: Page, secret: str) -> int:
    return page.request.get("/api/v1/session", headers=bearer(secret)).status


def mapped_network(browser, url: str, token: str, errors: list) -> None:
    """A browser that is not signed in saves no chat where everybody on its network would read it."""
    request = urllib.request.Request(f"{url}/api/v1/keys/home:lan", b'{"networks":["127.0.0.1"]}', {**bearer(token), "content-type": "application/json"})
    client = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    client.open(request).close()
    page = open_page(browser, url, errors)
    get_answer(page, "Something private")
    expect(page.locator(".guest")).to_contain_text("Everybody on this network")
    assert page.request.get(f"{url}/api/v1/conversations").json()["conversations"] == []


def guest_chat(page: Page) -> None:
    """A guest chats at once, also after a reload, and is offered nothing that would fail."""
    get_answer(page, "Forget this")
    expect(page.locator(".guest")).to_contain_text(re.compile("not saved.*bizra open"))
    expect(page.get_by_role("navigation", name="Views").get_by_role("link")).to_have_text(["Chat", "Actors"])
    expect(page.get_by_role("switch", name="Documents")).to_have_count(0)
    page.reload()
    expect(page.get_by_role("heading", name="Talk with this node")).to_be_visible()
    page.goto("/#keys")
    expect(page.get_by_role("heading", name="Sign in to see this")).to_be_visible()
    open_view(page, "Chat")
    get_answer(page, "Keep this")
    expect(page.get_by_role("dialog").or_(page.get_by_role("alert"))).to_have_count(0)


def owner_link(guest: Page, stranger: Page, url: str, token: str) -> None:
    """The owner's link opens in a new tab and works once. The guest's tab follows, and saves its chat."""
    link = guest.request.post("/api/v1/sign-in/link", headers=bearer(token), data={"url": f"{url}/"}).json()["link"]
    tab = guest.context.new_page()
    tab.goto(link)
    for it in [tab, guest]:
        expect_user(it, "owner")
    tab.close()
    wait_until_saved(guest)
    guest.reload()
    expect(guest.locator(".asked")).to_contain_text("Keep this")
    expect(guest.locator(".sidebar li")).to_have_text(["Keep this"])

    stranger.goto(link)
    expect(stranger.get_by_role("alert")).to_contain_text("already used or has expired")
    assert "sign-in" not in stranger.url and stranger.evaluate("localStorage.length") == 0
    click(stranger, "Cancel")


def invite(page: Page, button: str, name: str) -> str:
    """Creates an invitation, checks that the QR code on the screen is the node's, and returns the link."""
    dialog = page.get_by_role("dialog")
    click(page, button)
    dialog.get_by_role("textbox").first.fill(name)
    with page.expect_response("**/invite") as response:
        click(dialog, "Create link")
    created = response.value.json()
    expect(dialog.locator("code")).to_have_text(created["link"])
    expect(dialog.get_by_role("alert")).to_contain_text("only on this machine")
    image = Image.open(BytesIO(dialog.get_by_role("img", name="QR code").screenshot())).convert("L")
    size = len(created["qr"]) + 8
    modules = image.resize((size, size), Image.Resampling.NEAREST)
    rows = ["".join("01"[modules.getpixel((x, y)) < 128] for x in range(2, size - 2)) for y in range(4, size - 4)]
    assert rows == [f"00{row}00" for row in created["qr"]], rows
    check_layout_and_accessibility(page)
    click(dialog, "Done")
    return created["link"]


def own_keys(phone: Page) -> str:
    """A person adds and revokes a key, rotates the one in use, and exports. Returns the secret of a limited key."""
    dialog = phone.get_by_role("dialog")
    open_view(phone, "Account")
    expect(phone.locator("main")).to_contain_text("The owner of this node can read all of it")
    secrets = {}
    for label in ["script", "agent"]:
        click(phone, "Add a key")
        dialog.get_by_label("Label").fill(label)
        dialog.get_by_label("Tokens per day").fill("300")
        dialog.get_by_label("Last valid day").fill("2999-12-31")
        click(dialog, "Create")
        secrets[label] = dialog.locator("code").first.inner_text()
        click(dialog, "Done")
    expect(phone.locator(".key", has_text="script")).to_contain_text(re.compile("0 of 300.*Valid until"))
    check_layout_and_accessibility(phone)
    confirm(phone, "Revoke", "alice:script")
    expect(phone.locator(".key")).to_have_count(2)
    assert [session_status(phone, it) for it in secrets.values()] == [401, 200]

    tab = phone.context.new_page()
    tab.goto("/")
    expect_user(tab, "alice")
    old = phone.evaluate("localStorage.getItem('bizra-token')")
    phone.locator(".key", has_text="this browser").get_by_role("button", name="Rotate").click()
    click(dialog, "Rotate")
    click(dialog, "Done")
    assert session_status(phone, old) == 401
    get_answer(tab, "In another tab")
    tab.close()
    with phone.expect_download() as download:
        click(phone, "Export my data")
    assert b"On the bus" in download.value.path().read_bytes()
    phone.reload()
    expect_user(phone, "alice")
    return secrets["agent"]


def link_of_another_person(page: Page, link: str) -> None:
    """A link replaces the owner's sign-in only after a confirmation, and declining does not use it up."""
    page.goto(link)
    expect(page.get_by_role("dialog")).to_contain_text("signed in as owner")
    click(page, "Cancel")
    expect_user(page, "owner")
    page.goto("about:blank")
    page.goto(link)
    with page.expect_event("load"):
        click(page, "Use the link")
    expect_user(page, "alice")
    expect(page.locator(".sidebar")).to_contain_text("On the bus")
    expect(page.locator(".sidebar")).not_to_contain_text("Keep this")


def test(browser: Browser, url: str, token: str) -> None:
    errors: list[str] = []
    page = open_page(browser, url, errors, base_url=url, viewport=WIDE)
    guest_chat(page)
    assert not errors, errors
    phone = open_page(browser, url, errors, base_url=url, viewport=PHONE, color_scheme="dark")
    owner_link(page, phone, url, token)

    open_view(page, "API keys")
    link = invite(page, "Invite a person", "alice")
    expect(page.locator(".key")).to_contain_text("invited")
    # The first account ends the guest's access.
    expect(phone.get_by_label("API key or token")).to_be_visible()
    phone.goto(link)
    expect_user(phone, "alice")
    get_answer(phone, "On the bus")
    wait_until_saved(phone)

    limited = open_page(browser, f"{url}/#account", errors, own_keys(phone))
    expect(limited.locator(".key")).to_have_count(2)
    expect(limited.locator("main").get_by_role("button")).to_have_count(0)
    limited.close()
    link_of_another_person(page, invite(phone, "Sign in another device", "laptop"))
    mapped_network(browser, url, token, errors)
    # The browser logs the used link, and the guest's last requests.
    assert all(re.search("status of 401|WebSocket", it) for it in errors), errors


if __name__ == "__main__":
    with sync_playwright() as playwright:
        program, url, token = sys.argv[1:]
        test(playwright.chromium.launch(executable_path=program), url, token)
