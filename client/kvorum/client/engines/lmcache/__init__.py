"""Plugins for LMCache; see docs/guides/lmcache.md.

`KvorumL2Adapter` is for `lmcache server`, and `KvorumConnectorAdapter` for in-process mode. Each is
imported on first use, because they load different parts of LMCache.
"""

from __future__ import annotations

import importlib
from typing import Final

_MODULES: Final = {"KvorumConnectorAdapter": "remote", "KvorumL2Adapter": "l2"}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)
