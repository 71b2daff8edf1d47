"""Named pins: the blocking interface to the registry of pins; see `ops.pins.registry`."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeVar

from kvorum.client.api.sync import Client
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.pins.entries import Entry, Pin, Pins, is_nameless
from kvorum.client.ops.pins.registry import UNREACHABLE, Admit, PinRegistry, admit_all
from kvorum.client.ops.pins.tables import KIND, QUOTA_BYTES, PinTables
from kvorum.client.prompts.records import Id, decode_record, hashed_name
from kvorum.client.prompts.store import PromptStore
from kvorum.client.types.results import Pinned
from kvorum.core.errors import InternalError, UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_duration, check_name

_LOG: Final = logging.getLogger(__name__)

T = TypeVar("T")

_STORED_WAIT_S: Final = 10.0
_POLL_S: Final = 0.02


class PinnedPrefixes:
    """Pins prompt prefixes in the namespace of `client` by name. It is thread-safe."""

    def __init__(self, store: PromptStore, client: Client) -> None:
        self.store = store
        self.client = client
        self.chains = ChainOps(client)
        self._table = store.table(KIND, quota_bytes=QUOTA_BYTES)
        self._registry = PinRegistry(
            partial(_blocking, self.chains.run),
            self.chains.block_tokens,
            PinTables(partial(_blocking, self._table.run), self.chains.namespace),
            store.name,
        )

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
            return Pinned(len(keys) * self.chains.block_tokens)
        return Pinned(0)

    def hold(
        self,
        name: str,
        keys: list[bytes],
        expires_at: float,
        admit: Admit = admit_all,
        *,
        names_no_user: bool = False,
    ) -> None:
        """Internal: see `PinRegistry.hold`."""
        pin = Pin(keys, names_no_user=names_no_user).until(expires_at)
        _finish(self._registry.hold(name, pin, admit))

    def hold_context(self, name: str, register: Callable[[Pins], Pins]) -> bool:
        """Internal: see `PinRegistry.hold_context`."""
        return _finish(self._registry.hold_context(name, register))

    def renew(self, pin: Pin) -> None:
        """Internal: see `PinRegistry.renew`."""
        _finish(self._registry.renew(pin))

    def unpin(self, name: str, *, owner: Id | None = None) -> bool:
        """Release a prefix and return whether it was registered; raises `KvorumError`."""
        return self.release(_entry_name(name, owner), lambda _: True)

    def release_expired(self) -> int:
        """Release the prefixes whose TTL has passed and return how many; raises `KvorumError`."""
        return _finish(self._registry.release_expired())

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
        pins = self.read()
        return {name: len(pin.keys) * size for name, pin in pins.items() if not is_nameless(name)}

    def read(self) -> Pins:
        """Internal: return this store's entries."""
        return _finish(self._registry.read())

    def entries(self) -> list[Entry]:
        """Internal: return the entries of all stores."""
        return _finish(self._registry.entries())

    def update(self, change: Callable[[Pins], Pins]) -> Pins:
        """Internal: see `PinRegistry.update`."""
        return _finish(self._registry.update(change))

    def release(self, name: str, condition: Callable[[Pin], bool], store: str = "") -> bool:
        """Internal: see `PinRegistry.release`. `store` names another store than its own."""
        registry = self._registry.of_store(store) if store else self._registry
        return _finish(registry.release(name, condition))

    def is_stored(self, keys: Sequence[bytes], wait_s: float) -> bool:
        """Internal: return whether all blocks are present, after up to `wait_s` for their saves."""
        deadline = time.monotonic() + wait_s
        while reasons := {
            stat.reason for stat in self.chains.stat(keys) if stat.reason is not None
        }:
            if reasons & UNREACHABLE:
                raise UnavailableError("no replica of the prefix is reachable")
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True


def _entry_name(name: str, owner: Id | None) -> str:
    return name if owner is None else f"owner/{hashed_name(owner, 'owner')}/{name}"


async def _blocking(
    run: Callable[[Callable[[AsyncDriver], Awaitable[T]]], T],
    function: Callable[[AsyncDriver], Awaitable[T]],
) -> T:
    """A `DriverCall` that blocks the caller's thread instead of suspending."""
    return run(function)


def _finish(call: Coroutine[Any, Any, T]) -> T:
    """Run a call of a registry whose `DriverCall`s block.

    It stays in the caller's thread, where its callbacks may use the blocking client too.
    """
    try:
        call.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    call.close()
    raise InternalError("the registry of pins has waited for an event loop")
