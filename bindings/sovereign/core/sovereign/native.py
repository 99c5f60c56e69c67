"""Loads the native wheel ``bizra``, if it is installed.

There is no stub fallback: the result is the real module, or ``None`` with a reason.
"""

from __future__ import annotations

import importlib
import logging
from typing import Any

__all__ = ["load"]

logger = logging.getLogger(__name__)

#: Attributes that a module named ``bizra`` must have to be the wheel.
_REQUIRED_ATTRIBUTES = ("Constitution", "NodeIdentity", "domain_separated_digest")


def load() -> tuple[Any | None, str | None]:
    """Returns the wheel's module, or ``None`` and the reason why it is unavailable."""
    try:
        module = importlib.import_module("bizra")
    except ImportError as error:
        return None, f"the wheel bizra cannot be imported: {error}"
    except Exception as error:  # A broken installation must not break this package.
        logger.warning("importing the wheel bizra failed", exc_info=True)
        return None, f"importing the wheel bizra failed: {error!r}"
    missing = [name for name in _REQUIRED_ATTRIBUTES if not hasattr(module, name)]
    if missing:
        return None, f"the module bizra is not the wheel: it has no {', '.join(missing)}"
    return module, None
