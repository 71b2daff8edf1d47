"""Keeps the owner of a strong block in its manifest, and finds the blocks of an owner.

The manifest's `group` is 0 without an owner, and otherwise has the user's tag. The salt's tag is
then the first half of its write ID, whose other half is random.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Container
from typing import Final

from kvorum.consensus.machines.shard.manifests import PARTS, WRITE_ID_BYTES, Manifest, split_key
from kvorum.core.owners import pack_owner, tags_of, unpack_owner
from kvorum.node.member.strong.context import StrongContext
from kvorum.v1 import common_pb2

_TAG_BYTES: Final = 8
_NO_USER: Final = 1
"""The `group` of a block that has only a salt. No user's tag is that small."""


def new_write_id(owner: bytes = b"") -> bytes:
    """Return a unique write ID for a block with this owner."""
    if not owner:
        return os.urandom(WRITE_ID_BYTES)
    salt, _ = unpack_owner(owner)
    return salt.to_bytes(_TAG_BYTES, "little") + os.urandom(WRITE_ID_BYTES - _TAG_BYTES)


def group_of(owner: bytes) -> int:
    """Return the manifest's `group` for a block with this owner."""
    _, user = unpack_owner(owner)
    return user or (_NO_USER if owner else 0)


def owner_of(manifest: Manifest) -> bytes:
    """Return the owner of a block."""
    if not manifest.group:
        return b""
    salt = int.from_bytes(manifest.write_id[:_TAG_BYTES], "little")
    return pack_owner(salt, 0 if manifest.group == _NO_USER else manifest.group)


async def blocks_with(
    context: StrongContext, namespaces: Container[int], tag: int
) -> AsyncGenerator[tuple[int, common_pb2.BlockRef], None]:
    """Yield the namespace and the name of each of this shard's blocks that an erasure covers."""
    for part in range(PARTS):
        manifests = context.group.machine.manifests  # a snapshot may replace it meanwhile
        for key in manifests.containing(part, _needle(tag)):
            number, block_key = split_key(key)
            found = manifests.find(key) if number in namespaces else None
            if found is not None and tag in tags_of(owner_of(found)):
                yield number, common_pb2.BlockRef(key=block_key, slot=found.slot)
        await asyncio.sleep(0)


def _needle(tag: int) -> bytes:
    """Return bytes that the record of every covered block has: the tag without a conversation."""
    return tag.to_bytes(_TAG_BYTES, "little")[2:]
