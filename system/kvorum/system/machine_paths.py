"""Where `kvorum install` puts what clients and commands on its machine look for."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from kvorum.system.local_peers import SOCKET_DIRECTORY

CONFIG: Final = Path("/etc/kvorum")
ENGINE_BUNDLE: Final = CONFIG / "engine/bundle"
ENGINE_DIRECTORY: Final = Path("/run/kvorum-engine")
"""An engine's container mounts it as `SOCKET_DIRECTORY`. It has the sockets and the bundle.

It is separate because the containers of other tenants mount `SOCKET_DIRECTORY` itself.
"""
MOUNTED_BUNDLE: Final = SOCKET_DIRECTORY / ENGINE_BUNDLE.name


def owns_engine_directory() -> bool:
    """Return whether this process is an installed node, which serves containers there."""
    try:
        return ENGINE_DIRECTORY.lstat().st_uid == os.geteuid()
    except OSError:
        return False


def relay_name(port: int) -> str:
    """Return the name of the socket that leads to a node's port on loopback."""
    return f"port{port}.sock"
