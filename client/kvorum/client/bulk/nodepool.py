"""NodePool: the channels to one node's bulk plane, bounded, for any thread."""

from __future__ import annotations

import logging
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.client.bulk.channel import Channel
from kvorum.client.bulk.endpoints import Endpoint
from kvorum.client.bulk.patience import Patience
from kvorum.client.bulk.shared import SharedMemory
from kvorum.core.errors import KvorumError
from kvorum.v1.bulk import ViewLease

_LOG: Final = logging.getLogger(__name__)

TOKEN_NONE: Final = b""
OVER_MAX: Final = 32
"""Views that are over, of one channel, before the node is told at once."""


class NodePool:
    """Channels to one node, made when they are needed and kept for the next who needs one.

    Attributes:
        node: name of the node.
        ask_at: when to say hello to the node next, in seconds of the monotonic clock.
        failures: times in a row that this was in vain.
        asking: whether that is being done now.
        telling: whether `flush` will be called soon.
        ready: whether a channel could be made under this session.

    Args:
        node: name of the node.
        channels_max: channels, those in use included.
        stale: is called, in any thread, when the session should be opened anew.
        soon: is called, in any thread, to have `flush` called soon; False if that cannot be.
        poll_s: see `Stream`.
    """

    def __init__(
        self,
        node: str,
        channels_max: int,
        stale: Callable[[NodePool], None],
        soon: Callable[[NodePool], bool] = lambda _: False,
        poll_s: float = 0.0,
    ) -> None:
        self.node = node
        self.ask_at = 0.0
        self.failures = 0
        self.asking = False
        self.telling = False
        self._channels_max = channels_max
        self._stale = stale
        self._soon = soon
        self._poll_s = poll_s
        self._lock = threading.Lock()
        self._token = TOKEN_NONE
        self._map_digest = b""
        self._expires_at = 0.0
        self._ways: tuple[Endpoint, ...] = ()
        self._idle: list[Channel] = []
        self._used: set[Channel] = set()
        self._making = 0
        self._shared: SharedMemory | None = None
        self._closed = False
        self._warned = False
        self.ready = False

    @property
    def token(self) -> bytes:
        """The session; empty without one."""
        return self._token

    def prove(self, end: float, stall_s: float) -> bool:
        """Make a first channel, so that no caller waits in vain; return whether that went well."""
        with self._lock:
            self.ready = self.ready or bool(self._idle or self._used)
        channel = self.acquire(end, stall_s)
        if channel is not None:
            self.ready = True
            self.give_back(channel)
        return self.ready

    def opened(
        self, token: bytes, expires_at: float, ways: Sequence[Endpoint], map_digest: bytes
    ) -> None:
        """Take a session that the node opened or renewed, and where it can be used."""
        with self._lock:
            self._token, self._expires_at, self._map_digest = token, expires_at, map_digest
            self._ways = tuple(ways)

    def acquire(self, end: float, stall_s: float) -> Channel | None:
        """Return a channel for the caller alone; `give_back` must follow.

        Returns None if there is none to be had: no session, too many in use, or the node cannot be
        reached that way.

        Args:
            end: when the caller's time is over, in seconds of the monotonic clock.
            stall_s: seconds that the node may take to answer a new connection.
        """
        while self._idle:
            with self._lock:
                if not self._idle:
                    break
                channel = self._idle.pop()
                self._used.add(channel)
            if channel.stream.idle() or channel.catch_up():
                return channel
            self._discard(channel)  # the node closed it, or said what nobody asked for
        with self._lock:
            count = len(self._used) + len(self._idle) + self._making
            ways, token, shared = self._ways, self._token, self._shared
            ready = token and ways and time.monotonic() < self._expires_at and not self._closed
            if not ready or count >= self._channels_max:
                return None
            self._making += 1
        try:
            return self._make(ways, token, shared, Patience(end, stall_s))
        finally:
            with self._lock:
                self._making -= 1

    def give_back(self, channel: Channel) -> None:
        """Take a channel back; one that failed is closed."""
        with self._lock:
            kept = channel.stream.open and not self._closed
            if kept:
                self._used.discard(channel)
                self._idle.append(channel)
        if not kept:
            self._discard(channel)
        elif channel.over:
            self._tell(channel)

    def shares(self, memory: SharedMemory) -> bool:
        """Return whether memory is that of the node's present life, as far as its channels know.

        A node that ended changes no entry of its board any more, so nobody heard there of blocks
        that were deleted since.
        """
        with self._lock:
            if memory is not self._shared:
                return False
            return bool(self._used) or bool(self._idle and self._idle[-1].stream.idle())

    def release(self, channel: Channel, leases: Sequence[ViewLease]) -> None:
        """End views that a channel opened, with its next request or soon; for any thread."""
        channel.over.extend(leases)
        if channel.open:  # or it is closed, and its views with it
            self._tell(channel)

    def _tell(self, channel: Channel) -> None:
        """See to it that the node hears soon of the views that are over."""
        if len(channel.over) >= OVER_MAX or not self._soon(self):
            self.flush()

    def flush(self) -> None:
        """Tell the node of all views that are over, on channels that nobody uses."""
        while True:
            with self._lock:
                channel = next((channel for channel in self._idle if channel.over), None)
                if channel is None:
                    return  # whoever uses one sends them along, or gives it back
                self._idle.remove(channel)
                self._used.add(channel)
            channel.flush()
            with self._lock:
                kept = channel.open and not self._closed
                if kept:
                    self._used.discard(channel)
                    self._idle.append(channel)
            if not kept:
                self._discard(channel)

    def close(self) -> None:
        """Close every channel; what others have under way fails at once."""
        with self._lock:
            self._closed = True
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
            used = list(self._used)
        for channel in idle:
            channel.discard()
        for channel in used:
            channel.give_up()

    def forget(self) -> None:
        """The session is of no use any more: a new one has to be opened."""
        with self._lock:
            self._token, self.ready = TOKEN_NONE, False
            idle, self._idle = self._idle, []
        for channel in idle:
            channel.discard()
        self._stale(self)

    def unmap(self) -> None:
        """Let go of the node's shared memory, unless a channel to it lives.

        The arena of a node that ended stays in the machine's memory as long as anybody maps it, and
        its successor needs that room. The last one frees it, which takes long: not for a caller.
        """
        with self._lock:
            if self._used or any(channel.catch_up() for channel in self._idle):
                return
            idle, self._idle = self._idle, []
            shared, self._shared = self._shared, None
        for channel in idle:
            channel.discard()
        del shared  # only here, without the lock

    def _make(
        self,
        ways: Sequence[Endpoint],
        token: bytes,
        shared: SharedMemory | None,
        patience: Patience,
    ) -> Channel | None:
        for way in ways:
            try:
                channel = Channel.connect(
                    way, self.node, token, self._map_digest, patience, shared, poll_s=self._poll_s
                )
            except KvorumError as error:
                self._log_failure(error)
                continue  # try the next endpoint; gRPC is the fallback
            with self._lock:
                self._shared = channel.shared or self._shared
                if not self._closed:
                    self._used.add(channel)
                    return channel
            channel.discard()
            return None
        if time.monotonic() >= patience.end and (self._used or self._idle):
            self._stale(self)  # the caller was short of time, which says nothing of other channels
        else:
            self.forget()
        return None

    def _log_failure(self, error: KvorumError) -> None:
        """Warn once about a TLS failure: gRPC may still work, so nothing else would report it."""
        cause = error.__cause__
        is_tls = isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLEOFError)
        level = logging.WARNING if is_tls and not self._warned else logging.DEBUG
        self._warned |= is_tls
        _LOG.log(level, "bulk connection failed, using a fallback: node=%s: %s", self.node, error)

    def _discard(self, channel: Channel) -> None:
        with self._lock:
            self._used.discard(channel)
        channel.discard()
