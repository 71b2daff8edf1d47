"""Ties a host node's `state_dir`, and with it the blocks on its drives, to one cluster."""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster import state as member_state
from kvorum.node.control.cluster.incarnation import encode_incarnation
from kvorum.node.runtime.storage.state_errors import unusable_state
from kvorum.system.files import read_checksummed, sync_path, write_checksummed

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "host"
_NAMED_FILE: Final = "host_cluster"
"""The content of `FILE`, and then the cluster's name. Releases up to 0.7.0 wrote none."""
_MAGIC: Final = b"KVH1"
_OF_CLUSTER: Final = ("deletes.*", "overwrites.*", "cursors*", "pins*")
"""The data process empties the drives if it finds no log of deletes."""


def claim_state(config: NodeConfig, cluster: member_state.RedactedState) -> None:
    """Discard the state of a cluster that this one replaces, which is one with the same name.

    Raises:
        InvalidArgumentError: the directory is unusable, belongs to a member, or has the drives of
            a cluster with another name.
    """
    directory, name = config.state_folder, cluster.map.cluster
    identity = cluster.bootstrap.digest() + encode_incarnation(cluster.incarnation)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (directory / member_state.FILE).exists():
            raise InvalidArgumentError(
                f"{directory} has the state of a member",
                field="state_dir",
                hint="give the host node a directory of its own",
            )
        named = read_checksummed(directory / _NAMED_FILE, _MAGIC) or b""
        known = read_checksummed(directory / FILE, _MAGIC) or named[: len(identity)]
        if known != identity:
            _check_name(config, named[len(identity) :].decode() or name, name)
            if known:
                _LOG.warning("discarding the blocks of another or an earlier cluster")
            _replace_state(directory, identity)
    except OSError as error:
        raise unusable_state(directory, error) from error
    if named != identity + name.encode():
        with contextlib.suppress(OSError):  # a full disk must not keep the node from starting
            write_checksummed(directory / _NAMED_FILE, _MAGIC, identity + name.encode())


def _check_name(config: NodeConfig, stored: str, joined: str) -> None:
    if stored != joined and config.cold_dir and not config.discard_drives:
        raise InvalidArgumentError(
            f"{config.state_folder} and its drives belong to the cluster {stored}, not {joined}",
            field="state_dir",
            hint="correct --join, or pass --discard-drives=true to empty the drives",
        )


def _replace_state(directory: Path, identity: bytes) -> None:
    for pattern in _OF_CLUSTER:
        for path in directory.glob(pattern):
            path.unlink()
    sync_path(directory)
    write_checksummed(directory / FILE, _MAGIC, identity)
