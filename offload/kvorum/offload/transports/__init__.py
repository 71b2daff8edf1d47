"""One-sided transports: plug-ins, such as RDMA, through which clients read a node's arena.

docs/guides/transports.md explains how to use and write one.
"""

from kvorum.offload.transports.protocol import (
    INTERFACE_VERSION,
    READ_BYTES_MAX,
    READ_RANGES_MAX,
    Reader,
    Region,
    Registration,
    Transport,
)
from kvorum.offload.transports.registry import GROUP, load

__all__ = [
    "GROUP",
    "INTERFACE_VERSION",
    "READ_BYTES_MAX",
    "READ_RANGES_MAX",
    "Reader",
    "Region",
    "Registration",
    "Transport",
    "load",
]
