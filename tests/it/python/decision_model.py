"""Converts a chat model into a decision model: decision_model.py MODEL.gguf OUT.gguf

llama.cpp recognizes a decision model by two metadata entries. Given those, it prompts any model for an option letter
and compares the probabilities of the letters.
"""

import struct
import sys

TEMPLATE = """<|im_start|>user
{{ state if state is string else state | tojson }}

{{ instructions }}
{% for option in options %}{{ "ABCDEFGHIJ"[loop.index0] }}. {{ option.key }}{% if option.description %}: {{ option.description }}{% endif %}
{% endfor %}Answer with one letter.<|im_end|>
<|im_start|>assistant
"""

STRING, ARRAY = 8, 9
SCALAR_BYTES = {0: 1, 1: 1, 2: 2, 3: 2, 4: 4, 5: 4, 6: 4, 7: 1, 10: 8, 11: 8, 12: 8}
ALIGNMENT = 32


def skip_value(value_type: int, offset: int) -> int:
    """Returns the end offset of the GGUF value that starts at `offset`."""
    if value_type == STRING:
        return offset + 8 + struct.unpack_from("<Q", model, offset)[0]
    if value_type != ARRAY:
        return offset + SCALAR_BYTES[value_type]
    element_type, count = struct.unpack_from("<IQ", model, offset)
    offset += 12
    if element_type in SCALAR_BYTES:
        return offset + SCALAR_BYTES[element_type] * count
    for _ in range(count):
        offset = skip_value(element_type, offset)
    return offset


def entry(key: str, value: str) -> bytes:
    """Encodes a GGUF metadata entry with a string value."""
    key, value = key.encode(), value.encode()
    return struct.pack("<Q", len(key)) + key + struct.pack("<IQ", STRING, len(value)) + value


with open(sys.argv[1], "rb") as file:
    model = file.read()
version, tensors, entries = struct.unpack_from("<IQQ", model, 4)
offset = 24
for _ in range(entries):
    offset = skip_value(STRING, offset)
    offset = skip_value(struct.unpack_from("<I", model, offset)[0], offset + 4)
metadata_end = offset
for _ in range(tensors):
    offset = skip_value(STRING, offset)
    offset += 4 + 8 * struct.unpack_from("<I", model, offset)[0] + 12
new_entries = entry("llama.decision.type", "openjev") + entry("tokenizer.chat_template.systemone", TEMPLATE)
header = model[:4] + struct.pack("<IQQ", version, tensors, entries + 2) + model[24:metadata_end] + new_entries + model[metadata_end:offset]
with open(sys.argv[2], "wb") as file:
    file.write(header + bytes(-len(header) % ALIGNMENT) + model[offset + -offset % ALIGNMENT :])
