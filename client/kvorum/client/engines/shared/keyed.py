"""`KeyedStore`: KV for engines that address it by opaque keys instead of tokens.

A value is stored as pieces of up to `PIECE_BYTES`, each a block with a trailer:

    layout   8 bytes   digest of the caller's description of the value's layout
    write    8 bytes   random for each put of several pieces, so that two puts never mix; else 0
    padding            first piece only: a byte per further piece, so a lookup learns their number
"""

from __future__ import annotations

import hashlib
import logging
import math
import os
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import lru_cache, partial
from itertools import accumulate, islice, pairwise
from typing import Final, NamedTuple

from kvorum.client.api.sync import Client
from kvorum.client.buffers.tensors import slice_runs
from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.client.engines.shared.sources import sources_of
from kvorum.client.lowlevel import access
from kvorum.client.lowlevel.opaque import OpaqueBlock, OpaqueOps
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.core.fingerprint import KEYED_ADAPTER, Fingerprint, opaque_fingerprint
from kvorum.core.status.supply import Source

_LOG: Final = logging.getLogger(__name__)

PIECE_BYTES: Final = 8 << 20
"""Payload per block: small enough for a staging area, and for a fragmented arena."""

UNUSED_OPTIONS: Final = ("break_even",)
"""By an engine's storage backend, which sees no prefill to compare a fetch with."""

_SOURCES_MAX: Final = 1 << 16
_TAG_BYTES: Final = 8
_TRAILER_BYTES: Final = 2 * _TAG_BYTES


class Value(NamedTuple):
    """The caller's memory for one key.

    Attributes:
        key: identifies the KV within the namespace.
        runs: flat views of bytes, in order.
        layout: describes the bytes, for example by shape and dtype. A get with another one misses.
    """

    key: bytes
    runs: Sequence[memoryview]
    layout: str = ""


def keyed_fingerprint(model: str, page_format: str) -> Fingerprint:
    """Return the fingerprint of a `KeyedStore`, from the model and the engine's format as text."""
    return opaque_fingerprint(
        model[-limits.NAME_CHARS_MAX :],
        weights_revision=hashlib.sha3_256(model.encode()).hexdigest(),  # the name may be cut
        tokenizer="in the key",
        adapter=KEYED_ADAPTER + page_format,
        block_tokens=limits.SEGMENT_TOKENS,
    )


def model_keyspace(
    settings: ConnectorSettings, model: str, page_format: str, identity: str
) -> tuple[Fingerprint, str]:
    """Return the fingerprint and the key prefix of a model whose KV `identity` determines.

    Each identity has its own namespace. One that the user has named outlives a change of weights,
    so there only the prefix separates them.
    """
    fingerprint = keyed_fingerprint(model, page_format)
    if settings.namespace is None:
        fingerprint = replace(fingerprint, weights_revision=identity)
    return fingerprint, f"model={identity} "


class KeyedStore:
    """Batched access to values by key. Thread-safe; a cluster failure is a miss and never raises.

    Bytes move directly between the nodes and the caller's memory. At most `settings.memory_bytes`
    are in transfer at once, or one piece per transfer if that is more.

    Attributes:
        client: the underlying client, which it opens unless it is given one.
        tokens_per_key: tokens in a value; scales the lookup budget and the metrics.

    Raises:
        KvorumError: see `ConnectorSettings.open_client`.
    """

    def __init__(
        self,
        settings: ConnectorSettings,
        fingerprint: Fingerprint,
        tokens_per_key: int,
        client: Client | None = None,
    ) -> None:
        self.client = client or settings.open_client(fingerprint)
        self.tokens_per_key = tokens_per_key
        self._settings = settings
        self._ops = OpaqueOps(self.client)
        self._batch_bytes = settings.memory_bytes // (2 * settings.transfer_threads)
        # One limit per direction, so that loads never wait for stores.
        self._reads = threading.BoundedSemaphore(settings.transfer_threads)
        self._writes = threading.BoundedSemaphore(settings.transfer_threads)
        self._sources = OrderedDict[bytes, Source]()
        """Where `exists` has found each value. A `get` makes no lookup that could show it."""
        self._sources_lock = threading.Lock()

    def exists(self, keys: Sequence[bytes]) -> list[bool]:
        """Return whether each value is present, and lease those that are."""
        values = self.locate(keys, self.tokens_per_key, limits.LEASE_S_DEFAULT)
        heads = {key: pieces[0] for key, pieces in zip(keys, values, strict=True) if pieces}
        sources = sources_of(self.client, heads.values())
        with self._sources_lock:
            for key, source in zip(heads, sources, strict=True):
                self._sources[key] = source
                self._sources.move_to_end(key)
            while len(self._sources) > _SOURCES_MAX:
                self._sources.popitem(last=False)
        return list(map(bool, values))

    def record_prefetch(self, tokens_by_key: Mapping[bytes, int]) -> None:
        """Count loaded values as supplied, if `exists` has found them. One rank calls this."""
        tokens = Counter[Source]()
        with self._sources_lock:
            for key, count in tokens_by_key.items():
                if source := self._sources.get(key):
                    tokens[source] += count
        if tokens:
            access.record_supply(self.client, tokens, None)

    def sizes(self, keys: Sequence[bytes]) -> list[int]:
        """Return each value's bytes, or 0 if it is missing, without a lease or counting tokens."""
        return [_value_bytes(pieces) if pieces else 0 for pieces in self.locate(keys)]

    def locate(
        self, keys: Sequence[bytes], tokens_each: int = 0, lease_s: float = 0.0
    ) -> list[list[LocatedBlock]]:
        """Internal: return the blocks of each value's pieces; none if any is missing."""
        heads = self._lookup([_name(key, 0) for key in keys], tokens_each, lease_s)
        counts = [_piece_count(head) for head in heads]
        names = [_name(key, at) for key, n in zip(keys, counts, strict=True) for at in range(1, n)]
        tails, values = iter(self._lookup(names, 0, lease_s)), []
        for head, count in zip(heads, counts, strict=True):
            pieces = [piece for piece in (head, *islice(tails, count - 1)) if piece]
            values.append(pieces if len(pieces) == count else [])
        return values

    def get(self, values: Sequence[Value], until_s: float = math.inf) -> list[bool]:
        """Fill each value's runs and return whether they are valid; a miss may leave any bytes.

        What has not arrived at the monotonic time `until_s` is a miss.

        Raises:
            InvalidArgumentError: a value is empty or read-only.
        """
        if any(run.readonly for value in values for run in value.runs):
            raise InvalidArgumentError("a buffer is read-only", field="values", limit="writable")
        split = [_split(value) for value in values]
        fetch = partial(self._ops.fetch, until_s=until_s)
        found = self._transfer(fetch, self._reads, split)
        mixed = []
        for at, (tag, pieces) in enumerate(split):
            expected = tag + pieces[0].runs[-1][_TAG_BYTES:_TRAILER_BYTES]
            if found[at] and any(one.runs[-1][:_TRAILER_BYTES] != expected for one in pieces):
                found[at] = False
                if pieces[0].runs[-1][:_TAG_BYTES] != tag:
                    _warn_once(self.client.namespace, values[at].layout)
                else:
                    mixed.append(values[at].key)
        if mixed:  # they would count as present, so the engine would never store them again
            self.delete(mixed)
        return found

    def put(self, values: Sequence[Value]) -> list[bool]:
        """Store or replace values and return whether each was accepted.

        Raises:
            InvalidArgumentError: a value is empty.
        """
        split = [_split(value) for value in values]
        for tag, pieces in split:
            trailer = tag + (os.urandom(_TAG_BYTES) if len(pieces) > 1 else bytes(_TAG_BYTES))
            for piece in pieces:
                piece.runs[-1][:_TRAILER_BYTES] = trailer
        return self._transfer(self._ops.store, self._writes, split)

    def delete(self, keys: Sequence[bytes]) -> bool:
        """Delete values; return False if the cluster did not confirm it for all of them."""
        heads = self._lookup([_name(key, 0) for key in keys], 0, lease_s=0.0)
        names = [
            _name(key, at)
            for key, head in zip(keys, heads, strict=True)
            for at in range(_piece_count(head))
        ]
        try:
            self._ops.delete(names)
        except KvorumError as error:
            _LOG.warning("delete failed: keys=%d: %s", len(keys), error)
            return False
        return True

    def clear(self) -> None:
        """Invalidate every value of the namespace.

        Raises:
            KvorumError: values may still be readable.
        """

        async def invalidate() -> None:
            async with self._settings.open_admin() as admin:
                await admin.invalidate(self.client.namespace)

        self.client.run(invalidate())

    def close(self) -> None:
        """Close the client. No other call may be running."""
        self.client.close()

    def _lookup(
        self, names: Sequence[bytes], tokens_each: int, lease_s: float
    ) -> list[LocatedBlock | None]:
        return self._ops.lookup(names, tokens_each * len(names), lease_s)

    def _transfer(
        self,
        operation: Callable[[Sequence[OpaqueBlock], int], Collection[int]],
        slots: threading.BoundedSemaphore,
        values: Sequence[_Split],
    ) -> list[bool]:
        """Run `operation` on all pieces; return for each value whether all of its succeeded."""
        pieces = [piece for value in values for piece in value.pieces]
        all_tokens = self.tokens_per_key * len(values)
        done: list[bool] = []
        while rest := pieces[len(done) :]:
            with slots, ExitStack() as stack:
                batch = next(_batches(rest, self._batch_bytes))
                # A second slot, if one is free, gives large pieces a connection each.
                if len(batch) < len(rest) and slots.acquire(blocking=False):
                    stack.callback(slots.release)
                    batch = next(_batches(rest, 2 * self._batch_bytes))
                tokens = max(all_tokens * len(batch) // len(pieces), 1)
                try:
                    positions = operation(batch, tokens)
                except KvorumError as error:
                    _LOG.debug("transfer failed: blocks=%d: %s", len(batch), error)
                    positions = ()
            done += [at in positions for at in range(len(batch))]
        ends = accumulate((len(value.pieces) for value in values), initial=0)
        return [all(done[begin:end]) for begin, end in pairwise(ends)]


class _Split(NamedTuple):
    """A value's layout digest, and its pieces. The last run of each is a blank trailer."""

    tag: bytes
    pieces: list[OpaqueBlock]


def _split(value: Value) -> _Split:
    key, runs, layout = value
    size = sum(map(len, runs))
    if not size:
        raise InvalidArgumentError("a value is empty", field="values", limit="at least 1 byte")
    count, pieces = count_pieces(size), []
    for at in range(count):
        begin, end = at * PIECE_BYTES, min((at + 1) * PIECE_BYTES, size)
        trailer = memoryview(bytearray(_TRAILER_BYTES + (0 if at else count - 1)))
        payload = runs if count == 1 else slice_runs(runs, begin, end)
        pieces.append(OpaqueBlock(_name(key, at), [*payload, trailer], end - begin + len(trailer)))
    return _Split(_layout_tag(layout), pieces)


def _name(key: bytes, piece: int) -> bytes:
    return piece.to_bytes(4, "little") + key


def count_pieces(value_bytes: int) -> int:
    """Return the number of blocks of a value."""
    return -(-value_bytes // PIECE_BYTES)


def piece_names(keys: Sequence[bytes], pieces: int) -> list[bytes]:
    """Return the names of the first `pieces` blocks of each value."""
    return [_name(key, piece) for key in keys for piece in range(pieces)]


def _piece_count(first_piece: LocatedBlock | None) -> int:
    if first_piece is None:
        return 1
    return 1 + max(first_piece.size_bytes - PIECE_BYTES - _TRAILER_BYTES, 0)


def _value_bytes(pieces: Sequence[LocatedBlock]) -> int:
    padding = len(pieces) - 1
    return sum(piece.size_bytes - _TRAILER_BYTES for piece in pieces) - padding


@lru_cache(maxsize=64)
def _layout_tag(layout: str) -> bytes:
    return hashlib.blake2b(layout.encode(), digest_size=_TAG_BYTES).digest()


@lru_cache(maxsize=64)
def _warn_once(namespace: str, layout: str) -> None:
    _LOG.warning(
        "a value was stored with another layout and counts as a miss: namespace=%s expected=%s; "
        "give engines with different KV layouts different namespaces",
        namespace,
        layout,
    )


def _batches(pieces: Sequence[OpaqueBlock], bytes_max: int) -> Iterator[Sequence[OpaqueBlock]]:
    begin = size = 0
    for at, piece in enumerate(pieces):
        if at > begin and (size + piece.size > bytes_max or at - begin == limits.BATCH_ITEMS_MAX):
            yield pieces[begin:at]
            begin, size = at, 0
        size += piece.size
    if pieces:
        yield pieces[begin:]
