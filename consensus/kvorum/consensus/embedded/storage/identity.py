"""Who a replica is, for as long as its disk lives.

A replica is born once: it draws an incarnation, begins its log, and then writes its identity.
Its peers note that incarnation for good, so that a disk that is lost, or swapped with another
one's, is noticed: without its memory of votes and entries, a voter may not speak under its name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from kvorum.consensus.embedded.ports import Append, Rename, Sync, SyncDirectory, Unlink
from kvorum.consensus.embedded.settings import FORMAT_VERSION
from kvorum.consensus.embedded.storage import wal
from kvorum.consensus.embedded.storage.wal_format import (
    BLOCK_HEADER_BYTES,
    VoterState,
    block,
    body_at,
)
from kvorum.consensus.errors import IdentityError

if TYPE_CHECKING:
    from kvorum.consensus.embedded.ports import Disk, RandomSource
    from kvorum.consensus.embedded.settings import EmbeddedSettings

NAME: Final = "identity"
_SCRATCH: Final = "identity.tmp"
_INCARNATION_BITS: Final = 62


class Identity(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True):
    """What the file says; `voters` are sorted."""

    version: int
    cluster: str
    group: str
    node: str
    voters: tuple[str, ...]
    incarnation: int

    @property
    def owner(self) -> wal.WalOwner:
        """Whose log it is."""
        return wal.WalOwner(self.cluster, self.group, self.node, self.incarnation)


_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(Identity)


def establish(settings: EmbeddedSettings, disk: Disk, chance: RandomSource) -> Identity:
    """Return who this replica is; bear it if its disk is empty.

    Raises:
        IdentityError: the disk is another one's, or has a log and no identity.
        DiskFullError, DiskFailedError: see `Disk`.
    """
    names = disk.names()
    if NAME in names:
        return _load(settings, disk)
    first = wal.segment_name(1)
    strange = set(names) - {_SCRATCH, wal.SCRATCH, first}
    if strange or (first in names and not wal.is_unused(disk.read(first, 0, disk.size(first)))):
        raise IdentityError(
            f"the disk has no {NAME}, and is not empty: {names[:10]}",
            field=NAME,
            limit="all files of one replica, or none",
        )
    for name in names:  # what a crash left of an earlier birth, before anybody heard of it
        disk.run([Unlink(name)])
    identity = Identity(
        FORMAT_VERSION,
        settings.cluster,
        settings.group,
        settings.node,
        tuple(sorted(settings.voters)),
        chance.getrandbits(_INCARNATION_BITS) + 1,
    )
    standing = VoterState.JOINING if settings.rejoin else VoterState.NEWBORN
    if len(settings.voters) == 1:
        standing = VoterState.MEMBER  # there is nobody who would have to accept it
    wal.create(disk, identity.owner, standing, chance.getrandbits(_INCARNATION_BITS))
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
        raise IdentityError(f"{NAME} is damaged", field=NAME)
    try:
        found = _decoder.decode(body)
    except msgspec.MsgspecError as error:
        raise IdentityError(f"{NAME} makes no sense: {error}", field=NAME) from error
    for what, here, wanted in (
        ("format", found.version, FORMAT_VERSION),
        ("cluster", found.cluster, settings.cluster),
        ("group", found.group, settings.group),
        ("node", found.node, settings.node),
        ("voters", found.voters, tuple(sorted(settings.voters))),
    ):
        if here != wanted:
            raise IdentityError(
                f"the disk has {what} {here!r} and the settings say {wanted!r}",
                field=f"consensus.{what}",
                limit=f"{here!r}, as long as this disk is used",
            )
    return found
