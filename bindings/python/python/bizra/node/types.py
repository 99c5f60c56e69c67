"""Argument types and helpers shared by the node APIs."""

from __future__ import annotations

import math
import sys
from typing import Any, Dict, List, Sequence, Type, TypeVar, Union

from bizra._errors import InvalidInput
from bizra._native import NodeId, PCIEnvelope

_T = TypeVar("_T")

#: Bytes, or text as UTF-8.
Data = Union[bytes, bytearray, memoryview, str]

#: A NodeId, or its 32 hex digits.
NodeIdLike = Union[NodeId, str]

#: An envelope: the object, JSON text or bytes, or a dictionary.
EnvelopeLike = Union[PCIEnvelope, bytes, str, Dict[str, Any]]


def hex_of(node_id: NodeIdLike) -> str:
    """Returns a node id as 32 hex digits."""
    return node_id.id if isinstance(node_id, NodeId) else node_id


def listed(items: Sequence[_T]) -> List[_T]:
    """Converts a batch to a list. Rejects str and bytes, which are sequences but not batches."""
    if isinstance(items, (str, bytes, bytearray, memoryview)):
        raise TypeError(f"a list is required, not {type(items).__name__}")
    return items if type(items) is list else list(items)


def number(value: float) -> float:
    """Prepares a bounded number for JSON. NaN and infinity become a number that is out of range."""
    return float(value) if math.isfinite(value) else sys.float_info.max


def vector(argument: str, values: Sequence[float]) -> List[float]:
    """Prepares an embedding for JSON, which has neither NaN nor infinity."""
    if not all(map(math.isfinite, values)):
        message = f"{argument} has a number that is not finite"
        raise InvalidInput(message, "INVALID_EMBEDDING", {"argument": argument})
    return list(map(float, values))


def from_json(cls: Type[_T], fields: Dict[str, Any], **converted: Any) -> _T:
    """Builds a dataclass from a JSON object and ``converted`` fields, ignoring unknown keys."""
    known = vars(cls)["__dataclass_fields__"]
    return cls(**{name: it for name, it in {**fields, **converted}.items() if name in known})
