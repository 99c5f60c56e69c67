"""Writes a stub embedding model to a new directory: a BERT that maps every word to [UNK], so all texts are similar."""

import json
import math
import pathlib
import struct
import sys

WIDTH, POSITIONS, VOCABULARY = 32, 256, ["[UNK]", "[CLS]", "[SEP]"]
LINEAR = ["attention.self.query", "attention.self.key", "attention.self.value", "attention.output.dense", "intermediate.dense", "output.dense"]
NORMS = ["embeddings", "encoder.layer.0.attention.output", "encoder.layer.0.output"]

rows = {"word": len(VOCABULARY), "position": POSITIONS, "token_type": 2}
shapes = {f"embeddings.{name}_embeddings.weight": [count, WIDTH] for name, count in rows.items()}
shapes |= {f"encoder.layer.0.{name}.{part}": shape for name in LINEAR for part, shape in [("weight", [WIDTH, WIDTH]), ("bias", [WIDTH])]}
shapes |= {f"{name}.LayerNorm.{part}": [WIDTH] for name in NORMS for part in ["weight", "bias"]}
header, data = {}, b""
for name, shape in shapes.items():
    values = b"".join(struct.pack("<f", math.sin(index) / 4) for index in range(math.prod(shape)))
    header[name] = {"dtype": "F32", "shape": shape, "data_offsets": [len(data), len(data) + len(values)]}
    data += values

folder = pathlib.Path(sys.argv[1])
folder.mkdir()
header = json.dumps(header).encode()
(folder / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + data)
config = {
    "architectures": ["BertModel"], "model_type": "bert", "hidden_act": "gelu", "hidden_size": WIDTH, "intermediate_size": WIDTH,
    "layer_norm_eps": 1e-12, "max_position_embeddings": POSITIONS, "num_attention_heads": 2, "num_hidden_layers": 1,
    "type_vocab_size": 2, "vocab_size": len(VOCABULARY),
}
tokenizer = {
    "version": "1.0", "added_tokens": [], "pre_tokenizer": {"type": "BertPreTokenizer"},
    "post_processor": {"type": "BertProcessing", "cls": ["[CLS]", 1], "sep": ["[SEP]", 2]},
    "model": {
        "type": "WordPiece", "unk_token": "[UNK]", "continuing_subword_prefix": "##", "max_input_chars_per_word": 100,
        "vocab": {word: token_id for token_id, word in enumerate(VOCABULARY)},
    },
}
(folder / "config.json").write_text(json.dumps(config))
(folder / "tokenizer.json").write_text(json.dumps(tokenizer))
