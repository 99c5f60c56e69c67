"""The chat of the web UI in a browser, for the owner and for API keys.

chat.py BROWSER URL TOKEN    needs a node with scripted_model.py as an external backend and mcp_peer.py as `sdk`,
                             and an embedding model
"""

import json
import sys
from contextlib import contextmanager

from axe_playwright_python.sync_playwright import Axe
from page import PHONE, WIDE, open_page, send_message
from playwright.sync_api import Browser, Page, expect, sync_playwright

# "Python is a programming language", and "peace".
ARABIC = "Python \u0647\u064a \u0644\u063a\u0629 \u0628\u0631\u0645\u062c\u0629."
PEACE = "\u0633\u0644\u0627\u0645"
CODE = 'fn main() {\n    println!("<b>");\n}'
MARKDOWN = rf"""## Title

It costs $5 and $10, and a Vec<String> is in the [manual][rust].

1. One
   - nested *item*

2. Two

- [x] done

| Name | Value |
|---|--:|
| a<br>b | $x_1 * y_2$ |

Inline \(\mathbb{{R}}\), then
$$
a
=
b
$$

\[ \frac{{1}}{{2}} \]

```rust
{CODE}
```

{ARABIC}

The word for peace is {PEACE}.

[rust]: https://example.org/manual"""

HOSTILE = r"""<img src=x onerror="document.title='hacked'"> <script>document.title='hacked'</script>

<style>main { display: none }</style><iframe src="https://example.org"></iframe>

![logo](https://example.org/leak.png) [one](javascript:document.title='hacked') [two](/api/v1/status)
[three](<data:text/html,hacked>) ![x"><img src=x>](https://example.org/"><img/src=x>)

$\href{javascript:alert(1)}{x} \includegraphics{https://example.org/leak.png}$

```"><img src=x>
</code><h1>
```"""

# The confirmation of a copy disappears by itself, so polling can miss it.
RECORD_COPIED = """it => new MutationObserver(() => {
  if (it.matches(".copied")) it.dataset.wasCopied = true;
}).observe(it, { attributeFilter: ["class"] })"""

# Clicks, lets Preact render, and returns the focused field's text before any further input event could arrive.
CLICK_AND_READ_FIELD = "async it => { await it.click(); return document.activeElement.value; }"


def button(scope, name: str):
    return scope.get_by_role("button", name=name, exact=True)


def get_answer(page: Page, text: str):
    """Sends `text`, and returns its answer once that is fully rendered and has a valid proof."""
    count = page.locator(".answered").count()
    send_message(page, text)
    expect(page.locator(".answered").nth(count)).to_contain_text("Valid proof")
    expect(button(page, "Send")).to_be_visible()
    expect(page.locator(".markdown[aria-busy=true]")).to_have_count(0)
    return page.locator(".answered").last


def wait_until_saved(page: Page) -> None:
    expect(page.locator(".conversation")).to_have_attribute("data-saved", "true")


@contextmanager
def stale_list(page: Page):
    """Blocks the list of conversations, from which `page` would learn of changes made elsewhere.

    Enter it before the conversation is created: each save starts a request for the list, which `wait_until_saved`
    does not await.
    """
    pattern = "**/api/v1/conversations?*"
    page.route(pattern, lambda it: it.abort())
    yield
    page.unroute(pattern)


def new_chat(page: Page) -> None:
    page.get_by_role("link", name="New chat").click()
    expect(page.get_by_role("heading", name="Talk with this node")).to_be_visible()
    page.get_by_label("Model").select_option("scripted")


def sign_in(page: Page, secret: str) -> None:
    page.get_by_label("API key or token").fill(secret)
    button(page, "Continue").click()


def assert_accessible(page: Page) -> None:
    violations = Axe().run(page).response["violations"]
    assert not violations, [(it["id"], it["nodes"][0]["html"], it["nodes"][0]["failureSummary"]) for it in violations]


def markdown(page: Page) -> None:
    """Markdown is formatted as it streams, and again after a reload."""
    new_chat(page)
    send_message(page, f"Stall: soon\n\n{MARKDOWN}\n\nMore")
    answer = page.locator(".answered .markdown")
    expect(answer).to_contain_text("More and so on")
    for is_streaming in [True, False]:
        expect(answer.locator("h2")).to_have_text("Title")
        expect(answer).to_contain_text("It costs $5 and $10, and a Vec<String> is")
        expect(answer.get_by_role("link", name="manual")).to_have_attribute("href", "https://example.org/manual")
        expect(answer.locator("ol > li")).to_have_count(2)
        expect(answer.locator("ol ul em")).to_have_text("item")
        expect(answer.get_by_role("checkbox")).to_be_checked()
        expect(answer.locator("td br")).to_have_count(1)
        expect(answer.locator("math")).to_have_text(["x1\u2217y2", "\u211d", "a=b", "12"])
        expect(answer.locator("pre .keyword")).to_have_text("fn")
        expect(answer.get_by_text(ARABIC)).to_have_css("direction", "rtl")
        expect(answer.get_by_text("The word for peace")).to_have_css("direction", "ltr")
        if is_streaming:
            button(page, "Stop").click()
            expect(page.locator(".answered")).to_contain_text("Stopped")
            wait_until_saved(page)
            page.reload()
    copy = button(answer, "Copy code")
    copy.evaluate(RECORD_COPIED)
    copy.click()
    expect(copy).to_have_attribute("data-was-copied", "true")
    assert page.evaluate("navigator.clipboard.readText()") == CODE
    expect(page.locator(".bubble").get_by_text(ARABIC)).to_have_css("direction", "rtl")


def hostile_output(page: Page) -> None:
    """Model output runs no script, loads nothing, and links only to the web."""
    new_chat(page)
    answer = get_answer(page, HOSTILE).locator(".markdown")
    expect(answer).to_contain_text("</code><h1>")
    assert answer.locator("img, script, style, iframe, h1, mglyph").count() == 0
    links = answer.locator("[href]").evaluate_all("all => all.map((it) => [it.href.slice(0, 6), it.rel])")
    assert links and all(link == ["https:", "noopener noreferrer"] for link in links), links
    assert "hacked" not in page.title()
    padded_table = "|a" * 200 + "|\n" + "|-" * 200 + "|\n" + "b\n" * 200
    expect(get_answer(page, padded_table).locator(".markdown.plain")).to_contain_text("|a|a|")


def settings_and_versions(page: Page) -> None:
    """Settings reach the model. An edit and a regeneration keep the earlier versions, each with its proof."""
    new_chat(page)
    button(page, "Settings").click()
    page.get_by_label("System prompt").fill("Be brief.")
    for label, value in [("Temperature", "0"), ("Maximum tokens", "900")]:
        page.get_by_label(label).fill(value)
    assert_accessible(page)
    button(page, "Save").click()
    answer = get_answer(page, "Request:")
    request = json.loads(answer.locator("pre").text_content())
    assert request["messages"][0] == {"role": "system", "content": "Be brief."}, request
    assert request["temperature"] == 0 and 900 in (request.get("max_tokens"), request.get("max_completion_tokens")), request
    expect(page.locator(".context")).to_contain_text("/ 131K tokens")

    answer = get_answer(page, "Think: first")
    expect(answer).not_to_contain_text("consider")
    answer.get_by_text("Reasoning").click()
    expect(answer.locator(".reasoning strong")).to_have_text("consider")
    assert button(page, "Edit").last.evaluate(CLICK_AND_READ_FIELD) == "Think: first"
    page.get_by_label("Edited text").fill("second")
    page.keyboard.press("Enter")
    expect(answer).to_contain_text("second")
    button(answer, "Regenerate").click()
    expect(answer.locator(".versions")).to_have_text("2/2")
    button(page.locator(".asked"), "Previous version").click()
    wait_until_saved(page)
    page.reload()
    expect(answer).to_contain_text("Think: first")
    expect(answer).to_contain_text("Valid proof")
    assert download_question(page, answer)["messages"][-1]["text"] == "Think: first"


def failed_answers(page: Page) -> None:
    """A question stays in later prompts after an outage, but not after its content was rejected."""
    new_chat(page)
    for text, status, code in [("too long", 400, "context_length_exceeded"), ("unlucky", 503, "INFERENCE_BUSY")]:
        failure = {"status": status, "json": {"error": {"message": code, "code": code}}}
        page.route("**/v1/chat/completions", lambda route, _, failure=failure: route.fulfill(**failure), times=1)
        send_message(page, text)
        expect(page.locator(".answered").last).to_contain_text(code)
        wait_until_saved(page)
    with page.expect_request("**/v1/chat/completions") as request:
        get_answer(page, "again")
    assert request.value.post_data_json["messages"] == [{"role": "user", "content": "unlucky\n\nagain"}]


def download_question(page: Page, answer) -> dict:
    """Downloads the proof of `answer`. The node adds the question only if it matches the signed hash."""
    answer.locator(".proof summary").click()
    with page.expect_download() as download:
        button(answer, "Save proof").click()
    return json.loads(download.value.path().read_text())["question"]


def redaction(page: Page) -> None:
    new_chat(page)
    answer = get_answer(page, "Write to ann.miller@example.org, whose DB_PASSWORD=Xk9mP2vL5nQ8wz7")
    expect(answer.locator(".proof summary")).to_contain_text("scripted on 127.0.0.1")
    expect(answer.locator(".redacted")).to_contain_text("redacted")


def tools(page: Page) -> None:
    """The model calls a chosen tool of a real MCP server, and no other."""
    new_chat(page)
    button(page, "Settings").click()
    page.get_by_label("sdk__add").check()
    button(page, "Save").click()
    answer = get_answer(page, "Call: sdk__add")
    expect(answer).to_contain_text("The result is 42.")
    page.get_by_text("Called sdk__add").click()
    expect(page.locator(".tool-call pre")).to_have_text(['{"a":40,"b":2}', "42"])
    assert download_question(page, answer)["tools"]
    send_message(page, "Call: sdk__leave")
    expect(answer).to_contain_text("not enabled in this conversation")
    wait_until_saved(page)


def memory(page: Page, url: str, key: str) -> None:
    """The Documents switch adds the key's documents to the question, and they are listed under the answer."""
    document = {"name": "house.md", "text": "The boiler is serviced every May."}
    added = page.request.post(f"{url}/api/v1/memory/documents", headers={"authorization": f"Bearer {key}"}, data=document)
    assert added.ok, added.text()
    new_chat(page)
    expect(get_answer(page, "When is the boiler serviced?")).not_to_contain_text("May")
    page.get_by_role("switch", name="Documents").click()
    answer = get_answer(page, "When is the boiler serviced?")
    sources = answer.get_by_label("Sources")
    sources.get_by_text("[1] house.md", exact=True).click()
    expect(sources).to_contain_text(document["text"])
    assert document["text"] in download_question(page, answer)["messages"][-1]["text"]
    expect(get_answer(page, "And the chimney?")).to_contain_text("added nothing")
    page.get_by_role("switch", name="Documents").click()
    with page.expect_request("**/v1/chat/completions") as sent:
        get_answer(page, "Thanks")
    # Sent explicitly, since the key's default may be the opposite.
    assert sent.value.post_data_json["bizra"] == {"memory": False}


def conversations(page: Page, other: Page) -> None:
    """Conversations follow the account to the browser `other`, and can be searched, renamed, exported and deleted."""
    new_chat(page)
    get_answer(page, "Bread needs flour")
    get_answer(page, "and some yeast")
    wait_until_saved(page)
    # A conversation that loads late leaves the focus in the search field.
    pending_routes = []
    other.route("**/api/v1/conversations/*", lambda it: pending_routes.append(it))
    with other.expect_request("**/api/v1/conversations/*"):
        other.reload()
    sidebar = other.get_by_role("navigation", name="Conversations")
    other.get_by_label("Search conversations").fill("YEAST")
    expect(sidebar.get_by_role("listitem")).to_have_text(["Bread needs flour"])
    pending_routes.pop().continue_()
    expect(other.locator(".answered")).to_contain_text("Valid proof")
    other.unroute_all()
    expect(other.get_by_label("Search conversations")).to_be_focused()
    sidebar.get_by_role("link", name="Bread").click()
    expect(other.locator(".answered")).to_have_count(2)

    def manage(title: str, action: str) -> None:
        sidebar.get_by_role("button", name=f"delete {title}").first.click()
        if action == "Rename":
            other.get_by_label("Title").fill("Baking")
        button(other, action).click()

    manage("Bread", "Rename")
    other.get_by_role("switch").click()
    wait_until_saved(other)
    with other.expect_download() as download:
        manage("Baking", "Export Markdown")
    assert download.value.path().read_text().startswith("# Baking\n\n## User\n\nBread needs flour\n\n## Assistant")
    with stale_list(other):
        # The first browser still has the revision from before, and the response to its next save is lost.
        get_answer(page, "and salt")
        wait_until_saved(page)
        page.route("**/api/v1/conversations/*", lambda it: (it.fetch(), it.abort()), times=1)
        get_answer(page, "and water")
        wait_until_saved(page)
        expect(page.locator(".notice")).to_have_count(0)
        expect(page.get_by_role("switch")).to_be_checked()
        # Two different continuations cannot be merged. Neither is lost.
        get_answer(other, "and sugar")
        expect(other.locator(".notice")).to_contain_text("saved as a copy")
        wait_until_saved(other)
    other.evaluate("dispatchEvent(new Event('focus'))")
    expect(sidebar.get_by_role("listitem")).to_have_text(["Baking", "Baking"])
    manage("Baking", "Delete this conversation")
    button(other, "Delete").click()
    expect(sidebar.get_by_role("listitem")).to_have_text(["Baking"])
    expect(other.get_by_role("heading", name="Talk with this node")).to_be_visible()


def erased_and_deleted(page: Page, as_owner) -> None:
    """An open tab does not bring back an erased answer, nor a deleted conversation unless asked to."""

    def path() -> str:
        return f"/conversations/{page.url.rpartition('/')[2]}"

    def messages() -> list[dict]:
        return as_owner("GET", path())["content"]["messages"]

    with stale_list(page):
        new_chat(page)
        get_answer(page, "swordfish")
        wait_until_saved(page)
        as_owner("POST", "/pci/envelopes/erase", ids=[messages()[1]["envelope_id"]])
        get_answer(page, "more")
        wait_until_saved(page)
        # The model does not get it again either, so the two questions are joined.
        assert [it["text"] for it in messages()] == ["swordfish", "", "more", "swordfish\n\nmore"] and not messages()[1]["metadata"]

        as_owner("DELETE", path())
        count = len(as_owner("GET", "/conversations")["conversations"])
        get_answer(page, "still here")
        expect(page.locator(".conversation").get_by_role("alert")).to_contain_text("deleted elsewhere")
    expect(page.get_by_role("list", name="Not saved")).to_contain_text("swordfish")
    assert not page.evaluate("dispatchEvent(new Event('beforeunload', { cancelable: true }))"), "leaving must warn"
    assert len(as_owner("GET", "/conversations")["conversations"]) == count
    button(page, "Save as a new conversation").click()
    wait_until_saved(page)
    expect(page.get_by_role("list", name="Not saved")).to_have_count(0)
    expect(page.locator(".sidebar [aria-current]")).to_have_text("swordfish")

    as_owner("DELETE", path())
    page.evaluate("dispatchEvent(new Event('focus'))")
    expect(page.get_by_role("alert")).to_contain_text("conversation not found")
    expect(page.locator(".answered")).to_have_count(0)


def test(browser: Browser, url: str, token: str) -> None:
    errors: list[str] = []
    page = open_page(browser, url, errors, viewport=WIDE, permissions=["clipboard-read", "clipboard-write"])
    page.context.on("request", lambda it: it.url.startswith((url, "blob:")) or errors.append(f"loaded {it.url}"))

    def as_owner(method: str, path: str, **body) -> dict:
        headers = {"authorization": f"Bearer {token}"}
        return page.request.fetch(f"{url}/api/v1{path}", method=method, headers=headers, data=None if method == "GET" else body).json()

    button(page, "Sign in").click()
    sign_in(page, "wrong")
    expect(page.get_by_role("alert")).to_contain_text("invalid token")
    sign_in(page, token)
    expect(page.locator(".account")).to_contain_text("owner")
    markdown(page)
    assert_accessible(page)
    hostile_output(page)
    failed_answers(page)
    redaction(page)
    erased_and_deleted(page, as_owner)
    tools(page)
    assert_accessible(page)
    owner_conversation_url = page.url

    alice = as_owner("POST", "/keys/alice")["secret"]
    expired = as_owner("POST", "/keys/old", expires="2020-01-01T00:00:00Z")["secret"]
    phone = open_page(browser, url, errors, viewport=PHONE, color_scheme="dark")
    for secret, reason in [(alice + "0", "unknown or revoked"), (expired, "has expired")]:
        sign_in(phone, secret)
        expect(phone.get_by_role("alert")).to_contain_text(reason)
    sign_in(phone, alice)
    expect(phone.locator(".account")).to_contain_text("alice")
    expect(phone.get_by_role("link", name="Actors")).to_have_count(0)
    phone.get_by_label("Model").select_option("scripted")
    expect(get_answer(phone, MARKDOWN).locator("math")).to_have_count(4)
    assert phone.locator(".scroller").evaluate("it => it.scrollWidth <= it.clientWidth && it.clientWidth <= innerWidth")
    assert_accessible(phone)
    wait_until_saved(phone)
    button(phone, "Show conversations").click()
    expect(phone.locator(".sidebar li")).to_have_count(1)
    phone.set_viewport_size(WIDE)

    with page.expect_popup() as popup:
        page.evaluate("void open('/')")
    expect(popup.value.locator(".account")).to_contain_text("owner")
    button(page, "Sign out").click()
    for tab in [popup.value, page]:
        expect(tab.get_by_label("API key or token")).to_be_visible()
        assert tab.evaluate("localStorage.length + sessionStorage.length") == 0
    popup.value.close()
    sign_in(page, alice)
    expect(page.locator(".account")).to_contain_text("alice")
    page.goto(owner_conversation_url)
    expect(page.get_by_role("alert")).to_contain_text("conversation not found")
    settings_and_versions(page)
    memory(page, url, alice)
    with stale_list(page):
        conversations(page, phone)

    as_owner("DELETE", "/keys/alice")
    page.evaluate("dispatchEvent(new Event('focus'))")
    expect(page.get_by_role("dialog")).to_contain_text("unknown or revoked")
    expect(page.locator(".answered")).to_have_count(0)

    bob = as_owner("POST", "/keys/bob")["secret"]
    with page.expect_event("load"):
        sign_in(page, bob)
    new_chat(page)
    page.route("**/api/v1/conversations/*", lambda it: it.abort())
    get_answer(page, "last words")
    expect(page.get_by_role("list", name="Not saved")).to_contain_text("last words")
    as_owner("DELETE", "/keys/bob")
    page.evaluate("dispatchEvent(new Event('focus'))")
    with page.expect_download() as download:
        button(page.get_by_role("dialog"), "Export").click()
    assert "## User\n\nlast words" in download.value.path().read_text()
    # The browser logs every response that is an error.
    assert all("Failed to load resource" in error for error in errors), errors


if __name__ == "__main__":
    with sync_playwright() as playwright:
        program, url, token = sys.argv[1:]
        test(playwright.chromium.launch(executable_path=program), url, token)
