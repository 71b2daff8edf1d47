"""The conditions under which a running node refuses clients or is about to."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

CONDITIONS: Final = {
    "disk_low": "the disk of the state directory is almost full",
    "certificate_expired": "the TLS certificate or its CA has expired",
    "descriptors_low": "almost no file descriptors are left",
    "connections_full": "client connections are being closed to stay within the limit",
    "strong_full": "the strong tier is full",
}
"""Descriptions by the name of a status counter, which is 1 while the condition holds."""
SMALLER_PEER: Final = "a smaller peer cannot hold all blocks"
"""Starts the only reason against stopping a node that waiting does not remove."""
LOCKED_MEMORY_HINT: Final = "RDMA needs `ulimit -l unlimited`, or IPC_LOCK in a container"


def active_conditions(counters: Mapping[str, int]) -> list[str]:
    """Return the descriptions of the conditions that hold, given a node's status counters."""
    return [text for name, text in CONDITIONS.items() if counters.get(name)]
