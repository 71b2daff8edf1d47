"""The storage engine of a cache node: a deterministic state machine without I/O.

Start at `engine.Engine`. Exports are lazy because the control process needs only events, status and
settings; loading NumPy and the engine would cost it 20 MB.

Runs in the data process.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.node.engine.engine import Engine
    from kvorum.node.engine.settings import EngineSettings
    from kvorum.node.engine.status import EngineStatus, NamespaceUsage

__all__ = ["Engine", "EngineSettings", "EngineStatus", "NamespaceUsage"]

_MODULES: Final = {
    "Engine": "kvorum.node.engine.engine",
    "EngineSettings": "kvorum.node.engine.settings",
    "EngineStatus": "kvorum.node.engine.status",
    "NamespaceUsage": "kvorum.node.engine.status",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
