"""Files in the chat, answers that outlive the page, and the layout on a phone.

chat_files.py BROWSER URL TOKEN MODEL_URL [DIR]   needs a node with scripted_model.py; with DIR, saves screenshots there
"""

import sys
from pathlib import Path

from chat import assert_accessible, button, download_question, get_answer, wait_until_saved
from page import PHONE, WIDE, bearer, open_page, open_view, send_message
from playwright.sync_api import Browser, Page, expect, sync_playwright

PDF = Path(__file__).parents[2] / "fixtures/heron.pdf"
# More than the demo model's context window, and than the passages that fit into it.
LONG = "".join(f"[Page {it}]\nRoom {7000 + it} is dry.\n" for it in range(1, 900))


def attach(page: Page, name: str, content: bytes, kind: str = "text/plain") -> None:
    page.get_by_label("Files", exact=True).set_input_files({"name": name, "mimeType": kind, "buffer": content})
    expect(page.locator(".composer").get_by_text(name)).to_be_visible()
    expect(button(page, "Send")).to_be_enabled()


def report_context(page: Page, tokens: int) -> None:
    """Makes the page believe that the model's context window has this size."""
    models = [{"name": "scripted", "available": True, "capabilities": ["completion"], "context_length": tokens}]
    page.route("**/api/v1/inference/models", lambda it: it.fulfill(json={"models": models}))


def guest_files(page: Page) -> None:
    """A guest's file is read whole. One that would have to be stored is refused, and does not block the chat."""
    page.get_by_label("Model").select_option("scripted")
    attach(page, "photo.zip", b"\x1f\x8b\x08\x00\x00")
    expect(page.get_by_role("alert")).to_contain_text("photo.zip: unsupported file type")
    attach(page, "heron.pdf", PDF.read_bytes())
    answer = get_answer(page, "Summarize this file")
    expect(answer).to_contain_text("Herons wade in shallow water.")
    expect(answer).to_contain_text("heron.pdf was read whole.")
    assert "Herons wade" in download_question(page, answer)["messages"][-1]["text"]
    report_context(page, 1000)
    attach(page, "rooms.txt", LONG.encode())
    send_message(page, "And this?")
    expect(page.get_by_role("alert")).to_contain_text("rooms.txt is too long for this model")
    get_answer(page, "Never mind")


def searched_file(page: Page, documents, screenshot) -> None:
    """A long file is searched, its citation opens the passage, and it is deleted with its conversation."""
    page.get_by_label("Model").select_option("scripted")
    attach(page, "prices.csv", "Tea,\xa35".encode("cp1252"))
    expect(page.locator(".composer .warning")).to_contain_text("windows-1252")
    attach(page, "rooms.txt", LONG.encode())
    screenshot("attached")
    report_context(page, 4000)
    answer = get_answer(page, "Cite: how is room 7431?")
    expect(answer.locator(".file-use")).to_contain_text(["prices.csv was read whole", "rooms.txt was searched"])
    expect(answer.locator(".sources")).to_contain_text("7 passages read")
    answer.locator(".citation").click()
    expect(answer.locator(".source[open]")).to_have_text("[1] rooms.txt, page 431Room 7431 is dry.")
    screenshot("cited")
    assert_accessible(page)
    assert "Room 7431" in download_question(page, answer)["messages"][-1]["text"]
    expect(page.locator("main")).not_to_contain_text("ihsan")
    wait_until_saved(page)
    page.reload()
    with page.expect_response("**/v1/chat/completions") as response:
        get_answer(page, "Cite: and room 7055?")
    assert "Tea,\xa35" in response.value.request.post_data_json["messages"][0]["content"]
    expect(answer.locator(".sources")).to_contain_text("page 55")
    wait_until_saved(page)
    assert len(documents()) == 1
    button(page, "Show conversations").click()
    page.get_by_role("button", name="Rename, export or delete").click()
    button(page, "Delete this conversation").click()
    button(page, "Delete").click()
    expect(page.get_by_role("heading", name="Talk with this node")).to_be_visible()
    button(page, "Close the list").click()
    assert documents() == []

    # The model's own refusal overrules the estimate.
    report_context(page, 1_000_000)
    refusal = {"error": {"message": "too long", "code": "context_length_exceeded"}}
    page.route("**/v1/chat/completions", lambda it: it.fulfill(status=400, json=refusal), times=1)
    attach(page, "rooms.txt", LONG.encode())
    attach(page, "note.txt", b"Not room 7002.")
    open_view(page, "Usage")
    open_view(page, "Chat")
    answer = get_answer(page, "Cite: room 7003")
    expect(answer.locator(".file-use")).to_contain_text(["rooms.txt was searched", "note.txt was read whole"])
    expect(answer.locator(".source")).to_have_text("[1] rooms.txt, page 3")
    button(page, "Edit").click()
    button(page, "Remove rooms.txt").click()
    button(page, "Save and send").click()
    expect(answer.locator(".file-use")).to_have_text(["note.txt was read whole."])
    wait_until_saved(page)


def resumed_answers(page: Page, release, requests) -> None:
    """An answer goes on through a reload and through a lost connection, is generated once, and can still be stopped."""
    answer = page.locator(".answered").last

    def hold(text: str) -> None:
        button(page, "New chat").click()
        expect(page.get_by_role("heading", name="Talk with this node")).to_be_visible()
        with page.expect_response(lambda it: "/conversations/" in it.url and '"stream"' in (it.request.post_data or "")):
            send_message(page, f"Hold: {text}")
        expect(answer).to_contain_text("Waiting here")

    count = len(requests()["ended"])
    hold("through a reload")
    page.reload()
    expect(answer).to_contain_text("Waiting here")
    second = page.context.new_page()
    second.add_init_script(f"sessionStorage.setItem('bizra-token', '{page.evaluate('sessionStorage[`bizra-token`]')}')")
    second.goto(page.url)
    expect(second.locator(".answered")).to_contain_text("Waiting here")
    release()
    for it in [page, second]:
        expect(it.locator(".answered")).to_contain_text("Valid proof")
        wait_until_saved(it)
        expect(it.locator(".notice")).to_have_count(0)

    hold("through a tunnel")
    page.route("**/api/v1/streams/*", lambda it: it.abort())
    page.evaluate("stop()")
    expect(answer).to_contain_text("Reconnecting")
    release()
    # Meanwhile another device gets the answer and goes on.
    second.goto(page.url)
    expect(second.locator(".answered")).to_contain_text("through a tunnel")
    get_answer(second, "And then")
    wait_until_saved(second)
    page.unroute("**/api/v1/streams/*")
    texts = ["Waiting here for a while, as a slow model would. Hold: through a tunnel", "And then"]
    expect(page.locator(".answered .markdown")).to_have_text(texts)
    wait_until_saved(page)
    expect(page.locator(".notice")).to_have_count(0)
    assert len(requests()["ended"]) == count + 3
    second.close()

    hold("until it is stopped")
    page.reload()
    with page.expect_response(lambda it: it.request.method == "DELETE"):
        button(page, "Stop").click()
    expect(answer).to_contain_text("Stopped")
    wait_until_saved(page)


def phone_layout(page: Page, screenshot) -> None:
    """One bar is above the conversation, and the other views are in its menu. The page can be installed."""
    bar, menu = page.locator(".chat-bar").bounding_box(), button(page, "Menu").bounding_box()
    assert bar["y"] == 0 and menu["y"] + menu["height"] <= bar["height"] == page.locator(".scroller").bounding_box()["y"]
    expect(page.get_by_role("link", name="Proofs")).to_have_count(0)
    button(page, "Menu").click()
    expect(page.get_by_role("navigation", name="Views").get_by_role("link")).to_have_text(["Chat", "Documents", "Requests", "Usage", "Proofs", "Account"])
    screenshot("menu")
    assert_accessible(page)
    button(page, "Menu").press("Escape")
    open_view(page, "Proofs")
    page.get_by_role("button", name="Verify").first.click()
    expect(page.get_by_role("dialog")).to_contain_text("Valid proof")
    assert not any(it in page.locator("body").inner_text().lower() for it in ["envelope log", "envelopes", "snr", "ihsan"])
    manifest = page.context.new_cdp_session(page).send("Page.getAppManifest")
    assert not manifest["errors"] and manifest["parsed"]["scope"] == page.url.partition("#")[0], manifest


def test(browser: Browser, url: str, token: str, model_url: str, folder: str | None = None) -> None:
    errors: list[str] = []
    guest = open_page(browser, url, errors, viewport=WIDE)
    guest_files(guest)
    key = guest.request.post(f"{url}/api/v1/keys/alice", headers=bearer(token), data={}).json()["secret"]
    guest.close()
    page = open_page(browser, url, errors, key, viewport=PHONE)
    page.on("dialog", lambda it: errors.append(f"asked: {it.type}") or it.accept())

    def get(path: str) -> dict:
        return page.request.get(f"{url}/api/v1{path}", headers=bearer(key)).json()

    def screenshot(name: str) -> None:
        for size in [WIDE, PHONE] if folder else []:
            page.set_viewport_size(size)
            page.screenshot(path=f"{folder}/{name}-{size['width']}.png")

    searched_file(page, lambda: get("/memory/documents")["documents"], screenshot)
    resumed_answers(page, lambda: page.request.post(f"{model_url}/release"), lambda: get("/requests"))
    phone_layout(page, screenshot)
    # The browser logs every response that is an error.
    assert all("Failed to load resource" in error or "WebSocket" in error for error in errors), errors


if __name__ == "__main__":
    with sync_playwright() as playwright:
        test(playwright.chromium.launch(executable_path=sys.argv[1]), *sys.argv[2:])
