"""A node in this process answers a prompt, and the proof is checked without it.

    cargo xtask wheel && pip install target/wheels/bizra-*.whl
    python examples/node_in_process.py
"""

import bizra

with bizra.Node() as node:  # with a folder, as in bizra.Node("data"), it keeps its keys
    answer = node.inference.generate("The function returns", max_tokens=16)
print(answer.text)

proof = answer.envelope.to_json()  # anybody can check this text
print("valid" if bizra.PCIEnvelope.verify_json(proof) else "not valid")
