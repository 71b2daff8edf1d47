"""Lookup requests, and the part of a prompt that each node receives."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Self

from kvorum.client.caller import namespace_ref, request_context
from kvorum.client.consistency import Consistency
from kvorum.client.prefix import Span
from kvorum.client.view import View
from kvorum.core import limits
from kvorum.core.keys import Chain
from kvorum.core.lookup_mode import LookupMode
from kvorum.v1 import cache_pb2


class Question(NamedTuple):
    """One lookup request.

    Attributes:
        view: cluster map and namespace.
        keys: block keys in prompt order, in whole segments except the last.
        lease_ms: lease for the blocks that are present, in milliseconds.
        consistency: how fresh the response must be, on the strong tier.
        mode: side effects on the node.
        successors: the first key after each segment, for `RETAIN` and `ANNOUNCE`.
        quiet: whether the client needs no response.
        is_partial: whether segments are left out, so that places in shared memory are of no use.
    """

    view: View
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
        view: View,
        chain: Chain,
        lease_s: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> Self:
        """Return the lookup of a prompt, up to `LOOKUP_BLOCKS_MAX` blocks."""
        keys, size, lease_ms = chain.keys, view.segment_blocks, round(lease_s * 1000)
        if len(keys) <= size:
            return cls(view, keys, lease_ms, consistency)
        mode = LookupMode.USE if view.strong else LookupMode.PEEK
        keys = keys[: limits.LOOKUP_BLOCKS_MAX // size * size]
        return cls(view, keys, lease_ms, consistency, mode)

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
        view = self.view
        return cache_pb2.LookupRequest(
            context=request_context(view.map_digest),
            namespace=namespace_ref(view.namespace, view.fingerprint_digest),
            keys=self.keys,
            lease_ms=self.lease_ms,
            describe=self.mode <= LookupMode.PEEK,
            consistency=self.consistency.number,
            mode=cache_pb2.LookupMode.ValueType(self.mode),
            successor_keys=self.successors,
        )
