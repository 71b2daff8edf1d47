"""Block keys: a SHA3-512 chain over the fingerprint and the token ids.

    H0 = SHA3-512(canonical fingerprint || tenant salt)
    Hi = SHA3-512(H(i-1) || token ids of block i as little-endian uint32 || key extras of block i)

Hi identifies block i and the whole prefix before it, in every process: it depends on neither
Python's hash seed nor the tokens' integer type. See docs/reference/keys.md and
`tests/vectors/keys.json`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.extras import KeyExtras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.validation import check_name
from kvorum.native import accelerated

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

    from kvorum.core.tokens import Tokens

SECRET_BYTES: Final = 32
SALT_BYTES: Final = 32
_ID_BYTES: Final = 4
_SALT_MAGIC: Final = b"kvorum.tenant-salt.v1\0"

HashBlocks: TypeAlias = "Callable[[bytes, bytes, int, tuple[bytes, ...]], tuple[bytes, ...]]"
"""`hash_blocks`, or a cache in front of it."""


def tenant_salt(cluster_secret: bytes, tenant: str) -> bytes:
    """Return the 32-byte salt that separates a tenant's keys from those of other tenants.

    Raises:
        InvalidArgumentError: the secret is not 32 bytes, or `tenant` is not a valid name.
    """
    _check_bytes(cluster_secret, "cluster_secret", SECRET_BYTES)
    name = check_name(tenant, "tenant").encode()
    return hashlib.sha3_256(_SALT_MAGIC + cluster_secret + b"\0" + name).digest()


def named_block_key(namespace: str, name: str) -> bytes:
    """Return the key of the block that holds a named value on the eventual tier."""
    return hashlib.sha3_512(f"{namespace}\0{name}".encode()).digest()


def named_slot(namespace: str, name: str) -> int:
    """Return the slot, 0 to 16,383, of a named value of a namespace."""
    return slot_of(named_block_key(namespace, name))


def slot_of(segment_key: bytes) -> int:
    """Return the slot, 0 to 16,383, of the segment whose first block has this key."""
    return segment_key[0] << 6 | segment_key[1] >> 2


class Chain(NamedTuple):
    """The keys of a prompt's full blocks.

    Attributes:
        root: H0, 64 bytes.
        keys: H1 to Hn; a final partial block has no key.
        block_tokens: tokens per block.
        tokens: the prompt's length, including a partial block.
        independent: each block is the first of its own chain; see `OpaqueKeys`.
    """

    root: bytes
    keys: tuple[bytes, ...]
    block_tokens: int
    tokens: int
    independent: bool = False

    @property
    def blocks_per_segment(self) -> int:
        """Blocks that share one slot."""
        return blocks_per_segment(self.block_tokens)

    @property
    def prompt_id(self) -> bytes:
        """The key of the last block that ends within the first 1,024 tokens.

        This is the first key if blocks are longer than that, and H0 without a full block.
        """
        blocks = min(max(limits.PROMPT_ID_TOKENS // self.block_tokens, 1), len(self.keys))
        return self.keys[blocks - 1] if blocks else self.root

    def parent(self, index: int) -> bytes:
        """Return the key before block `index`; H0 for the first."""
        return self.keys[index - 1] if index and not self.independent else self.root

    def slot(self, index: int) -> int:
        """Return the slot of block `index`: that of its segment's first block."""
        return slot_of(self.keys[index - index % self.blocks_per_segment])

    def slots(self) -> list[int]:
        """Return the slot of every block, in order."""
        size, slots = self.blocks_per_segment, list[int]()
        for key in self.keys[::size]:
            slots += [slot_of(key)] * size
        return slots[: len(self.keys)]


@dataclass(frozen=True, slots=True)
class OpaqueKeys:
    """Blocks that the caller names by bytes instead of tokens.

    The fingerprint's `block_tokens` must be `limits.SEGMENT_TOKENS`, which gives each its own slot.

    Attributes:
        names: one name per block.
        size: the tokens that the blocks stand for; used for budgets and statistics.
        independent: False if the blocks are a prompt's, in order. A lookup then ends at the first
            missing one, and eviction takes the last one first.
    """

    names: Sequence[bytes]
    size: int
    independent: bool = True

    def chain(self, root: bytes) -> Chain:
        """Return the block keys, SHA3-512(H0 || name)."""
        sha3 = hashlib.sha3_512
        keys = tuple([sha3(root + name).digest() for name in self.names])
        return Chain(root, keys, limits.SEGMENT_TOKENS, self.size, self.independent)


@dataclass(frozen=True, slots=True)
class KnownKeys:
    """A prompt whose block keys were computed earlier.

    With `slots`, one for each key, they are any blocks, which can be described or deleted.
    """

    keys: tuple[bytes, ...]
    block_tokens: int
    slots: tuple[int, ...] = ()

    @property
    def size(self) -> int:
        """The tokens in its blocks."""
        return len(self.keys) * self.block_tokens

    def chain(self, root: bytes) -> Chain:
        """Return the keys as a chain."""
        return Chain(root, self.keys, self.block_tokens, self.size)


def blocks_per_segment(block_tokens: int) -> int:
    """Return how many blocks of this size a segment of at most 2,048 tokens holds.

    A longer block, such as a long row of vLLM's connector, is a segment by itself.
    """
    return limits.SEGMENT_TOKENS // block_tokens or 1


def root_key(fingerprint: Fingerprint, salt: bytes) -> bytes:
    """Return H0.

    Raises:
        InvalidArgumentError: the salt is not 32 bytes.
    """
    _check_bytes(salt, "salt", SALT_BYTES)
    return hashlib.sha3_512(fingerprint.canonical() + salt).digest()


def _check_bytes(value: object, field: str, size: int) -> None:
    """Check a secret without including it in the error."""
    if not isinstance(value, bytes) or len(value) != size:
        raise InvalidArgumentError(
            f"{field} has the wrong type or length", field=field, limit=f"{size} bytes"
        )


def chain(
    fingerprint: Fingerprint, salt: bytes, tokens: Tokens, extras: KeyExtras | None = None
) -> Chain:
    """Return the keys of every full block of `tokens`.

    Raises:
        InvalidArgumentError: see `kvorum.core.tokens.token_array` and `root_key`.
        TooLargeError: see `token_array`.
    """
    from kvorum.core.tokens import token_array  # noqa: PLC0415  # keeps NumPy out of nodes

    return chain_from(
        root_key(fingerprint, salt), fingerprint.block_tokens, token_array(tokens), extras
    )


def chain_from(
    root: bytes, block_tokens: int, tokens: npt.NDArray[np.uint32], extras: KeyExtras | None = None
) -> Chain:
    """Return the chain from `root` for an array returned by `token_array`."""
    return chain_of(root, block_tokens, tokens.tobytes(), extras)


@accelerated()
def hash_blocks(
    parent: bytes, ids: bytes, block_bytes: int, suffixes: tuple[bytes, ...]
) -> tuple[bytes, ...]:
    """Return the keys of the full blocks in `ids`. `suffixes` has the extras of the first ones."""
    keys = []
    for at in range(len(ids) // block_bytes):
        block = ids[at * block_bytes : (at + 1) * block_bytes]
        suffix = suffixes[at] if at < len(suffixes) else b""
        parent = hashlib.sha3_512(parent + block + suffix).digest()
        keys.append(parent)
    return tuple(keys)


def chain_of(
    root: bytes,
    block_tokens: int,
    ids: bytes,
    extras: KeyExtras | None = None,
    hash_segment: HashBlocks = hash_blocks,
) -> Chain:
    """Return the chain from `root` for token ids packed as little-endian uint32."""
    block_bytes = _ID_BYTES * block_tokens
    segment_bytes = blocks_per_segment(block_tokens) * block_bytes
    suffixes = _segment_suffixes(extras, block_tokens) if extras else {}
    whole = ids[: len(ids) - len(ids) % block_bytes]
    keys: list[bytes] = []
    parent = root
    for begin in range(0, len(whole), segment_bytes):
        segment = whole[begin : begin + segment_bytes]
        keys += hash_segment(parent, segment, block_bytes, suffixes.get(len(keys), ()))
        parent = keys[-1]
    return Chain(root, tuple(keys), block_tokens, len(ids) // _ID_BYTES)


def _segment_suffixes(extras: KeyExtras, block_tokens: int) -> dict[int, tuple[bytes, ...]]:
    """Return the `suffixes` for `hash_blocks`, by the index of a segment's first block."""
    size = blocks_per_segment(block_tokens)
    segments: dict[int, tuple[bytes, ...]] = {}
    for index, suffix in sorted(extras.suffixes(block_tokens).items()):
        first = index - index % size
        earlier = segments.get(first, ())
        segments[first] = (*earlier, *[b""] * (index - first - len(earlier)), suffix)
    return segments
