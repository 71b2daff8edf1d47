"""A cache node: the pure engine, and around it what receives, sends, waits and remembers time.

The names below are imported when they are used: the data process needs none of them, and would
pay for gRPC and protobuf with memory and start time.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.node.config import NodeConfig, load_config, parse_size
    from kvorum.node.main import run
    from kvorum.node.server import Node

__all__ = ["Node", "NodeConfig", "load_config", "parse_size", "run"]

_MODULES: Final = {
    "Node": "kvorum.node.server",
    "NodeConfig": "kvorum.node.config",
    "load_config": "kvorum.node.config",
    "parse_size": "kvorum.node.config",
    "run": "kvorum.node.main",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
