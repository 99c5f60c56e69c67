"""A self-hosted AI node with verifiable answers.

Node runs a complete node in this process, with its supervisor, actors and keys. The other classes
work without a node: NodeIdentity signs, PCIEnvelope wraps a payload with a signature that anybody
can verify, and GateChain checks content against a constitution.

Bytes arguments accept any bytes-like object, or a str as UTF-8. Every exception raised by the
package itself is a BizraError with a ``code`` and ``details``; arguments of the wrong type raise
TypeError.

Calls that take longer than a few microseconds release the GIL.
"""

import collections.abc

from bizra._errors import (
    BizraError,
    Forbidden,
    GateRejected,
    InternalError,
    InvalidInput,
    NotFound,
    StorageError,
    Timeout,
    Unavailable,
)

# Raises ImportError if the extension module is missing; there is no pure-Python fallback.
from bizra._native import (
    IHSAN_THRESHOLD,
    SNR_THRESHOLD,
    Constitution,
    GateChain,
    GateReceipt,
    GateResult,
    ModelSelector,
    ModelTier,
    NodeId,
    NodeIdentity,
    PCIEnvelope,
    PatternMemory,
    PatternSearchResult,
    PreferenceTracker,
    TaskComplexity,
    Verification,
    __version__,
    domain_separated_digest,
    get_ihsan_threshold,
    get_snr_threshold,
)

from bizra._gateway import InferenceGateway, InferenceResponse
from bizra._ledger import ExperienceLedger
from bizra.node import Node

# Results that used to be tuples: they unpack, and match patterns, as tuples do.
collections.abc.Sequence.register(GateResult)
collections.abc.Sequence.register(PatternSearchResult)

__all__ = [
    "IHSAN_THRESHOLD",
    "SNR_THRESHOLD",
    "BizraError",
    "Constitution",
    "ExperienceLedger",
    "Forbidden",
    "GateChain",
    "GateReceipt",
    "GateRejected",
    "GateResult",
    "InferenceGateway",
    "InferenceResponse",
    "InternalError",
    "InvalidInput",
    "ModelSelector",
    "ModelTier",
    "Node",
    "NodeId",
    "NodeIdentity",
    "NotFound",
    "PCIEnvelope",
    "PatternMemory",
    "PatternSearchResult",
    "PreferenceTracker",
    "StorageError",
    "TaskComplexity",
    "Timeout",
    "Unavailable",
    "Verification",
    "__version__",
    "domain_separated_digest",
    "get_ihsan_threshold",
    "get_snr_threshold",
]
