"""Ties a host node's `state_dir`, and with it the blocks on its drives, to one cluster."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.control.cluster import state as member_state
from kvorum.node.control.cluster.incarnation import encode_incarnation
from kvorum.system.files import read_checksummed, sync_path, write_checksummed

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "host"
_MAGIC: Final = b"KVH1"
_OF_CLUSTER: Final = ("deletes.*", "overwrites.*", "cursors", "pins*")
"""The data process empties the drives if it finds no log of deletes."""


def claim_state(directory: Path, cluster: member_state.RedactedState) -> None:
    """Discard the state of another cluster, or of this one before it was rebuilt.

    Raises:
        InvalidArgumentError: the directory is unusable, or belongs to a member.
    """
    identity = cluster.bootstrap.digest() + encode_incarnation(cluster.incarnation)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (directory / member_state.FILE).exists():
            raise InvalidArgumentError(
                f"{directory} has the state of a member",
                field="state_dir",
                hint="give the host node a directory of its own",
            )
        known = read_checksummed(directory / FILE, _MAGIC)
        if known == identity:
            return
        if known is not None:
            _LOG.warning("discarding the blocks of another or an earlier cluster")
        for pattern in _OF_CLUSTER:
            for path in directory.glob(pattern):
                path.unlink()
        sync_path(directory)
        write_checksummed(directory / FILE, _MAGIC, identity)
    except OSError as error:
        raise InvalidArgumentError(
            f"cannot use {directory}: {error.strerror}",
            field="state_dir",
            hint="state_dir must be a writable directory",
        ) from error
