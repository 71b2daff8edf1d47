"""The identity file, which ties a replica's name to one incarnation of its disk.

On first start a replica draws an incarnation, creates its WAL and then writes this file. Peers
record the incarnation durably, so a lost or swapped disk is detected. A voter that has lost its
votes and entries must not continue under the same identity.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvorum.consensus.embedded.ports import (
    Append,
    Disk,
    RandomSource,
    Rename,
    Sync,
    SyncDirectory,
    Unlink,
)
from kvorum.consensus.embedded.settings import FORMAT_VERSION, EmbeddedSettings
from kvorum.consensus.embedded.storage import wal
from kvorum.consensus.embedded.storage.wal_format import (
    BLOCK_HEADER_BYTES,
    VoterState,
    block,
    body_at,
)
from kvorum.consensus.errors import IdentityError

NAME: Final = "identity"
_SCRATCH: Final = "identity.tmp"
_INCARNATION_BITS: Final = 62


class Identity(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """Contents of the identity file. `voters` is sorted."""

    version: int
    cluster: str
    group: str
    node: str
    voters: tuple[str, ...]
    incarnation: int

    @property
    def owner(self) -> wal.WalOwner:
        """The owner recorded in this replica's WAL segments."""
        return wal.WalOwner(self.cluster, self.group, self.node, self.incarnation)


_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(Identity)


def load_or_create(settings: EmbeddedSettings, disk: Disk, rng: RandomSource) -> Identity:
    """Load the replica's identity, or create one on an empty disk."""
    names = disk.names()
    if NAME in names:
        return _load(settings, disk)
    first = wal.segment_name(1)
    unexpected = set(names) - {_SCRATCH, wal.SCRATCH, first}
    if unexpected or (first in names and not wal.is_unused(disk.read(first, 0, disk.size(first)))):
        raise IdentityError(
            f"the directory has no {NAME} file but is not empty: {names[:10]}",
            field=NAME,
            hint="restore all of the replica's files, or start with an empty directory",
        )
    for name in names:  # left by a crash during an earlier bootstrap, before any peer saw it
        disk.run([Unlink(name)])
    identity = Identity(
        FORMAT_VERSION,
        settings.cluster,
        settings.group,
        settings.node,
        tuple(sorted(settings.voters)),
        rng.getrandbits(_INCARNATION_BITS) + 1,
    )
    voter_state = VoterState.JOINING if settings.rejoin else VoterState.BOOTSTRAPPING
    if len(settings.voters) == 1:
        voter_state = VoterState.MEMBER  # no peer has to accept it
    wal.create(disk, identity.owner, voter_state, rng.getrandbits(_INCARNATION_BITS))
    disk.run(
        [
            Append(_SCRATCH, block(0, 0, _encode(identity))),
            Sync(_SCRATCH),
            Rename(_SCRATCH, NAME),
            SyncDirectory(),
        ]
    )
    return identity


def _load(settings: EmbeddedSettings, disk: Disk) -> Identity:
    data = disk.read(NAME, 0, disk.size(NAME))
    body = body_at(memoryview(data), 0, 0, 0)
    if body is None or len(body) + BLOCK_HEADER_BYTES != len(data):
        raise IdentityError(f"the {NAME} file is corrupt", field=NAME)
    try:
        found = _decoder.decode(body)
    except msgspec.MsgspecError as error:
        raise IdentityError(f"cannot decode the {NAME} file: {error}", field=NAME) from error
    for setting, on_disk, wanted in (
        ("format", found.version, FORMAT_VERSION),
        ("cluster", found.cluster, settings.cluster),
        ("group", found.group, settings.group),
        ("node", found.node, settings.node),
        ("voters", found.voters, tuple(sorted(settings.voters))),
    ):
        if on_disk != wanted:
            raise IdentityError(
                f"{setting} mismatch: the disk has {on_disk!r}, the settings have {wanted!r}",
                field=f"consensus.{setting}",
                hint=f"{setting} cannot change while this disk is in use",
            )
    return found
