"""Engines that read only under a lease: the base for host nodes and edges, and that of an edge."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import Any, ClassVar, Final, TypeVar, cast

import numpy as np

from kvorum.core import error_fields
from kvorum.core.errors import UnavailableError
from kvorum.core.keys import slot_of
from kvorum.core.lookups.block_states import STATE_BYTES
from kvorum.core.status.tally import saturating_add
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import Effect, Event, NamespaceId, Refetch
from kvorum.node.engine.events.blocks import (
    BeginReadBatch,
    LocateParts,
    Lookup,
    LookupReply,
    PartSpan,
)
from kvorum.node.engine.events.cluster import Block, SetMirroredSlots
from kvorum.node.engine.index.table import LIVE
from kvorum.node.engine.settings import EngineSettings
from kvorum.node.engine.status import EngineStatus
from kvorum.node.ipc.mirror_messages import ListUsed, UsedBlocks

ReplyT = TypeVar("ReplyT")

FILLS_PER_LOOKUP_MAX: Final = 256
USED_MAX: Final = 2_048
"""Blocks per `ListUsed`. If there are more, successive replies take turns."""


class LeasedEngine(Engine):
    """An `Engine` that rejects `leased_events` once its lease has ended.

    The lease is checked here, on every read, so that it ends even if the control process hangs.
    """

    leased_events: ClassVar[tuple[type[Any], ...]] = (Lookup, BeginReadBatch)

    def __init__(self, settings: EngineSettings) -> None:
        super().__init__(settings)
        self.lease_until_ms = 0
        self._own_counters: dict[str, int] = {}
        self._handlers[SetMirroredSlots] = self._set_lease

    def handle(self, event: Event[ReplyT], now_ms: int) -> tuple[ReplyT, tuple[Effect, ...]]:
        """See `Engine.handle`."""
        if isinstance(event, self.leased_events) and now_ms >= self._until_ms(event.namespace):
            raise UnavailableError(
                "the node has no lease", field=error_fields.NODE, hint="use another node"
            )
        if isinstance(event, LocateParts):  # its readers send no request that could be rejected
            event.until_ms = int(min(event.until_ms, self._until_ms(event.namespace)))
        return super().handle(event, now_ms)

    def totals(self) -> EngineStatus:
        """See `Engine.totals`."""
        status = super().totals()
        return replace(status, counters={**status.counters, **self._own_counters})

    def find(
        self, namespace: NamespaceId, digest: bytes, key: bytes, lease_ms: int, now_ms: int
    ) -> tuple[PartSpan, int] | None:
        """See `Engine.find`."""
        if now_ms >= self._until_ms(namespace):
            return None
        return super().find(namespace, digest, key, lease_ms, now_ms)

    def read(
        self, namespace: NamespaceId, digest: bytes, item: tuple[bytes, int, int], now_ms: int
    ) -> tuple[int, PartSpan] | None:
        """See `Engine.read`."""
        if now_ms >= self._until_ms(namespace):
            return None
        return super().read(namespace, digest, item, now_ms)

    def _until_ms(self, name: NamespaceId) -> float:  # noqa: ARG002  # for hosts
        return self.lease_until_ms

    def _set_lease(self, event: SetMirroredSlots) -> None:
        self.lease_until_ms = event.until_ms

    def _count(self, name: str, count: int) -> None:
        self._own_counters[name] = saturating_add(self._own_counters.get(name, 0), count)


class EdgeEngine(LeasedEngine):
    """Emits `Refetch` for the blocks that lookups miss."""

    def __init__(self, settings: EngineSettings) -> None:
        super().__init__(settings)
        self._listed_ms = 0
        self._listings = 0
        self._own_counters["edge_misses"] = 0
        self._handlers[ListUsed] = self._list_used

    def handle(self, event: Event[ReplyT], now_ms: int) -> tuple[ReplyT, tuple[Effect, ...]]:
        """See `Engine.handle`."""
        if isinstance(event, Lookup):
            event.is_tallied = False  # clients tally lookups at the core; an edge counts its own
        reply, effects = super().handle(event, now_ms)
        if isinstance(reply, LookupReply) and reply.present < len(reply.states) // STATE_BYTES:
            self._count("edge_misses", 1)
            effects += self._fills(cast("Lookup", event), reply)
        return reply, effects

    def _fills(self, lookup: Lookup, reply: LookupReply) -> tuple[Refetch, ...]:
        namespace, keys = self._state.namespaces.get(lookup.namespace), lookup.keys
        if namespace.digest != lookup.fingerprint_digest:
            return ()
        size, replicas = namespace.blocks_per_segment, namespace.record.policy.replicas
        fills = (
            Refetch(lookup.namespace, key, slot_of(keys[at - at % size]), replicas, 0)
            for at, key in enumerate(keys[reply.present :], reply.present)
            if key not in namespace.rows
        )
        return tuple(islice(fills, FILLS_PER_LOOKUP_MAX))

    def _list_used(self, _: ListUsed) -> UsedBlocks:
        table, namespaces = self._state.rows, self._state.namespaces
        is_used = (table.all_used_ms >= self._listed_ms) | (table.all_pins > 0)
        rows = np.flatnonzero(is_used & (table.all_flags & LIVE > 0))
        self._listed_ms, self._listings = self._clock.now_ms, self._listings + 1
        turns = max(-(-len(rows) // USED_MAX), 1)
        chosen = sorted(rows[self._listings % turns :: turns].tolist(), key=table.index.__getitem__)
        blocks = [
            Block(namespace.record.id, table.key[row], table.slot[row])
            for row in chosen
            if (namespace := namespaces.with_number(table.ns_id[row])) is not None
        ]
        return UsedBlocks(tuple(blocks), tuple(table.key[row] for row in chosen if table.pins[row]))
