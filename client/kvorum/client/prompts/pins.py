"""The registry of pinned prefixes.

A node has one pin flag per block, but prefixes overlap. The registry records who needs which
blocks, so that releasing one prefix leaves the others pinned.

Each block is pinned until the latest expiry of its prefixes. The nodes enforce that, so a pin ends
even if no worker is left to remove its entry.

Shared contexts only use the room that other pins leave, and never shorten a permanent pin.
"""

from __future__ import annotations

import logging
import math
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import Final, TypeAlias

import msgspec

from kvorum.client.api.sync import Client
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.prompts.records import Id, decode_record, hashed_name
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.client.types.results import Pinned
from kvorum.core import error_fields
from kvorum.core.errors import KvorumError, OverloadedError, QuotaError, UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.lookups.miss_reason import MissReason
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_duration, check_name

_LOG: Final = logging.getLogger(__name__)

QUOTA_BYTES: Final = 16 << 20
"""Size of the registries of all namespaces."""
REQUEST_PREFIX: Final = "request/"
"""How the names of the pins that requests to an engine made start."""
UNNAMED: Final = "#"
"""Precedes the generated name of such a pin. No given name has it."""
COMMAND_PREFIX: Final = "command/"
"""How the names of the pins of `kvorum pin` start. Their owners follow as they were given."""
_STAGED_PREFIX: Final = "staged/"
_OWNER_CHARS: Final = 8
_STORED_WAIT_S: Final = 10.0
_STAGED_S: Final = 600.0
_POLL_S: Final = 0.02
_RECONCILE_ATTEMPTS: Final = 4


class Pin(msgspec.Struct, frozen=True):
    """A registered prefix.

    Attributes:
        external: leading blocks that were already pinned by other means, and stay pinned.
        used_at: Unix time of a shared context's last use; None for a permanent pin.
        terms: a shared context's hashed terms.
        staged_at: `_STAGED_S` before the entry expires, as a Unix time; 0 for never.
        names_no_user: whether a request without a user has made or renewed it.
    """

    keys: list[bytes]
    external: int = 0
    used_at: float | None = None
    terms: bytes = b""
    staged_at: float = 0.0
    names_no_user: bool = False

    @property
    def expires_at(self) -> float:
        """The Unix time of its expiry, which may be infinite."""
        return self.staged_at + _STAGED_S if self.staged_at else math.inf

    def until(self, expires_at: float) -> Pin:
        """Return a copy with this expiry."""
        staged_at = expires_at - _STAGED_S if expires_at < math.inf else 0.0
        return msgspec.structs.replace(self, staged_at=staged_at)


Pins: TypeAlias = dict[str, Pin]


class PinnedPrefixes:
    """Pins prompt prefixes in the namespace of `client` by name. It is thread-safe."""

    def __init__(self, store: PromptStore, client: Client) -> None:
        self.store = store
        self.chains = ChainOps(client)
        self._table = store.table("pins", quota_bytes=QUOTA_BYTES)

    def pin(  # keyword-only
        self,
        name: str,
        tokens: Tokens,
        *,
        prefill: Callable[[list[int]], object] | None = None,
        extras: KeyExtras | str | bytes | None = None,
        ttl_s: float | timedelta | None = None,
        owner: Id | None = None,
    ) -> Pinned:
        """Pin the full blocks of `tokens`, replacing the prefix that had this name and owner.

        Args:
            name: 1 to 128 of `a-z 0-9 . _ -`.
            tokens: token ids of the prefix.
            prefill: called with the token ids if blocks are missing; it must run them through an
                engine that stores their KV, such as `CachedGenerator.prefill`.
            extras: the key extras that the engine uses.
            ttl_s: seconds from now after which the nodes unpin it; None for never.
            owner: each owner has its own names, so that it cannot end another's pin.

        Returns:
            The number of tokens pinned. After a failure it is 0, and the former prefix stays.
            With host nodes, its `single_copy` counts the tokens that no member has on disk.
        """
        entry = _entry_name(check_name(name, "name"), owner)
        lifetime_s = math.inf if ttl_s is None else check_duration(ttl_s, "ttl_s")
        with self.store.best_effort():
            self.release_expired()  # first, because it fails at once during an outage
            keys = self.chains.keys(tokens, extras)
            if prefill is not None and not self.is_stored(keys, 0.0):
                prefill(token_array(tokens).tolist())
            if not self.is_stored(keys, 0.0 if prefill is None else _STORED_WAIT_S):
                _LOG.warning("prefix is not fully stored, check prefill and extras: name=%s", name)
                return Pinned(0)
            self.hold(entry, keys, time.time() + lifetime_s)
            size = self.chains.block_tokens
            single_tokens = size * sum(stat.single_copy for stat in self.chains.stat(keys))
            if single_tokens:
                message = "the members have not taken a pin yet: name=%s tokens=%d"
                _LOG.warning(message, name, single_tokens)
            return Pinned(len(keys) * size, single_tokens)
        return Pinned(0)

    def hold(
        self,
        name: str,
        keys: list[bytes],
        expires_at: float,
        admit: Callable[[Pins], Pins] = lambda pins: pins,
        *,
        names_no_user: bool = False,
    ) -> Pins:
        """Internal: pin stored blocks or renew their pin, and return the registry.

        `admit` gets the registry as it would become, and may raise `QuotaError` to refuse the pin.
        If the pin does not fit, shared contexts make way for it.
        """
        wanted = Pin(keys, names_no_user=names_no_user)
        try:
            return self._hold(name, wanted, expires_at, admit)
        except OverloadedError as error:
            if not is_out_of_room(error):
                raise
            pins = self.read()
            if not (contexts := contexts_of(pins)):
                raise
        others = {other: pin for other, pin in pins.items() if other not in contexts}
        admit(others | {name: Pin(keys)})
        # Only the nodes know how much room is missing. So all go, and those that fit return.
        try:
            for other in contexts:
                self.release(other, lambda _: True)
            return self._hold(name, wanted, expires_at, admit)
        finally:
            self._restore_contexts(contexts, admit)

    def _restore_contexts(self, contexts: Pins, admit: Callable[[Pins], Pins]) -> None:
        """Pin released contexts again as far as they fit, the most recently used first."""

        def add(name: str, pins: Pins) -> Pins:
            return admit({name: contexts[name]} | pins)

        for name in sorted(contexts, key=lambda name: contexts[name].expires_at, reverse=True):
            try:
                self.hold_context(name, partial(add, name))
            except KvorumError as error:
                _LOG.info("a shared context has made way for a pin: name=%s (%s)", name, error)

    def hold_context(self, name: str, register: Callable[[Pins], Pins]) -> bool:
        """Internal: pin a shared context if `register` adds it; return whether it did.

        Raises:
            KvorumError: the pin failed. A new context is then not registered either.
        """
        is_new = False

        def change(pins: Pins) -> Pins:
            nonlocal is_new
            is_new = name not in pins
            return register(pins)

        pins = self.update(change)
        if name not in pins:
            return False
        try:
            self.renew_context(pins[name], pins)
        except KvorumError:
            if is_new:
                self.release(name, lambda _: True)
            raise
        return True

    def renew_context(self, context: Pin, pins: Pins) -> None:
        """Internal: pin a context's blocks for as long as the registry `pins` needs them."""
        self.reconcile(context.keys, pins, first_block=self._first_own_block(context))

    def _first_own_block(self, pin: Pin) -> int:
        """Return how many leading blocks an expiring entry must leave, as their pin is permanent.

        `Client.pin` may have pinned them after the entry, which the registry does not show.
        """
        stats = self.chains.stat(pin.keys)
        return next((stat.index for stat in stats if stat.pin_s < math.inf), len(stats))

    def _hold(
        self, name: str, wanted: Pin, expires_at: float, admit: Callable[[Pins], Pins]
    ) -> Pins:
        keys, was_current = wanted.keys, False

        def renew(pins: Pins) -> Pins:
            nonlocal was_current
            if name not in pins or pins[name].keys != keys:
                return pins
            renewed = pins[name].until(expires_at)
            if wanted.names_no_user:
                renewed = msgspec.structs.replace(renewed, names_no_user=True)
            was_current = renewed == pins[name]
            return pins | {name: renewed}

        pins = self.update(renew)
        is_registered = name in pins and pins[name].keys == keys
        # A strong block has a version, and needs no pin.
        if is_registered and all(x.pinned or x.version for x in self.chains.stat(keys)):
            if not was_current or expires_at == math.inf:
                self._reconcile_entry(pins[name], pins)
            return pins
        # Pin under a temporary name, swap the two entries, and release the temporary name.
        pin = msgspec.structs.replace(wanted, external=self.external_blocks(keys)).until(expires_at)
        staged = f"{_STAGED_PREFIX}{secrets.token_hex(8)}"

        def stage(entry: Pin) -> Pins:
            return {staged: entry.until(time.time() + _STAGED_S)}

        admit(pins | {name: pin})
        pins = self.update(lambda pins: pins | stage(pin))
        try:
            if self._pin_until(keys, _expiries(keys, [*pins.values(), pin])) < len(keys):
                raise UnavailableError(f"a block of {name} was evicted before it was pinned")
            pins = self.update(
                lambda pins: admit(pins | {name: pin}) | stage(pins.get(name, Pin([])))
            )
        finally:
            self.unpin(staged)
        self._reconcile_entry(pin, self.read())  # the temporary name had its own expiry
        return pins

    def _reconcile_entry(self, pin: Pin, pins: Pins) -> None:
        # Another worker may release the entry meanwhile, and a permanent pin would then never end.
        self.reconcile(pin.keys, pins, pin if pin.expires_at == math.inf else None)

    def unpin(self, name: str, *, owner: Id | None = None) -> bool:
        """Release a prefix and return whether it was registered; raises `KvorumError`."""
        return self.release(_entry_name(name, owner), lambda _: True)

    def release_expired(self) -> int:
        """Release the prefixes whose TTL has passed and return how many; raises `KvorumError`."""
        now = time.time()
        names = [name for name, pin in self.read().items() if pin.expires_at <= now]
        return sum(self.release(name, lambda pin: pin.expires_at <= now) for name in names)

    def release_abandoned(self, overdue_s: float) -> None:
        """Internal: release expired prefixes in namespaces whose own workers have not done so."""
        others = {entry.name for entry in self._table.list()} - {self.chains.namespace}
        for namespace in others.intersection(self.store.namespaces()) if others else ():
            found = self._table.get(namespace)
            pins = {} if found is None else decode_record(found.value, Pins)
            if any(pin.expires_at + overdue_s < time.time() for pin in pins.values()):
                with self.store.temporary_client(namespace) as client:
                    PinnedPrefixes(self.store, client).release_expired()

    def names(self) -> dict[str, int]:
        """Return the tokens of each prefix, shared contexts included; raises `KvorumError`."""
        size = self.chains.block_tokens
        return {name: len(pin.keys) * size for name, pin in self.read().items()}

    def read(self) -> Pins:
        """Internal: return the registry."""
        found = self._table.get(self.chains.namespace)
        return {} if found is None else decode_record(found.value, Pins)

    def update(self, change: Callable[[Pins], Pins]) -> Pins:
        """Internal: change the registry atomically and return it."""

        def apply(old: bytes | None) -> bytes | None:
            pins = change({} if old is None else decode_record(old, Pins))
            return msgspec.msgpack.encode(pins) if pins else None

        new = self._table.update(self.chains.namespace, apply)
        return {} if new is None else decode_record(new, Pins)

    def release(self, name: str, condition: Callable[[Pin], bool]) -> bool:
        """Internal: remove a prefix that meets `condition`, and unpin what no other one needs."""
        pins = self.read()
        pin = pins.pop(name, None)
        if pin is None or not condition(pin):
            return False
        # Unpinning comes first, so that a crash leaves no pinned block without an entry.
        # A temporary name expires too, but stands for a prefix that may be permanent.
        is_expiring = pin.expires_at < math.inf and not name.startswith(_STAGED_PREFIX)
        is_context = pin.used_at is not None
        first_block = self._first_own_block(pin) if is_expiring or is_context else 0
        released = msgspec.structs.replace(pin, external=max(pin.external, first_block))
        self._unpin_except(released, _needed(pin.keys, pins.values()))
        pins = self.update(lambda old: {n: p for n, p in old.items() if (n, p) != (name, pin)})
        self.reconcile(pin.keys, pins, released, first_block)
        return True

    def reconcile(
        self, keys: list[bytes], pins: Pins, released: Pin | None = None, first_block: int = 0
    ) -> None:
        """Internal: pin blocks for as long as the registry needs them, after it changed to `pins`.

        The blocks of `released` that it does not need are unpinned. Those before `first_block`
        keep the pins that they have.
        """
        # Other workers may be adding or removing prefixes with the same blocks.
        applied = None
        for _ in range(_RECONCILE_ATTEMPTS):
            if (expiries := _expiries(keys, pins.values())) == applied:
                break
            self._pin_until(keys, [0.0] * first_block + expiries[first_block:])
            if released is not None:
                self._unpin_except(released, _needed(keys, pins.values()))
            applied, pins = expiries, self.read()

    def _pin_until(self, keys: list[bytes], expiries: list[float]) -> int:
        """Pin the blocks that have an expiry; return how many of them are present."""
        present = end = 0
        for expires_at, run in groupby(expiries):
            first, end = end, end + len(list(run))
            if expires_at:
                present += self.chains.pin(keys[:end], first, expires_at - time.time())
        return present

    def _unpin_except(self, pin: Pin, needed: list[bytes]) -> None:
        # In a chain of tokens `needed` is a prefix. Opaque keys may have any order.
        keys = list(dict.fromkeys([*needed, *pin.keys]))
        if (first_block := max(pin.external, len(needed))) < len(keys):
            self.chains.unpin(keys, first_block)

    def external_blocks(self, keys: Sequence[bytes]) -> int:
        """Internal: return how many leading blocks are pinned outside the registry."""
        before, stats = self.read(), self.chains.stat(keys)
        pins = [*before.values(), *self.read().values()]  # other workers may pin or unpin meanwhile
        pinned = next((stat.index for stat in stats if not stat.pinned), len(keys))
        if pinned > _held(keys, pins):
            return pinned
        return max((common_prefix(keys, pin.keys[: pin.external]) for pin in pins), default=0)

    def is_stored(self, keys: Sequence[bytes], wait_s: float) -> bool:
        """Internal: return whether all blocks are present, after up to `wait_s` for their saves."""
        deadline = time.monotonic() + wait_s
        while reasons := {
            stat.reason for stat in self.chains.stat(keys) if stat.reason is not None
        }:
            if reasons & {MissReason.NODE_DOWN, MissReason.TIMEOUT}:
                raise UnavailableError("no replica of the prefix is reachable")
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True


def is_out_of_room(error: OverloadedError) -> bool:
    """Return whether a pin has exceeded a limit, rather than met a busy node."""
    return isinstance(error, QuotaError) or error.field == error_fields.PINNED_MAX


def contexts_of(pins: Pins) -> Pins:
    """Return the shared contexts of a registry."""
    return {name: pin for name, pin in pins.items() if pin.used_at is not None}


def is_automatic(name: str, pin: Pin) -> bool:
    """Return whether requests caused an entry, so that it may hold a user's data."""
    return pin.used_at is not None or name.startswith((REQUEST_PREFIX, _STAGED_PREFIX))


def is_named(name: str) -> bool:
    """Return whether the request that made a pin has given it a name."""
    return name.startswith(REQUEST_PREFIX) and UNNAMED not in name


def label_of(entry: str) -> tuple[str, str] | None:
    """Return the owner and the name that a list shows for an entry; None if it is temporary."""
    if entry.startswith(_STAGED_PREFIX):
        return None
    if entry.count("/") != 2:
        return "application", entry
    kind, owner, name = entry.split("/")
    if not entry.startswith(COMMAND_PREFIX):  # only the owner's hash is stored
        owner = f"{'application' if kind == 'owner' else kind}:{owner[:_OWNER_CHARS]}"
    if kind == "context" or UNNAMED in name:  # a shell would read a comment or a flag
        name = name.lstrip(f"{UNNAMED}-")
    return owner, name


def _entry_name(name: str, owner: Id | None) -> str:
    return name if owner is None else f"owner/{hashed_name(owner, 'owner')}/{name}"


def _needed(keys: Sequence[bytes], pins: Iterable[Pin]) -> list[bytes]:
    """Return those of `keys` that any of `pins` has."""
    held = {key for pin in pins for key in pin.keys}
    return [key for key in keys if key in held]


def _expiries(keys: Sequence[bytes], pins: Iterable[Pin]) -> list[float]:
    """Return the Unix time until which `pins` need each of `keys`; 0 if none does."""
    latest = dict.fromkeys(keys, 0.0)
    for pin in pins:
        for key in latest.keys() & pin.keys:
            latest[key] = max(latest[key], pin.expires_at)
        for key in latest.keys() & pin.keys[: pin.external]:
            latest[key] = math.inf
    return [latest[key] for key in keys]


def _held(keys: Sequence[bytes], pins: Iterable[Pin]) -> int:
    return common_prefix(keys, _needed(keys, pins))
