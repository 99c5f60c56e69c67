#!/usr/bin/env python3
"""A llama-server for tests, built on the xllamacpp package, whose llama.cpp is newer than conda-forge's."""

import argparse
import os
import pathlib
import signal
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3] / "target/tools/gguf"))

import xllamacpp as llama_cpp

# The library does not report its llama.cpp build number, so take it from the package version.
BUILD = f"b{llama_cpp.__version__.rsplit('.', 1)[-1]} by xllamacpp"

parser = argparse.ArgumentParser(allow_abbrev=False)
parser.add_argument("--version", action="version", version=f"version: {BUILD}")
parser.add_argument("--list-devices", action="version", version="Available devices:")
parser.add_argument("--model", required=True)
parser.add_argument("--host", default="127.0.0.1")
parser.add_argument("--port", type=int, default=8080)
parser.add_argument("--ctx-size", type=int, default=0)
parser.add_argument("--mmproj")
parser.add_argument("--parallel", type=int, default=1)
parser.add_argument("--threads", type=int, default=0)
parser.add_argument("--kv-unified", action="store_true")
parser.add_argument("--no-warmup", action="store_true")
parser.add_argument("--slot-save-path", default="")
parser.add_argument("--chat-template-file", type=pathlib.Path)
arguments = parser.parse_args()

params = llama_cpp.CommonParams()
params.model.path = arguments.model
if arguments.mmproj:
    params.mmproj.path = arguments.mmproj
params.hostnames = [arguments.host]
params.port = arguments.port
# Clearing a larger KV cache would take longer than the rest of the start.
params.n_ctx = min(arguments.ctx_size, 2048)
params.n_parallel = arguments.parallel
params.kv_unified = arguments.kv_unified
params.slot_save_path = arguments.slot_save_path and os.path.join(arguments.slot_save_path, "")
params.n_batch = int(os.environ.get("LLAMA_ARG_BATCH", params.n_batch))
params.cache_ram_mib = int(os.environ.get("LLAMA_ARG_CACHE_RAM", params.cache_ram_mib))
params.swa_full = "LLAMA_ARG_SWA_FULL" in os.environ
if key := os.environ.get("LLAMA_API_KEY"):
    params.api_keys = [key]
params.warmup = not arguments.no_warmup
if arguments.chat_template_file:
    params.chat_template = arguments.chat_template_file.read_text()
if arguments.threads:
    params.cpuparams.n_threads = params.cpuparams_batch.n_threads = arguments.threads
if os.environ.get("LLAMA_ARG_SPEC_TYPE") == "ngram-mod":
    params.speculative.types = [llama_cpp.common_speculative_type.COMMON_SPECULATIVE_TYPE_NGRAM_MOD]
server = llama_cpp.Server(params)
while True:
    signal.pause()
