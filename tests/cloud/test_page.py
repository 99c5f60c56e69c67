"""The views Providers and Usage, and the model picker, in a real browser."""

import os
import pathlib
import sys

from harness import KEY
from playwright.sync_api import expect, sync_playwright

sys.path.append(str(pathlib.Path(__file__).parents[1] / "it/python"))
from page import PHONE, WIDE, open_page, send_message
from page_management import check_layout_and_accessibility, click, confirm, open_view


def test_the_owner_adds_a_provider_and_sees_what_it_costs(node, provider):
    cloud, errors = provider(["gpt-4o", "whisper-1"]), []
    node.start("")
    expect.set_options(timeout=60_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=os.environ["BIZRA_TEST_BROWSER"])
        page = open_page(browser, f"http://127.0.0.1:{node.port}", errors, node.token(), viewport=WIDE, locale="en-US")
        open_view(page, "Providers")
        click(page, "Add a provider")
        dialog = page.get_by_role("dialog")
        dialog.get_by_role("combobox", name="Provider").select_option("azure")
        dialog.get_by_label("Base URL").fill(cloud.url)
        dialog.get_by_label("API key").fill("sk-wrong-0123456789")
        dialog.get_by_label("Dollars per day").fill("1")
        click(dialog, "Test and save")
        expect(dialog).to_contain_text("refused the API key")
        check_layout_and_accessibility(page)
        dialog.get_by_label("API key").fill(KEY)
        click(dialog, "Test and save")
        expect(page.locator(".notice")).to_contain_text("offers 1 chat model")
        assert KEY not in page.content() and KEY in node.file.read_text()

        open_view(page, "Chat")
        picker = page.get_by_label("Model", exact=True)
        expect(picker.locator("option")).to_have_text(["Any model", "bizra-demo", "gpt-4o (cloud)"])
        picker.select_option("gpt-4o")
        send_message(page, "Hello.")
        expect(page.locator(".proof")).to_contain_text("Valid proof")
        open_view(page, "Usage")
        expect(page.get_by_role("list", name="By model")).to_contain_text(f"${node.spent_nanousd() / 1e9:.2g}")
        with page.expect_download() as download:
            click(page, "Export CSV")
        assert download.value.path().read_text() == node.cli("usage", "--days", "30", "--csv")
        for size in PHONE, WIDE:
            page.set_viewport_size(size)
            for view, text in ("Usage", "$1.00"), ("Providers", "stored in node.toml"):
                open_view(page, view)
                expect(page.locator("main")).to_contain_text(text)
                check_layout_and_accessibility(page)
        node.file.write_text(node.file.read_text() + "[store]\nlog_days_max = 9\n")
        click(page, "Reload node.toml")
        expect(page.locator(".notice")).to_contain_text("Needs a restart: store.log_days_max")
        confirm(page, "Remove", "azure")
        expect(page.locator("main")).to_contain_text("No providers yet")
    assert KEY not in node.file.read_text() and len(errors) == 1, errors
