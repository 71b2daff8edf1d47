"""Connects the pure engine to the arena, the clock and the handlers of its effects.

Every engine event goes through `apply`, which runs on the event loop's thread without awaiting, so
events never interleave. The data process owns the engine and its `Driver`. The control process
reaches it over IPC through an `EngineClient`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from kvorum.core import error_fields
from kvorum.core.errors import InternalError, KvorumError, NamespaceNotFoundError, UnavailableError
from kvorum.node.engine.events.base import Effect, Event, Extent, Miss, NamespaceId, NamespaceRecord
from kvorum.node.engine.events.blocks import Snapshot
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock

if TYPE_CHECKING:
    from kvorum.node.engine.engine import Engine
    from kvorum.node.engine.status import EngineStatus
    from kvorum.offload import Offloader

ReplyT = TypeVar("ReplyT")


class EngineClient(Protocol):
    """The engine's interface for code in another process; implemented by `RemoteDriver`.

    Events are applied in the order of the `apply` and `post` calls. If a caller is cancelled while
    it waits, any grant in the reply is released.
    """

    @property
    def clock(self) -> Clock:
        """The node's clock."""

    @property
    def offloader(self) -> Offloader | None:
        """This process's offload engine; None for software."""

    async def apply(self, event: Event[ReplyT]) -> ReplyT:
        """Send an event to the engine and return its reply.

        Raises:
            KvorumError: the engine rejected the event.
            OverloadedError: too many requests are pending.
            UnavailableError: the data process exited or is not responding.
        """

    async def apply_all(self, events: Sequence[Event[ReplyT]]) -> list[ReplyT | KvorumError]:
        """Send a batch of events and return the reply or error for each.

        Raises:
            OverloadedError: see `apply`; no event was sent.
            UnavailableError: see `apply`.
        """

    def post(self, event: Event[Any]) -> None:
        """Send an event without waiting. A rejection is a bug and is logged."""

    def view(self, extent: Extent) -> memoryview:
        """Return a zero-copy view of an extent."""

    def span(self, offset: int, size: int) -> memoryview:
        """Return a zero-copy view of a range of the arena."""

    def namespace(self, identity: NamespaceId) -> NamespaceRecord:
        """Return a live namespace.

        Raises:
            NamespaceNotFoundError: it does not exist or was deleted.
        """

    def record(self, identity: NamespaceId) -> NamespaceRecord | None:
        """Return a namespace's latest record, which is a tombstone if it was deleted."""

    def records(self) -> tuple[NamespaceRecord, ...]:
        """Return all records, tombstones included; the same tuple until one changes."""

    async def snapshot(self, namespace: NamespaceId, key: bytes) -> Snapshot | Miss:
        """Open a whole block for replication, or return the miss reason. Close with `EndRead`.

        Raises:
            OverloadedError: too many reads are open.
        """

    async def status(self) -> EngineStatus:
        """Return the engine's current status and counters."""

    async def totals(self) -> EngineStatus:
        """Return the status without its namespaces, for whatever runs regularly."""


class Driver:
    """Feeds events to the engine and dispatches its effects.

    Attributes:
        engine: for queries only; events go through `apply`.
        on_effect: executes effects. Set it before the first event that produces one.
        offloader: this process's offload engine; None for software.
    """

    def __init__(self, engine: Engine, arena: Arena, clock: Clock) -> None:
        self.engine = engine
        self.clock = clock
        self.on_effect: Callable[[Effect], None] = _no_handler
        self.offloader: Offloader | None = None
        self._arena = arena
        engine.attach(partial(_copy, arena))

    def apply(self, event: Event[ReplyT]) -> ReplyT:
        """Apply an event, execute its effects and return its reply.

        Raises:
            KvorumError: the engine rejected the event.
        """
        reply, effects = self.engine.handle(event, self.clock.now_ms())
        if effects:
            for effect in effects:
                self.on_effect(effect)
        return reply

    def catch_up(self) -> None:
        """Run the engine's deferred bookkeeping.

        Call it after sending a small response, to keep this work off the request path. Otherwise
        the next `apply` runs it.
        """
        self.engine.catch_up()

    def view(self, extent: Extent) -> memoryview:
        """Return a zero-copy view of an extent."""
        return self._arena.view(extent.offset, extent.size)

    def span(self, offset: int, size: int) -> memoryview:
        """Return a zero-copy view of a range of the arena."""
        return self._arena.view(offset, size)

    def namespace(self, identity: NamespaceId) -> NamespaceRecord:
        """See `EngineClient.namespace`."""
        return require_namespace(identity, self.engine.namespace(identity))

    def snapshots(self, namespace: NamespaceId, keys: Sequence[bytes]) -> list[Snapshot | Miss]:
        """See `Engine.snapshots`."""
        return self.engine.snapshots(namespace, keys, self.clock.now_ms())


def start_offloader(engine: str) -> Offloader | None:
    """Start the named offload engine in the background; return None for `software`."""
    if engine == "software":
        return None
    from kvorum.offload import Offloader  # noqa: PLC0415  # NumPy and the codecs take memory

    offloader = Offloader(engine)
    offloader.start()
    return offloader


def with_offload_counts(status: EngineStatus, offloader: Offloader | None) -> EngineStatus:
    """Add one process's `offload_` counters to those in `status`."""
    if offloader is None:
        return status
    counters = dict(status.counters)
    for name, count in offloader.counts().items():
        counters[f"offload_{name}"] = counters.get(f"offload_{name}", 0) + count
    return replace(status, counters=counters)


def require_namespace(identity: NamespaceId, record: NamespaceRecord | None) -> NamespaceRecord:
    """Return `record` if it is a live namespace.

    Raises:
        NamespaceNotFoundError: it is None or a tombstone.
    """
    if record is None or record.deleted:
        raise NamespaceNotFoundError(
            f"namespace {identity.name} not found",
            field=error_fields.NAMESPACE_NAME,
            hint="namespaces are visible only to their own tenant",
        )
    return record


def not_synced(error: NamespaceNotFoundError) -> UnavailableError:
    """Return the retryable form of `error`, for a node that has no control state yet."""
    return UnavailableError(
        f"{error.message}, but this node has not synced with the control group yet",
        field=error.field,
        hint="retry, or use another node",
    )


def _copy(arena: Arena, source: int, target: int, size: int) -> None:
    # Assignment between memoryviews is a `memmove`, so the ranges may overlap.
    arena.view(target, size)[:] = arena.view(source, size)


def _no_handler(effect: Effect) -> None:
    raise InternalError(f"no handler for effect {type(effect).__name__}")
