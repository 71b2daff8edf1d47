"""The directory of which host has which block; see docs/design/hosts.md.

A large fleet has hundreds of millions of blocks, so a location is 8 bytes in a byte array, not an
object: 48 bits of the block's id, and the 16-bit number of a *listing*, the blocks of one host.
Two blocks with the same id cost a needless request, never a wrong byte.
"""

from __future__ import annotations

import hashlib
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from kvorum.core.errors import InvalidArgumentError, OverloadedError

HOSTS_MAX: Final = 4_096
IDS_MAX: Final = 32_768
"""Added ids in one request, and removed ones."""
ENTRY_BYTES: Final = 10
"""Memory for each location, with the unused ends of the arrays."""

_ID_BYTES: Final = 8
_TAG_BYTES: Final = 6
_TAG_BITS: Final = 8 * _TAG_BYTES
_TAG_MASK: Final = (1 << _TAG_BITS) - 1
_SLOT_SHIFT: Final = 50
_LISTINGS_MAX: Final = 1 << 16
_BUCKET_ENTRIES: Final = 128
"""The mean in a full directory. A bucket is searched linearly."""
_BUCKET_BYTES_MAX: Final = 2 * HOSTS_MAX * _ID_BYTES
_CANDIDATES_MAX: Final = 8
_SWEPT_SHARE: Final = 1 / 8


def location_ids(tenant: str, namespace: str, created: int, keys: Iterable[bytes]) -> list[int]:
    """Return the ids of blocks. `created` gives an invalidated namespace new ones."""
    name = f"{tenant}\0{namespace}\0{created}".encode()
    salt = int.from_bytes(hashlib.blake2b(name, digest_size=_ID_BYTES).digest(), "little")
    return [int.from_bytes(key[_ID_BYTES : 2 * _ID_BYTES], "little") ^ salt for key in keys]


def location_slot(block_id: int) -> int:
    """Return the slot whose shard keeps a block's locations."""
    return block_id >> _SLOT_SHIFT


def pack_ids(ids: Iterable[int]) -> bytes:
    """Return the wire form of ids."""
    return array("Q", ids).tobytes()


def unpack_ids(data: bytes, field: str) -> Sequence[int]:
    """Parse the wire form of ids, or raise `InvalidArgumentError`."""
    if len(data) % _ID_BYTES or len(data) > IDS_MAX * _ID_BYTES:
        limit = f"up to {IDS_MAX} ids of {_ID_BYTES} bytes"
        raise InvalidArgumentError(f"{field} has {len(data)} bytes", field=field, limit=limit)
    return array("Q", data)


class Directory:
    """The locations of one shard.

    Invariant: a listing's number is reused only after `sweep` has removed all its entries.

    Attributes:
        entries: the locations, including those of closed listings.
        entries_max: the number from which a new location replaces the oldest of its bucket.
        dropped: the locations that were replaced in that way.
    """

    def __init__(self, bytes_max: int) -> None:
        self.entries_max = max(bytes_max // ENTRY_BYTES, 1)
        self.entries = 0
        self.dropped = 0
        self._buckets: list[bytearray] = []
        self._counts: dict[int, int] = {}  # entries by listing
        self._closed: set[int] = set()
        self._free: deque[int] = deque()
        self._next_bucket = 0

    def open(self) -> int:
        """Start a listing and return its number, or raise `OverloadedError`."""
        if not self._buckets:  # most clusters have no hosts
            count = self.entries_max // _BUCKET_ENTRIES | 1
            self._buckets = [bytearray() for _ in range(count)]
        if len(self._counts) == _LISTINGS_MAX:
            raise OverloadedError("too many listings", field="listing", limit=str(_LISTINGS_MAX))
        listing = self._free.popleft() if self._free else len(self._counts)
        self._counts[listing] = 0
        return listing

    def close(self, listing: int) -> None:
        """End a listing. Queries must ignore it from now on."""
        self._closed.add(listing)
        self._free_empty()

    def add(self, listing: int, ids: Iterable[int]) -> None:
        """Add blocks to an open listing, unless it has them."""
        for block_id in ids:
            bucket, entry = self._bucket(block_id), _entry(block_id, listing)
            if entry in bucket:
                continue
            bucket += entry
            self._counts[listing] += 1
            self.entries += 1
            if self.entries > self.entries_max or len(bucket) > _BUCKET_BYTES_MAX:
                self._delete(bucket, 0)
                self.dropped += 1

    def remove(self, listing: int, ids: Iterable[int]) -> None:
        """Remove blocks from an open listing, if it has them."""
        for block_id in ids:
            bucket = self._bucket(block_id)
            offset = bucket.find(_entry(block_id, listing))
            if offset % _ID_BYTES == 0:
                self._delete(bucket, offset)

    def has(self, listing: int, block_id: int) -> bool:
        """Return whether an open listing has a block."""
        return _entry(block_id, listing) in self._bucket(block_id)

    def holders(self, block_id: int) -> Iterator[int]:
        """Yield the listings that have a block. The latest is first: it is likely in memory."""
        if not self._buckets:
            return
        bucket, tag = self._bucket(block_id), _entry(block_id, 0)[:_TAG_BYTES]
        offset = len(bucket)
        while (offset := bucket.rfind(tag, 0, offset)) >= 0:
            if offset % _ID_BYTES == 0:
                yield _listing_at(bucket, offset)

    def furthest(self, ids: Sequence[int], is_usable: Callable[[int], bool]) -> int | None:
        """Return the usable listing that has the first of a prompt's blocks, and the deepest."""
        best = None
        for block_id in ids:
            if best is not None and self.has(best, block_id):
                continue
            candidates = islice(filter(is_usable, self.holders(block_id)), _CANDIDATES_MAX)
            found = next((one for one in candidates if self.has(one, ids[0])), None)
            if found is None:
                break
            best = found
        return best

    @property
    def needs_sweep(self) -> bool:
        """Whether closed listings take enough memory or numbers, or a pass has begun."""
        if not self._closed:
            return False
        if self._next_bucket or len(self._closed) > HOSTS_MAX or self.entries >= self.entries_max:
            return True
        return sum(map(self._counts.__getitem__, self._closed)) > _SWEPT_SHARE * self.entries

    def sweep(self, entries_max: int) -> None:
        """Remove the entries of closed listings among about `entries_max` further ones."""
        while entries_max > 0:
            bucket = self._buckets[self._next_bucket]
            listings = array("H", bucket)[_TAG_BYTES // 2 :: _ID_BYTES // 2]
            for at in reversed(range(len(listings))):
                if listings[at] in self._closed:
                    self._delete(bucket, at * _ID_BYTES)
            entries_max -= len(listings) + _CANDIDATES_MAX  # an empty bucket takes time too
            self._next_bucket = (self._next_bucket + 1) % len(self._buckets)
            if not self._next_bucket:
                break
        self._free_empty()

    def _bucket(self, block_id: int) -> bytearray:
        return self._buckets[block_id % len(self._buckets)]

    def _delete(self, bucket: bytearray, offset: int) -> None:
        self._counts[_listing_at(bucket, offset)] -= 1
        self.entries -= 1
        del bucket[offset : offset + _ID_BYTES]

    def _free_empty(self) -> None:
        for listing in [one for one in self._closed if not self._counts[one]]:
            self._closed.remove(listing)
            del self._counts[listing]
            self._free.append(listing)
        if not self._closed:
            self._next_bucket = 0


def _entry(block_id: int, listing: int) -> bytes:
    return (block_id & _TAG_MASK | listing << _TAG_BITS).to_bytes(_ID_BYTES, "little")


def _listing_at(bucket: bytearray, offset: int) -> int:
    return bucket[offset + _TAG_BYTES] | bucket[offset + _TAG_BYTES + 1] << 8
