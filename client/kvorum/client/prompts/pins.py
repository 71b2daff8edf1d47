"""The registry of pinned prefixes.

A node has one pin flag per block, but prefixes overlap. The registry records who needs which
blocks, so that releasing one prefix leaves the others pinned.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeAlias

import msgspec

from kvorum.client.prompts.chains import ChainOps
from kvorum.client.prompts.records import decode_record
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.client.sync import Client
from kvorum.core.extras import KeyExtras
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_name

_LOG: Final = logging.getLogger(__name__)

QUOTA_BYTES: Final = 16 << 20
"""Size of the registries of all namespaces."""
_STORED_WAIT_S: Final = 10.0
_POLL_S: Final = 0.02
_RECONCILE_ATTEMPTS: Final = 4


class Pin(msgspec.Struct, frozen=True):
    """A registered prefix.

    Attributes:
        external: leading blocks that were already pinned by other means, and stay pinned.
        used_at: Unix time of a shared context's last use; None for a permanent pin.
        terms: a shared context's hashed terms.
    """

    keys: list[bytes]
    external: int = 0
    used_at: float | None = None
    terms: bytes = b""


Pins: TypeAlias = dict[str, Pin]


class PinnedPrefixes:
    """Pins prompt prefixes in the namespace of `client` by name. It is thread-safe."""

    def __init__(self, store: PromptStore, client: Client) -> None:
        self.store = store
        self.chains = ChainOps(client)
        self._table = store.table("pins", quota_bytes=QUOTA_BYTES)

    def pin(
        self,
        name: str,
        tokens: Tokens,
        *,
        prefill: Callable[[list[int]], object] | None = None,
        extras: KeyExtras | str | bytes | None = None,
    ) -> int:
        """Pin the full blocks of `tokens` until `unpin`, replacing the prefix that had this name.

        Args:
            name: 1 to 128 of `a-z 0-9 . _ -`.
            tokens: token ids of the prefix.
            prefill: called with the token ids if blocks are missing; it must run them through an
                engine that stores their KV, such as `CachedGenerator.prefill`.
            extras: the key extras that the engine uses.

        Returns:
            The number of tokens pinned; 0 after a cluster failure.
        """
        check_name(name, "name")
        with self.store.best_effort():
            keys = self.chains.keys(tokens, extras)
            if prefill is not None and any(stat.reason for stat in self.chains.stat(keys)):
                prefill(token_array(tokens).tolist())
                self._wait_until_stored(keys)
            self.release(name, lambda old: old.keys != keys)
            pin = Pin(keys, self.external_blocks(keys))
            self.update(lambda pins: pins | {name: pin})
            if (blocks := self.chains.pin(keys)) < len(keys):
                message = "prefix is not fully stored, check prefill and extras: name=%s %d of %d"
                _LOG.warning(message, name, blocks, len(keys))
            return blocks * self.chains.block_tokens
        return 0

    def unpin(self, name: str) -> bool:
        """Release a prefix and return whether it was registered; raises `KvorumError`."""
        return self.release(name, lambda _: True)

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
        self.chains.unpin(pin.keys, max(pin.external, _held(pin.keys, pins.values())))
        pins = self.update(lambda old: {n: p for n, p in old.items() if (n, p) != (name, pin)})
        # Other workers may be adding or removing prefixes with the same blocks.
        applied = None
        for _ in range(_RECONCILE_ATTEMPTS):
            if (held := max(pin.external, _held(pin.keys, pins.values()))) == applied:
                break
            self.chains.pin(pin.keys[:held])
            self.chains.unpin(pin.keys, held)
            applied, pins = held, self.read()
        return True

    def external_blocks(self, keys: Sequence[bytes]) -> int:
        """Internal: return how many leading blocks are pinned outside the registry."""
        before, stats = self.read(), self.chains.stat(keys)
        pins = [*before.values(), *self.read().values()]  # other workers may pin or unpin meanwhile
        pinned = next((stat.index for stat in stats if not stat.pinned), len(keys))
        if pinned > _held(keys, pins):
            return pinned
        return max((common_prefix(keys, pin.keys[: pin.external]) for pin in pins), default=0)

    def permanent_blocks(self, keys: Sequence[bytes]) -> int:
        """Internal: return how many leading blocks are pinned other than by shared contexts."""
        permanent = _held(keys, [pin for pin in self.read().values() if pin.used_at is None])
        return max(permanent, self.external_blocks(keys))

    def _wait_until_stored(self, keys: Sequence[bytes]) -> None:
        """Engines store and nodes replicate in the background, and a pin needs its block."""
        deadline, replicas = time.monotonic() + _STORED_WAIT_S, self.chains.replicas()
        while time.monotonic() < deadline:
            if all(len(stat.zones) >= replicas for stat in self.chains.stat(keys)):
                return
            time.sleep(_POLL_S)


def _held(keys: Sequence[bytes], pins: Iterable[Pin]) -> int:
    return max((common_prefix(keys, pin.keys) for pin in pins), default=0)
