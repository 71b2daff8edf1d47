"""Whose data a block is: hashes of its request's cache salt, user and conversation.

An *owner* is 16 bytes, or empty for a block without one. It has two little-endian words:

    salt tag 64 bits; 0 without a salt
    user tag 48 bits | conversation 16 bits, never 0; all 0 without a user

An erasure names one *tag*: a salt's, a user's, or a user's with a conversation. An engine appends
the owner to the writer name of its stores, and the block keeps it in every copy.
"""

from __future__ import annotations

import hashlib
import re
import struct
from typing import Final

PROTOCOL_LEVEL: Final = 2
"""The level from which nodes keep owners."""
OWNER_BYTES: Final = 16
CONVERSATION_MASK: Final = 0xFFFF
USER_MASK: Final = (1 << 64) - 1 - CONVERSATION_MASK

_WORDS: Final = struct.Struct("<QQ")
_SUFFIX: Final = "+owner-"
_HEX: Final = re.compile(f"[0-9a-f]{{{2 * OWNER_BYTES}}}")


def salt_tag(name: str) -> int:
    """Return the tag of a cache salt, given a name for it."""
    return _hash(name, b"salt") or 1


def user_tag(user: str, conversation: str = "") -> int:
    """Return the tag of a user, or of one of the user's conversations, given names for them."""
    tag = _hash(user, b"user") & USER_MASK or CONVERSATION_MASK + 1
    if conversation:
        tag |= _hash(conversation, b"conversation") % CONVERSATION_MASK + 1
    return tag


def pack_owner(salt: int, user: int) -> bytes:
    """Return the owner with these tags, of which either may be 0."""
    return _WORDS.pack(salt, user) if salt or user else b""


def unpack_owner(owner: bytes) -> tuple[int, int]:
    """Return an owner's salt tag and user tag."""
    return _WORDS.unpack(owner) if owner else (0, 0)


def tags_of(owner: bytes) -> set[int]:
    """Return the tags whose erasure covers a block with this owner."""
    salt, user = unpack_owner(owner)
    return {salt, user, user & USER_MASK} - {0}


def with_owner(writer: str, owner: bytes) -> str:
    """Return the writer name that gives a store this owner."""
    return f"{writer}{_SUFFIX}{owner.hex()}" if owner else writer


def split_writer(writer: str) -> tuple[str, bytes]:
    """Return the arguments of `with_owner`."""
    name, _, digits = writer.rpartition(_SUFFIX)
    if name and _HEX.fullmatch(digits):
        return name, pack_owner(*unpack_owner(bytes.fromhex(digits)))
    return writer, b""


def _hash(name: str, kind: bytes) -> int:
    digest = hashlib.blake2b(name.encode(), digest_size=8, person=kind).digest()
    return int.from_bytes(digest, "little")
