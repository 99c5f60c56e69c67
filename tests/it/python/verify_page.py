"""Browser test of the verification page, both served by a node and offline from a file.

verify_page.py BROWSER URL DIR    DIR has the files `answer`, `proof`, `genesis`, `digests` (pairs of text length and
                                  digest) and `responses` (pairs of response and expected validity)
"""

import json
import sys
from pathlib import Path

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect, sync_playwright

browser, url, folder = sys.argv[1], sys.argv[2], Path(sys.argv[3])
answer, proof, genesis = ((folder / name).read_text() for name in ["answer", "proof", "genesis"])
expect.set_options(timeout=60_000)

# Verifies one more answer without a reload, which would take most of the time. Returns the verdict and its class.
VERIFY = """async (text) => {
  inputs = {};
  await loadFiles([new File([text], "file")]);
  return [document.querySelector("section").textContent, document.querySelector("h2").className];
}"""


def upload_and_expect(texts: list[str], *expected: str) -> None:
    page.reload()
    files = [{"name": "file", "mimeType": "text/plain", "buffer": text.encode()} for text in texts]
    page.locator("input").set_input_files(files)
    for phrase in expected:
        expect(page.locator("section")).to_contain_text(phrase)


with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=browser).new_page()
    (folder / "verify.html").write_bytes(page.goto(f"{url}/verify").body())
    response = json.loads(answer)
    envelope = response["envelope"]
    upload_and_expect([answer], "This was signed", response["text"], response["model"], envelope["sender"], "Not known")

    page.context.set_offline(True)
    page.goto((folder / "verify.html").as_uri())
    upload_and_expect([proof, answer, genesis], "This was signed", "entry 3 of 3", "1 of the 2 founders")
    assert Axe().run(page).violations_count == 0
    upload_and_expect([answer, proof.rsplit("\u2014", 1)[0], genesis], "0 of the 2 founders")
    upload_and_expect([answer, proof.replace("index 2", "index 1")], "Not proven", "does not hold")
    upload_and_expect([answer, proof.replace("\n3\n", "\n4\n")], "Not proven", "not signed")
    upload_and_expect([json.dumps({**response, "text": "Yes."})], "Not proven", "text in the file")
    upload_and_expect([json.dumps({**envelope, "payload": {"text": "Yes."}})], "Not proven", "content")
    upload_and_expect([json.dumps({**envelope, "constitution": "0" * 64})], "Not proven", "signature")
    upload_and_expect(['{"text":"Yes.",' + answer[1:]], "Not proven", "twice")
    upload_and_expect([json.dumps({**response, "text": ""})], "Not proven", "text in the file")
    upload_and_expect([answer, proof, genesis.replace('"home"', '"bank"')], "Not proven", "its founders")
    for document, is_valid in json.loads((folder / "responses").read_text()):
        verdict, style = page.evaluate(VERIFY, json.dumps(document))
        assert ("signed" in verdict and style == "good") if is_valid else ("Not proven" in verdict and style == "bad"), document
    upload_and_expect(["hello"], "Not proven")
    for length, digest in json.loads((folder / "digests").read_text()):
        assert page.evaluate("(length) => digest('\u00e4bc'.repeat(length).slice(0, length))", length) == digest, length
