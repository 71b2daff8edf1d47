"""Keeps the pins on the nodes in step with the entries of the registry.

A node has one pin per block, but prompts overlap. The registry records which prompt needs which
blocks. Each block is pinned until the latest expiry of its entries, in all stores of the tenant.
The nodes enforce that, so a pin ends even if no worker is left to remove its entry.

An entry is written before its blocks are pinned, and removed after they are unpinned. So a crash
leaves no pinned block without an entry, and an unpin never adds to the registry. Workers take no
lock: each reads the entries again after it has changed pins, and corrects what it has overtaken.

Blocks that are pinned without an entry, by the `Pin` RPC or by a client of 0.8.0, are adopted under
an entry of their own as soon as a pin overlaps them.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final, TypeAlias

from msgspec.structs import replace

from kvorum.client.config.policy import Consistency
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.blocks import pin_ttl_ms
from kvorum.client.ops.pins.entries import (
    ADOPTED_PREFIX,
    CLIENT_PREFIX,
    Entry,
    Pin,
    Pins,
    contexts_of,
    digest_of,
    expiries,
    is_nameless,
    staged_name,
)
from kvorum.client.ops.pins.tables import STORE_DEFAULT, DriverCall, PinTables
from kvorum.client.types.results import BlockStat
from kvorum.core import error_fields
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    OverloadedError,
    QuotaError,
    UnavailableError,
)
from kvorum.core.keys import KnownKeys, blocks_per_segment
from kvorum.core.lookups.miss_reason import MissReason

_LOG: Final = logging.getLogger(__name__)

Admit: TypeAlias = Callable[[Pins], Pins]
"""Returns a store's entries as they would become, or raises `QuotaError` to refuse them."""

UNREACHABLE: Final = frozenset({MissReason.NODE_DOWN, MissReason.TIMEOUT})
"""Reasons with which a block may still be stored."""
_ROUNDS_MAX: Final = 8
"""Corrections for concurrent changes. The workers that made those correct the rest."""
_UNKNOWN: Final = -1.0
"""The expiry of a block's pin that must be set, whatever the entries say."""


def admit_all(pins: Pins) -> Pins:
    """The `Admit` without a limit."""
    return pins


def is_out_of_room(error: OverloadedError) -> bool:
    """Return whether a pin has exceeded a limit, rather than met a busy node."""
    return isinstance(error, QuotaError) or error.field == error_fields.PINNED_MAX


class PinRegistry:
    """Makes and ends the pins of one store in one namespace. It raises `KvorumError`.

    It waits only in `blocks` and `tables`. If those block, it needs no event loop.

    Args:
        blocks: reaches the driver of the namespace.
        block_tokens: that of the namespace.
        tables: the entries of the namespace.
        store: name of the store whose entries it changes.
    """

    def __init__(
        self, blocks: DriverCall, block_tokens: int, tables: PinTables, store: str = STORE_DEFAULT
    ) -> None:
        self._blocks = blocks
        self._block_tokens = block_tokens
        self._tables = tables
        self._store = store

    def of_store(self, store: str) -> PinRegistry:
        """Return the registry of another store in the same namespace."""
        return PinRegistry(self._blocks, self._block_tokens, self._tables, store)

    async def read(self) -> Pins:
        """Return this store's entries."""
        return await self._tables.read(self._store)

    async def entries(self) -> list[Entry]:
        """Return the entries of all stores."""
        return await self._tables.entries()

    async def update(self, change: Callable[[Pins], Pins]) -> Pins:
        """Change this store's entries atomically, without changing any pin, and return them."""
        return await self._tables.update(self._store, change)

    async def pin_prompt(self, keys: list[bytes]) -> int:
        """Pin those blocks of a prompt that are stored, without a name; return how many."""
        if not keys:
            return 0
        await self.release_expired()
        return await self.hold(CLIENT_PREFIX + digest_of(keys), Pin(keys))

    async def unpin_prompt(self, keys: list[bytes]) -> bool:
        """End what `pin_prompt` has made; return whether the prompt had such a pin.

        Without an entry, the prompt may have been pinned without one. Its blocks are then
        unpinned as far as no other prompt needs them.
        """
        if not keys:
            return False
        if await self.release(CLIENT_PREFIX + digest_of(keys)):
            return True
        own, was_pinned = set(keys), False
        for store, name, pin in await self.entries():
            if name.startswith(ADOPTED_PREFIX) and own.issuperset(pin.keys):
                was_pinned |= await self.of_store(store).release(name)
            elif pin.external and own.issuperset(pin.keys[: pin.external]):
                await self._tables.update(store, partial(_without_external, name))
                await self._settle(keys, dict.fromkeys(pin.keys[: pin.external], math.inf))
                was_pinned = True
        needed = expiries(keys, await self.entries())
        unneeded = {key: math.inf for key, until in needed.items() if not until}
        was_pinned |= any(x.pin_s and x.key in unneeded for x in await self._stat(keys))
        await self._settle(keys, unneeded)
        return was_pinned

    async def hold(self, name: str, pin: Pin, admit: Admit = admit_all) -> int:
        """Pin stored blocks or renew their pin, in place of the entry `name`; return how many.

        A pin with a name needs all its blocks. After a failure, the former entry stays, and so does
        every pin that an entry needs. If the pin does not fit, shared contexts make way for it.
        """
        await self._blocks(_check_idle_ttl)
        try:
            return await self._hold(name, pin, admit)
        except OverloadedError as error:
            if not is_out_of_room(error):
                raise
            has_freed = isinstance(error, QuotaError) and await self._remove_unused()
            pins = await self.read()
            contexts = contexts_of(pins)
            if not contexts and not has_freed:
                raise
        others = {other: held for other, held in pins.items() if other not in contexts}
        admit(others | {name: pin})
        # Only the nodes know how much room is missing. So all go, and those that fit return.
        try:
            for other in contexts:
                await self.release(other)
            return await self._hold(name, pin, admit)
        finally:
            await self._restore_contexts(contexts, admit)

    async def hold_context(self, name: str, register: Callable[[Pins], Pins]) -> bool:
        """Pin a shared context if `register` adds it; return whether it did.

        If the pin fails, a new context is not registered either.
        """
        is_new = False

        def change(pins: Pins) -> Pins:
            nonlocal is_new
            is_new = name not in pins
            return register(pins)

        pins = await self.update(change)
        if name not in pins:
            return False
        try:
            await self.renew(pins[name])
        except KvorumError:
            if is_new:
                await self.release(name)
            raise
        return True

    async def renew(self, pin: Pin) -> int:
        """Pin the blocks of a registered pin again; return how many of them are present."""
        permanent = await self._permanent_among(pin.keys) if pin.expires_at < math.inf else set()
        changed = {key: _UNKNOWN for key in pin.keys if key not in permanent}
        return len(permanent) + await self._settle(pin.keys, changed)

    async def release(self, name: str, condition: Callable[[Pin], bool] = lambda _: True) -> bool:
        """Remove an entry that meets `condition`, and unpin what no other one needs."""
        pin = (await self.read()).get(name)
        if pin is None or not condition(pin):
            return False
        entry = Entry(self._store, name, pin)
        kept = set(pin.keys[: pin.external])
        if entry.pinned_until < math.inf:
            kept |= await self._permanent_among(pin.keys)
        own = [key for key in pin.keys if key not in kept]
        applied = expiries(own, [entry, *await self.entries()])
        await self._settle(pin.keys, applied, without=entry)
        remainder = await self._shorten(entry, applied)

        def remove(pins: Pins) -> Pins:
            if pins.get(name) != pin:  # another worker has renewed or replaced it
                return pins
            del pins[name]
            return pins | remainder

        await self.update(remove)
        await self._settle(pin.keys, applied)
        return True

    async def release_expired(self) -> int:
        """Release the entries whose TTL has passed, and return how many."""
        now, count = time.time(), 0
        for name, pin in (await self.read()).items():
            if pin.expires_at <= now:
                count += await self.release(name, lambda found: found.expires_at <= now)
        return count

    async def _hold(self, name: str, pin: Pin, admit: Admit) -> int:
        pins, stats = await self.read(), await self._stat(pin.keys)
        # A strong block has a version, and needs no pin.
        is_pinned = all(stat.pinned or stat.version for stat in stats)
        if is_pinned and _extends(pin, pins.get(name)):
            renewed = (await self.update(partial(_with_renewal, name, pin))).get(name)
            if renewed is not None and _extends(pin, renewed):
                if renewed == pins[name] and pin.expires_at < math.inf:
                    return len(pin.keys)
                return await self.renew(renewed)
        admit(pins | {name: pin})
        return await self._replace(name, pin, admit, await self._adopted(pin.keys, stats))

    async def _replace(self, name: str, pin: Pin, admit: Admit, adopted: Pins) -> int:
        """Pin under a temporary name, swap the two entries, and release the temporary name."""
        staged = Entry(self._store, staged_name(), pin.staged())
        own = Entry(self._store, name, pin)

        def swap(pins: Pins) -> Pins:
            if pins.pop(staged.name, None) is None:
                raise UnavailableError(f"the pin {name} has taken too long, and was released")
            if name.startswith(CLIENT_PREFIX):  # the same prompt, as it was pinned before
                pins.pop(ADOPTED_PREFIX + digest_of(pin.keys), None)
            former = pins.get(name)
            pins = admit(pins | {name: pin})
            return pins if former is None else pins | {staged.name: former.staged()}

        try:
            await self.update(lambda pins: pins | adopted | {staged.name: staged.pin})
            others = [entry for entry in await self.entries() if entry != staged]
            applied = expiries(pin.keys, [*others, own])
            count = await self._apply(pin.keys, applied)
            if count < len(pin.keys) and not is_nameless(name):
                raise UnavailableError(f"a block of {name} was evicted before it was pinned")
            if count:
                await self.update(swap)
        finally:
            await self._release_staged(staged.name)
        # Another worker may have pinned the blocks for good, for the temporary name.
        await self._settle(pin.keys, dict.fromkeys(pin.keys, math.inf) if count else {})
        return count

    async def _release_staged(self, name: str) -> None:
        try:
            await self.release(name)
        except KvorumError as error:  # it expires, and must not hide the result of the pin
            _LOG.warning("blocks stay pinned until a later pin releases them: %s", error)

    async def _restore_contexts(self, contexts: Pins, admit: Admit) -> None:
        """Pin released contexts again as far as they fit, the most recently used first."""

        def add(name: str, pins: Pins) -> Pins:
            return admit({name: contexts[name]} | pins)

        for name in sorted(contexts, key=lambda name: contexts[name].expires_at, reverse=True):
            try:
                await self.hold_context(name, partial(add, name))
            except KvorumError as error:
                _LOG.info("a shared context has made way for a pin: name=%s (%s)", name, error)

    async def _remove_unused(self) -> bool:
        """Make room in the table; return whether anything was removed.

        A pin also ends with its blocks or its namespace, and then no call removes its entry.
        """
        count = await self._tables.remove_orphans(self._store)
        for name, pin in (await self.read()).items():
            if is_nameless(name):
                reasons = {stat.reason for stat in await self._stat(pin.keys)}
                if reasons.isdisjoint({None, *UNREACHABLE}):
                    count += await self.release(name)
        return count > 0

    async def _adopted(self, keys: list[bytes], stats: Sequence[BlockStat]) -> Pins:
        """Return an entry for those of the blocks that are pinned without one, if there are any."""
        found = {stat.key: stat.pin_s for stat in stats if stat.pinned and stat.pin_s}
        if found:
            found = _unregistered(found, await self.entries())
        if found:  # another worker may have released its entry between the two reads
            entries = await self.entries()
            pinned = {x.key: x.pin_s for x in await self._stat(keys) if x.key in found and x.pin_s}
            found = _unregistered(pinned, [*entries, *await self.entries()])
        if not found:
            return {}
        pin = Pin(self._covering(keys, found)).until(time.time() + max(found.values()))
        return {ADOPTED_PREFIX + digest_of(pin.keys): pin}

    async def _permanent_among(self, keys: list[bytes]) -> set[bytes]:
        """Return the blocks that an expiring entry leaves alone, as their pin has no end."""
        return {stat.key for stat in await self._stat(keys) if stat.pin_s == math.inf}

    async def _shorten(self, released: Entry, applied: dict[bytes, float]) -> Pins:
        """Give the blocks of `released` that other entries need only the expiry of those.

        That is a pin, which a full disk may refuse. The release must not fail for it, so an entry
        is then returned that ends those pins later.
        """
        if not any(applied.values()):
            return {}
        keys = released.pin.keys
        needed = expiries(applied, [entry for entry in await self.entries() if entry != released])
        shorter = {key: until for key, until in needed.items() if until < applied[key]}
        if not shorter:
            return {}
        try:
            await self._apply(keys, shorter)
        except KvorumError as error:
            _LOG.info("pins were not shortened: name=%s (%s)", released.name, error)
            applied.update(dict.fromkeys(shorter, math.inf))
            ends_at = max(time.time(), *shorter.values())
            return {staged_name(): Pin(self._covering(keys, shorter)).until(ends_at)}
        applied.update(shorter)
        return {}

    async def _settle(
        self, keys: list[bytes], applied: dict[bytes, float], without: Entry | None = None
    ) -> int:
        """Change the pins of blocks until they are what the entries need.

        Args:
            keys: of a prompt.
            applied: those of them to change, with their pins' present expiry. It is updated.
            without: an entry that is being released. It does not count, and no pin is shortened.

        Returns:
            How many blocks of the first change are present.
        """
        counts = []
        for _ in range(_ROUNDS_MAX if applied else 0):
            needed = expiries(applied, [x for x in await self.entries() if x != without])
            changes = {key: until for key, until in needed.items() if until != applied[key]}
            if without is not None:
                changes = {k: until for k, until in changes.items() if not 0 < until < applied[k]}
            if not changes:
                break
            counts.append(await self._apply(keys, changes))
            applied.update(changes)
        return counts[0] if counts else 0

    async def _apply(self, keys: list[bytes], changes: dict[bytes, float]) -> int:
        """Pin some blocks of a prompt until these Unix times; return how many are present."""
        slots = self._known(keys).chain(b"").slots()
        now = time.time()
        by_expiry = defaultdict[float, dict[bytes, int]](dict)
        for key, slot in zip(keys, slots, strict=True):
            if key in changes:
                by_expiry[changes[key] if changes[key] > now else 0.0][key] = slot
        count = 0
        for until, blocks in sorted(by_expiry.items()):  # the unpin first, which makes room
            known = KnownKeys(tuple(blocks), self._block_tokens, tuple(blocks.values()))
            count += await self._blocks(partial(self._set_pins, known, until))
        return count

    async def _stat(self, keys: list[bytes]) -> list[BlockStat]:
        known = self._known(keys)
        return await self._blocks(lambda driver: driver.stat(known, None, Consistency.LINEARIZABLE))

    def _known(self, keys: list[bytes]) -> KnownKeys:
        return KnownKeys(tuple(keys), self._block_tokens)

    def _covering(self, keys: list[bytes], chosen: Collection[bytes]) -> list[bytes]:
        """Return the keys of an entry for some blocks of a prompt."""
        if blocks_per_segment(self._block_tokens) == 1:
            return [key for key in keys if key in chosen]
        # A block's slot follows from its position, so the blocks before it belong to the entry.
        last = max(at for at, key in enumerate(keys) if key in chosen)
        return keys[: last + 1]

    async def _set_pins(self, blocks: KnownKeys, until: float, driver: AsyncDriver) -> int:
        if not until:
            return await driver.pin(blocks, pinned=False)
        return await driver.pin(blocks, pinned=True, ttl_ms=pin_ttl_ms(until - time.time()))


async def _check_idle_ttl(driver: AsyncDriver) -> None:
    """Refuse a pin that would expire on the members while hosts serve its hits."""
    meta, _ = await driver.begin()
    if meta.idles_on_hosts:
        raise InvalidArgumentError(
            f"namespace {meta.namespace} is on host nodes and has an idle TTL, "
            "which would end the pin while it is in use",
            field="namespace",
            hint=f"run `kvorum namespace update {meta.namespace} --idle-ttl 0`; "
            "`--ttl` also limits how long KV is kept",
        )


def _extends(pin: Pin, former: Pin | None) -> bool:
    """Return whether a pin has the blocks of a former one, for at least as long."""
    return former is not None and former.keys == pin.keys and former.expires_at <= pin.expires_at


def _with_renewal(name: str, pin: Pin, pins: Pins) -> Pins:
    former = pins.get(name)
    if former is None or not _extends(pin, former):
        return pins
    names_no_user = former.names_no_user or pin.names_no_user
    return pins | {name: replace(former, staged_at=pin.staged_at, names_no_user=names_no_user)}


def _without_external(name: str, pins: Pins) -> Pins:
    return pins | {name: replace(pins[name], external=0)} if name in pins else pins


def _unregistered(pins_s: dict[bytes, float], entries: Sequence[Entry]) -> dict[bytes, float]:
    """Return those of the blocks, with the seconds left of their pins, that no entry explains."""
    needed = expiries(pins_s, entries)
    external = {key for _, _, pin in entries for key in pin.keys[: pin.external]}
    return {
        key: left_s
        for key, left_s in pins_s.items()
        if key in external or not needed[key] or needed[key] < left_s == math.inf
    }
