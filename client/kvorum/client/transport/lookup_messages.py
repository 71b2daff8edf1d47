"""Lookup requests and responses, independent of the transport that carries them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

from kvorum.client.buffers.shm import ShmLocations
from kvorum.client.metadata import ClusterMetadata
from kvorum.client.policy import Consistency
from kvorum.client.results import NodeLease
from kvorum.client.transport.rpc import namespace_ref, request_context
from kvorum.core import limits
from kvorum.core.keys import Chain
from kvorum.core.lookup_mode import LookupMode
from kvorum.core.miss_reason import MissReason
from kvorum.v1 import cache_pb2


class LookupQuery(NamedTuple):
    """One lookup request.

    Attributes:
        keys: block keys in prompt order, in whole segments except the last.
        mode: side effects on the node.
        successors: the first key after each segment, for `RETAIN` and `ANNOUNCE`.
        quiet: whether the client needs no response.
        is_partial: whether segments are omitted or other nodes are queried too. Shared-memory
            locations would then be unused, and the node would count them as reads.
    """

    meta: ClusterMetadata
    keys: tuple[bytes, ...]
    lease_ms: int
    consistency: Consistency = Consistency.LINEARIZABLE
    mode: LookupMode = LookupMode.USE
    successors: tuple[bytes, ...] = ()
    quiet: bool = False
    is_partial: bool = False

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
        if len(keys) <= size or chain.independent:
            return cls(meta, keys, lease_ms, consistency)
        mode = LookupMode.USE if meta.strong else LookupMode.PEEK
        keys = keys[: limits.LOOKUP_BLOCKS_MAX // size * size]
        return cls(meta, keys, lease_ms, consistency, mode)

    def for_node(self, node: str, spans: Sequence[Span]) -> Self:
        """Return the request for one node: only the segments that it is a replica of."""
        keys: list[bytes] = []
        successors: list[bytes] = []
        for span in spans:
            if node in span.replicas:
                keys += self.keys[span.begin : span.end]
                successors += self.keys[span.end : span.end + 1]
        return self._replace(
            keys=tuple(keys),
            is_partial=len(keys) < len(self.keys),
            lease_ms=0 if self.mode is LookupMode.PEEK else self.lease_ms,
            successors=tuple(successors) if self.mode > LookupMode.PEEK else (),
        )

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
        )


class BlockInfo(NamedTuple):
    """One node's report on one block; `miss` is None if it holds the block."""

    miss: MissReason | None
    group: int = 0
    size_bytes: int = 0
    parts: int = 0
    zones: tuple[str, ...] = ()


class LookupResponse(NamedTuple):
    """One node's response to a lookup.

    Attributes:
        blocks: one entry per key; None where the node neither owns nor has the block.
        located: set if the node shares its memory and holds all blocks.
        present: after `RETAIN`, the number of blocks retained.
    """

    blocks: Sequence[BlockInfo | None]
    lease: NodeLease | None
    transport: str
    staleness_s: float = 0.0
    located: ShmLocations | None = None
    present: int = 0


@dataclass(frozen=True, slots=True)
class Span:
    """Consecutive blocks with the same replicas, nearest first.

    `cache` names the first of them if it is an edge node or a mirror, whose misses and failures say
    nothing about why a block is missing.
    """

    begin: int
    end: int
    replicas: tuple[str, ...]
    cache: str | None = None
