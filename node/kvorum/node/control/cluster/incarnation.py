"""Chooses a node's incarnation, which must exceed that of every earlier run.

It is the time, unless an earlier run had a clock that was ahead. The state directory therefore
keeps the latest one.

A cluster's incarnation is that of the node that bootstrapped it. The control group stores it as a
policy.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from kvorum.system.files import errno_name, read_checksummed, write_checksummed

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "incarnation"
"""File name in the state directory."""
CLUSTER_POLICY: Final = "cluster/incarnation"
_MAGIC: Final = b"KVN1"
_SIZE_BYTES: Final = 8


def new_incarnation(unix_ns: int, after: int = 0) -> int:
    """Return the time with about 1 ms resolution, or the successor of `after` if that is later."""
    return max(unix_ns >> 20, after + 1)


def encode_incarnation(incarnation: int) -> bytes:
    """Return the stored form of an incarnation."""
    return incarnation.to_bytes(_SIZE_BYTES, "little")


def decode_incarnation(data: bytes) -> int:
    """Decode a stored incarnation; 0 if `data` is empty."""
    return int.from_bytes(data, "little")


def load_incarnation(directory: Path) -> int:
    """Return the incarnation of the last run; 0 if it is unknown."""
    try:
        data = read_checksummed(directory / FILE, _MAGIC)
    except OSError as error:
        _LOG.warning("cannot read the last incarnation: %s", errno_name(error))
        return 0
    return decode_incarnation(data or b"")


def save_incarnation(directory: Path, incarnation: int) -> None:
    """Record a run. A full disk must not keep the node from starting, so failures are logged."""
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_checksummed(directory / FILE, _MAGIC, encode_incarnation(incarnation))
    except OSError as error:
        _LOG.warning("cannot record the incarnation: %s", errno_name(error))
