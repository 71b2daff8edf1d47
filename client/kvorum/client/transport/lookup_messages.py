"""Lookup requests and responses, independent of the transport that carries them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple, Self

from kvorum.client.buffers.shm import PartLocations, ShmLocations
from kvorum.client.config.policy import Consistency
from kvorum.client.transport.rpc import namespace_ref
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.client.types.results import NodeLease
from kvorum.core import limits
from kvorum.core.keys import Chain
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.v1 import cache_pb2
from kvorum.v1.context import request_context

_NEW: Final = tuple.__new__  # skips the NamedTuple constructor
_USE: Final = LookupMode.USE  # an enum member lookup costs 0.3 µs
_PEEK: Final = LookupMode.PEEK


class LookupQuery(NamedTuple):
    """One lookup request.

    Attributes:
        keys: block keys in prompt order, in whole segments except the last.
        mode: side effects on the node.
        successors: the first key after each segment, for `RETAIN` and `ANNOUNCE`.
        quiet: whether the client needs no response.
        is_partial: whether segments are omitted or other nodes are queried too. Shared-memory
            locations would then be unused.
        is_repeated: whether other replicas were sent all these segments before.
        locates_parts: whether to request `PartLocations`.
    """

    meta: ClusterMetadata
    keys: tuple[bytes, ...]
    lease_ms: int
    consistency: Consistency = Consistency.LINEARIZABLE
    mode: LookupMode = LookupMode.USE
    successors: tuple[bytes, ...] = ()
    quiet: bool = False
    is_partial: bool = False
    is_repeated: bool = False
    locates_parts: bool = False

    @classmethod
    def of(
        cls,
        meta: ClusterMetadata,
        chain: Chain,
        lease_s: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> Self:
        """Return the lookup of a prompt, up to `LOOKUP_BLOCKS_MAX` blocks."""
        keys, size, lease_ms = chain.keys, meta.segment_blocks, round(lease_s * 1000)
        mode = _USE
        if len(keys) > size and not chain.independent:
            mode = _USE if meta.strong else _PEEK
            keys = keys[: limits.LOOKUP_BLOCKS_MAX // size * size]
        return _NEW(cls, (meta, keys, lease_ms, consistency, mode, (), False, False, False, False))

    def for_spans(self, spans: Iterable[Span]) -> Self:
        """Return the request for some segments only."""
        meta, all_keys, lease_ms, consistency, mode, _, quiet, is_partial, is_repeated, _ = self
        keys: list[bytes] = []
        successors: list[bytes] = []
        for begin, end, _, _ in spans:
            keys += all_keys[begin:end]
            if mode > _PEEK:
                successors += all_keys[end : end + 1]
        is_partial = is_partial or len(keys) < len(all_keys)
        values = (
            meta,
            tuple(keys),
            lease_ms,
            consistency,
            mode,
            tuple(successors),
            quiet,
            is_partial,
            is_repeated,
            self.locates_parts,
        )
        return _NEW(type(self), values)

    def by_replica(self, spans: Iterable[Span]) -> dict[str, Self]:
        """Return the request for each node: the segments of `keys` that it is a replica of."""
        by_node: defaultdict[str, list[Span]] = defaultdict(list)
        for span in spans:
            if span.begin < len(self.keys):
                for node in span.replicas:
                    by_node[node].append(span)
        return {node: self.for_spans(own) for node, own in by_node.items()}

    def message(self) -> cache_pb2.LookupRequest:
        """Return the gRPC message."""
        meta = self.meta
        return cache_pb2.LookupRequest(
            context=request_context(meta.map_digest),
            namespace=namespace_ref(meta.namespace, meta.fingerprint_digest),
            keys=self.keys,
            lease_ms=self.lease_ms,
            describe=self.mode <= LookupMode.PEEK,
            consistency=self.consistency.number,
            mode=cache_pb2.LookupMode.ValueType(self.mode),
            successor_keys=self.successors,
            tallied=not meta.is_relayed,
            repeated=self.is_repeated,
        )


class LookupResponse(NamedTuple):
    """One node's response to a lookup.

    Attributes:
        states: one per key, packed as in `kvorum.core.lookups.block_states`; none for modes
            after `PEEK`.
        present: the blocks before the first miss; after `RETAIN`, all that were retained.
        located: set if the node shares its memory, and holds all blocks or locates their parts.
            The `until_s` of the latter counts from the request.
        zones: on the strong tier, the zones that hold each block, by key.
    """

    states: bytes
    present: int
    lease: NodeLease | None
    transport: str
    located: ShmLocations | PartLocations | None = None
    staleness_s: float = 0.0
    zones: Mapping[bytes, tuple[str, ...]] | None = None


class Span(NamedTuple):
    """Consecutive blocks with the same replicas, nearest first.

    `cache` names the first of them if it is an edge node or a mirror, whose misses and failures say
    nothing about why a block is missing.
    """

    begin: int
    end: int
    replicas: tuple[str, ...]
    cache: str | None = None
