"""Filters: a lookup whose first block is surely nowhere is answered without a call.

Every node offers a Bloom filter of the blocks that it had when it began to build it. A block that
is in the filter of none of its replicas was in none of them then, whatever tier it would have been
in; of a hot slot the copies in the own zone count as well. What came since is not in a filter: so a
filter counts for `filter_age_s` alone, and what this client stored meanwhile is remembered. Blocks
of other clients are missed for that long, which is why filters are off unless they are asked for.

Whenever something is in doubt, the nodes are asked: a filter is missing, too old, from an earlier
life of its node, or of another namespace than the one at hand. Filters are fetched in the
background, from nodes that lookups need, and only while there are lookups.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple, NoReturn

from kvorum.client.buffers.tensors import Array
from kvorum.client.cluster.metadata import View
from kvorum.client.settings import ClientSettings
from kvorum.client.stats import ClientStats
from kvorum.client.transport.rpc import Caller, namespace_ref, request_context
from kvorum.core import limits
from kvorum.core.bloom import Bloom
from kvorum.core.errors import IncarnationError, KvorumError
from kvorum.core.extras import KeyExtras
from kvorum.core.keys import chain_from, slot_of
from kvorum.placement import Member
from kvorum.v1 import bulk_pb2

_POLLS: Final = 4
"""Times that a filter is asked for while one may be used."""


class _Held(NamedTuple):
    """The filter of one node.

    Attributes:
        bloom: the filter.
        root: H0 of the prompts of the namespace that it is of.
        incarnation: birth number of the node.
        version: its number there.
        built_unix_ms: when it began to be built, by the node's clock.
        since: the same in seconds of the client's monotonic clock, or earlier.
    """

    bloom: Bloom
    root: bytes
    incarnation: int
    version: int
    built_unix_ms: int
    since: float


class Filters:
    """The filters of one client.

    Attributes:
        enabled: whether the settings ask for filters.

    Args:
        caller: calls nodes.
        settings: how old a filter may be.
        stats: counts.
    """

    def __init__(self, caller: Caller, settings: ClientSettings, stats: ClientStats) -> None:
        self._caller = caller
        self._age_s = settings.filter_age_s
        self.enabled = settings.filter_age_s > 0
        self._timeout_s = settings.call_deadline_s
        self._stats = stats
        self._held: dict[str, _Held] = {}
        self._wanted: dict[str, float] = {}
        self._own: dict[bytes, float] = {}
        self._own_lock = threading.Lock()
        self._blind_until = 0.0
        self._epoch = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._awake = asyncio.Event()
        self._sleeps = False

    # ------------------------------------------------------------ for lookups, in any thread

    def rules_out(self, view: View, tokens: Array, extras: KeyExtras | None = None) -> bool:
        """Return whether the first block of a prompt is surely in none of its replicas.

        Args:
            view: what is known of the cluster.
            tokens: ids of the prompt, at least one block.
            extras: per-request inputs to the keys.
        """
        if not self.enabled or view.strong:  # filters are of what was, some time ago
            return False
        size = view.fingerprint.block_tokens
        key = chain_from(view.root, size, tokens[:size], extras).keys[0]
        now = time.monotonic()
        if view.map.epoch != self._epoch:
            # Slots have another owner by now, whose filter may be from before it had their blocks.
            self._blind_until = now + self._age_s if self._epoch else self._blind_until
            self._epoch = view.map.epoch
        absent = True
        for member in view.readers_of(slot_of(key)):
            self._wanted[member.name] = now
            held = self._held.get(member.name)
            if held is None or held.root != view.root or now - held.since > self._age_s:
                absent = False
            else:
                absent = absent and key not in held.bloom
        if self._sleeps:
            self._wake()
        if not absent or now < self._blind_until or key in self._own:
            return False
        self._stats.count_filtered()
        return True

    def stored(self, view: View, tokens: Array, extras: KeyExtras | None = None) -> None:
        """Remember that this client stored the first block of a prompt just now."""
        if not self.enabled:
            return
        size = view.fingerprint.block_tokens
        key = chain_from(view.root, size, tokens[:size], extras).keys[0]
        now = time.monotonic()
        with self._own_lock:
            self._own.pop(key, None)
            self._own[key] = now
            while now - self._own[first := next(iter(self._own))] > self._age_s:
                del self._own[first]
            if len(self._own) > limits.FILTER_OWN_BLOCKS_MAX:
                del self._own[next(iter(self._own))]
                self._blind_until = now + self._age_s

    def _wake(self) -> None:
        self._sleeps = False
        if self._loop is not None and not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._awake.set)

    # ------------------------------------------------------------ in the background

    async def run(self, view: Callable[[], View | None]) -> NoReturn:
        """Keep the filters of nodes that lookups need until cancelled.

        Args:
            view: returns what is known of the cluster now.
        """
        self._loop = asyncio.get_running_loop()
        while True:
            await self._lookups()
            known, size = view(), 0
            if known is not None:
                size = await self._refresh_all(known)
            rest_s = max(self._age_s / _POLLS, size / limits.FILTER_BYTES_PER_S)
            await asyncio.sleep(rest_s)

    async def _lookups(self) -> None:
        """Wait for a lookup, unless one was made just before; forget nodes that none needs."""
        since = time.monotonic() - self._age_s
        self._keep_wanted(since)
        if self._wanted:
            return
        self._held.clear()
        self._awake.clear()
        self._sleeps = True
        if not self._wanted:  # no lookup saw that nobody was asleep yet
            await self._awake.wait()
        self._sleeps = False

    def _keep_wanted(self, since: float) -> None:
        latest = sorted(self._wanted.copy().items(), key=lambda item: item[1], reverse=True)
        for rank, (name, used) in enumerate(latest):
            if used < since or rank >= limits.FILTERS_MAX:
                self._wanted.pop(name, None)
        for name in [name for name in self._held if name not in self._wanted]:
            del self._held[name]

    async def _refresh_all(self, view: View) -> int:
        """Ask the nodes that lookups need, one after the other; return the bytes that came."""
        size = 0
        for member in view.map.members:
            if member.name not in self._wanted or not self._caller.health.allows(member.name):
                continue
            try:
                size += await self._refresh(view, member)
            except KvorumError:
                # The filter at hand counts until it is too old. The node's health is not judged
                # by this: lookups do that.
                self._stats.filter_failures += 1
        return size

    async def _refresh(self, view: View, member: Member) -> int:
        """Bring the filter of a node up to date; return the bytes that came.

        Raises:
            KvorumError: what the node answered, or that it sent what is no filter.
        """
        held = self._held.get(member.name)
        if held is not None and held.root != view.root:
            held = None
        asked = time.monotonic()
        answer = await self._ask(view, member, 0 if held is None else held.version)
        if answer.answerer.node != member.name:
            raise IncarnationError(f"{answer.answerer.node} answers where {member.name} was asked")
        since = asked - answer.age_ms / 1000
        life = (answer.answerer.incarnation, answer.version, answer.built_unix_ms)
        if not (answer.version and answer.age_ms):
            self._held.pop(member.name, None)
        elif answer.bits:
            bloom = Bloom(bytearray(answer.bits), answer.hashes)
            self._hold(member.name, _Held(bloom, view.root, *life, since))
            self._stats.count_filter(len(answer.bits))
        elif held is not None and life == held[2:5]:
            self._held[member.name] = held._replace(since=max(since, held.since))
        else:  # a number of an earlier life, of the node or of its filters: what is held is old
            self._held.pop(member.name, None)
        return len(answer.bits)

    async def _ask(self, view: View, member: Member, version: int) -> bulk_pb2.FilterResponse:
        request = bulk_pb2.FilterRequest(
            context=request_context(view.map_digest),
            namespace=namespace_ref(view.namespace, view.fingerprint_digest),
            version=version,
        )
        method = self._caller.link(member).filters.Filter
        return await self._caller.anonymous(member.name, method, request, self._timeout_s)

    def _hold(self, name: str, held: _Held) -> None:
        others = sum(len(one.bloom.bits) for other, one in self._held.items() if other != name)
        if others + len(held.bloom.bits) > limits.FILTERS_BYTES_MAX:
            self._held.pop(name, None)
        else:
            self._held[name] = held
