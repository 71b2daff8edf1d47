"""A host node's defaults, where they differ from a member's."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Final

from kvorum.node.config import NodeConfig, load_config
from kvorum.node.control.memory_budget import RESIDENT_BYTES, bound_bytes

_STAGING_BYTES_MIN: Final = 256 << 20
_STAGING_BYTES_MAX: Final = 8 << 30
"""Enough for the largest areas on six connections of each of eight ranks."""
_STAGING_BYTES_KEPT: Final = 2 << 30
"""A tight `memory_limit` lowers the default only to this."""
_STAGING_SHARES: Final = 32


def host_config(
    flags: Mapping[str, object], environment: Mapping[str, str], toml_text: str
) -> NodeConfig:
    """Like `load_config`, with a host node's defaults."""
    defaults: dict[str, object] = {"name": socket.gethostname().lower()}
    config = load_config(flags, environment, toml_text, defaults | {"staging_max": 0})
    most_bytes = _STAGING_BYTES_MAX
    if config.memory_limit:
        # What staging takes of the limit is no longer available for the clients' connections.
        spare_bytes = config.memory_limit - bound_bytes(config) - RESIDENT_BYTES
        most_bytes = min(most_bytes, max(spare_bytes, _STAGING_BYTES_KEPT))
    share_bytes = max(config.memory // _STAGING_SHARES, _STAGING_BYTES_MIN)
    defaults["staging_max"] = min(share_bytes, most_bytes)
    return load_config(flags, environment, toml_text, defaults)
