"""A driver that hears what lookups miss, so that a store behind this node can bring it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from kvorum.node.arena import Arena
from kvorum.node.clock import Clock
from kvorum.node.driver import Driver
from kvorum.node.engine import Engine
from kvorum.node.engine.events import Event, Lookup, LookupReply, Miss, NamespaceId

ReplyT = TypeVar("ReplyT")
_MISSED_MAX: Final = 16


class ReadThroughDriver(Driver):
    """As `Driver`; the first few blocks that a lookup misses are told to `on_missed`.

    Attributes:
        on_missed: hears of namespace and keys; None while nobody wants to.
    """

    def __init__(self, engine: Engine, arena: Arena, clock: Clock) -> None:
        super().__init__(engine, arena, clock)
        self.on_missed: Callable[[NamespaceId, Sequence[bytes]], None] | None = None

    def tell(self, event: Event[ReplyT]) -> ReplyT:
        """See `Driver`."""
        reply = super().tell(event)
        if type(event) is Lookup and self.on_missed is not None:
            assert isinstance(reply, LookupReply)  # noqa: S101  # for the type checker
            missed = [
                key
                for key, block in zip(event.keys, reply.blocks, strict=False)  # may be empty
                if block.miss in (Miss.NEVER_STORED, Miss.EVICTED)
            ]
            if missed:
                self.on_missed(event.namespace, missed[:_MISSED_MAX])
        return reply
