"""Verifies an attestation with securesystemslib (used by in-toto and TUF), and checks that tampering is detected."""

import json
import sys

from securesystemslib.dsse import Envelope
from securesystemslib.exceptions import VerificationError
from securesystemslib.signer import SSlibKey

with open(sys.argv[1], encoding="utf-8") as file:
    exported = json.load(file)
public_key = exported["signatures"][0]["keyid"]
key = SSlibKey(public_key, "ed25519", "ed25519", {"public": public_key})
envelope = Envelope.from_dict(exported)
assert envelope.verify([key], 1)
statement = json.loads(envelope.payload)
assert statement["predicate"]["public_key"] == public_key

envelope.payload = envelope.payload.replace(b"answer.txt", b"answer.TXT")
try:
    envelope.verify([key], 1)
except VerificationError:
    pass
else:
    raise SystemExit("a tampered statement passed verification")
