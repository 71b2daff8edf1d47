"""The three kinds of node: members, host nodes and edges. Each is a control and a data process.

| Runs in                                  | Packages                          |
|------------------------------------------|-----------------------------------|
| the data process                         | `data`, `bulk`, `engine`, `tiers` |
| both processes                           | `runtime`, `ipc`                  |
| every control process                    | `control`, `http`                 |
| a member's control process               | `member`, `groups`, `migration`   |
| a host node's or an edge's               | `nonvoting`, and `host` or `edge` |

Exports are imported lazily, so that the data process does not load gRPC and protobuf.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.core.parsing.values import parse_size
    from kvorum.node.config import NodeConfig, load_config
    from kvorum.node.main import run
    from kvorum.node.member.server import Node

__all__ = ["Node", "NodeConfig", "load_config", "parse_size", "run"]

_MODULES: Final = {
    "Node": "kvorum.node.member.server",
    "NodeConfig": "kvorum.node.config",
    "load_config": "kvorum.node.config",
    "parse_size": "kvorum.core.parsing.values",
    "run": "kvorum.node.main",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
