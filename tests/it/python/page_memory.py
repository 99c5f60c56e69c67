"""The Documents view in a browser, for the owner and for an API key.

page_memory.py BROWSER URL TOKEN KEY PDF [DIR]   with DIR, also saves screenshots there
"""

import sys
import tempfile
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Browser, Page, expect, sync_playwright

WAIT_MS = 60_000
NOTES = "The boiler is serviced in May. <img src=x>"
DROP = """text => {
    const dataTransfer = new DataTransfer();
    dataTransfer.items.add(new File([text], "house #1.md"));
    document.querySelector("h1").dispatchEvent(new DragEvent("drop", { dataTransfer, bubbles: true }));
}"""


def open_view(browser: Browser, url: str, credential: str, errors: list[str]) -> Page:
    page = browser.new_context(viewport={"width": 1400, "height": 900}).new_page()
    page.set_default_timeout(WAIT_MS)
    page.add_init_script(f"sessionStorage.setItem('bizra-token', '{credential}')")
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto(f"{url}/#memory")
    expect(page.get_by_label("Language")).to_be_visible()
    return page


def search(page: Page, query: str) -> None:
    page.get_by_label("Question").fill(query)
    page.get_by_role("button", name="Search").click()


def share_a_folder(owner: Page, alice: Page) -> None:
    with tempfile.TemporaryDirectory() as parent:
        for name, text in [("2024/invoice.txt", "Gutters"), ("2025/invoice.txt", "Chimney, \xa35"), (".git/config", "hidden")]:
            (path := Path(parent, "bills", name)).parent.mkdir(parents=True)
            path.write_text(text, "cp1252")
        owner.get_by_label("a folder").set_input_files(Path(parent, "bills"))
        expect(owner.get_by_text("3 documents,")).to_be_visible()
    expect(owner.locator(".documents .warning")).to_contain_text("windows-1252")
    owner.get_by_label("Folder or document to share").select_option("bills/2025/")
    owner.get_by_label("Account to share with").fill("alice")
    owner.get_by_role("button", name="Share", exact=True).click()
    alice.get_by_role("button", name="Accept bills/2025").click()
    expect(owner.locator(".shares")).to_contain_text("Shared with alice")
    search(alice, "invoice.txt")
    expect(alice.locator(".matches strong")).to_have_text(["bills/2025/invoice.txt, from owner"])
    owner.get_by_role("button", name="Stop sharing").click()
    expect(alice.locator(".shares li")).to_have_count(0)


def main(executable: str, url: str, token: str, key: str, pdf: str, screenshots: str | None = None) -> None:
    expect.set_options(timeout=WAIT_MS)
    errors: list[str] = []
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=executable)
        page = open_view(browser, url, key, errors)
        page.evaluate(DROP, NOTES)
        page.get_by_label("files").set_input_files(pdf)
        page.get_by_label("files").set_input_files({"name": "photo.jpg", "mimeType": "image/jpeg", "buffer": b"\xff\xd8\xff\xe0\0\x10JFIF\0\x01"})
        expect(page.get_by_role("alert")).to_contain_text("unsupported file type")
        expect(page.get_by_text("2 documents")).to_be_visible()
        search(page, "When is the boiler serviced?")
        expect(page.locator(".matches")).to_contain_text(NOTES)

        page.get_by_label("Language").select_option(label="German")
        page.get_by_label("Topic of a note").fill("Preferred units")
        page.get_by_label("Your choice").fill("metric")
        page.get_by_role("button", name="Add", exact=True).click()
        expect(page.get_by_text("preferred units: metric")).to_be_visible()
        for width, scheme in [(390, "dark"), (1400, "light")]:
            page.set_viewport_size({"width": width, "height": 1400})
            page.emulate_media(color_scheme=scheme)
            assert page.evaluate("[document.body, document.querySelector('main')].every(it => it.scrollWidth <= innerWidth)")
            results = Axe().run(page)
            assert results.violations_count == 0, results.generate_report()
            if screenshots:
                page.screenshot(path=f"{screenshots}/memory-{width}.png")

        owner = open_view(browser, url, token, errors)
        search(owner, "When is the boiler serviced?")
        expect(owner.get_by_text("Nothing matches.")).to_be_visible()
        expect(owner.get_by_label("Language")).to_have_value("")
        expect(owner.locator(".documents li")).to_have_count(0)
        owner.evaluate(DROP, NOTES)
        expect(owner.get_by_text("1 document,")).to_be_visible()

        share_a_folder(owner, page)

        page.reload()
        expect(page.get_by_label("Language")).to_have_value("de")
        page.get_by_role("button", name="Delete house #1.md").click()
        expect(page.get_by_text("1 document,")).to_be_visible()
        page.get_by_role("button", name="Remove preferred units").click()
        expect(page.get_by_text("preferred units: metric")).to_have_count(0)
    assert not errors, errors


if __name__ == "__main__":
    main(*sys.argv[1:])
