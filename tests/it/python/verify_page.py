"""The page that checks an answer, as a node serves it and from a file without a network.

verify_page.py BROWSER URL DIR    DIR has the files answer, proof, genesis, digests of texts by their length, and
                                  responses with the verdict of each
"""

import json
import sys
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

browser, url, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
answer, proof, genesis = ((folder / name).read_text() for name in ["answer", "proof", "genesis"])
expect.set_options(timeout=60_000)


def shows(texts: list[str], *wanted: str) -> None:
    page.reload()
    files = [{"name": "file", "mimeType": "text/plain", "buffer": text.encode()} for text in texts]
    page.locator("input").set_input_files(files)
    for words in wanted:
        expect(page.locator("section")).to_contain_text(words)


with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=browser).new_page()
    (folder / "verify.html").write_bytes(page.goto(f"{url}/verify").body())
    read = json.loads(answer)
    envelope = read["envelope"]
    shows([answer], "This was signed", read["text"], read["model"], envelope["sender"], "Not known")

    page.context.set_offline(True)
    page.goto((folder / "verify.html").as_uri())
    shows([proof, answer, genesis], "This was signed", "entry 3 of 3", "1 of the 2 founders")
    assert Axe().run(page).violations_count == 0
    shows([answer, proof.rsplit("\u2014", 1)[0], genesis], "0 of the 2 founders")
    shows([answer, proof.replace("index 2", "index 1")], "Not proven", "does not hold")
    shows([answer, proof.replace("\n3\n", "\n4\n")], "Not proven", "not signed")
    shows([json.dumps({**read, "text": "Yes."})], "Not proven", "text in the file")
    shows([json.dumps({**envelope, "payload": {"text": "Yes."}})], "Not proven", "content")
    shows([json.dumps({**envelope, "constitution": "0" * 64})], "Not proven", "signature")
    shows(['{"text":"Yes.",' + answer[1:]], "Not proven", "twice")
    shows([json.dumps({**read, "text": ""})], "Not proven", "text in the file")
    shows([answer, proof, genesis.replace('"home"', '"bank"')], "Not proven", "its founders")
    for document, is_valid in json.loads((folder / "responses").read_text()):
        shows([json.dumps(document)], "signed" if is_valid else "Not proven")
        assert page.locator("h2").first.get_attribute("class") == ("good" if is_valid else "bad"), document
    shows(["hello"], "Not proven")
    for length, digest in json.loads((folder / "digests").read_text()):
        assert page.evaluate("(length) => digest('\u00e4bc'.repeat(length).slice(0, length))", length) == digest, length
