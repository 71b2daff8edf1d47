"""The registry of pinned prefixes.

A node has one pin flag per block, but prefixes overlap. The registry records who needs which
blocks, so that releasing one prefix leaves the others pinned.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeAlias

import msgspec

from kvorum.client.prompts.chains import ChainOps
from kvorum.client.prompts.records import decode_record
from kvorum.client.prompts.store import PromptStore
from kvorum.client.prompts.tokenization import common_prefix
from kvorum.client.sync import Client
from kvorum.core.errors import UnavailableError
from kvorum.core.extras import KeyExtras
from kvorum.core.miss_reason import MissReason
from kvorum.core.tokens import Tokens, token_array
from kvorum.core.validation import check_name

_LOG: Final = logging.getLogger(__name__)

QUOTA_BYTES: Final = 16 << 20
"""Size of the registries of all namespaces."""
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
        staged_at: Unix time at which a temporary entry was made; 0 for any other.
    """

    keys: list[bytes]
    external: int = 0
    used_at: float | None = None
    terms: bytes = b""
    staged_at: float = 0.0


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
            The number of tokens pinned. After a failure it is 0, and the former prefix stays.
        """
        check_name(name, "name")
        with self.store.best_effort():
            pins = self.read()  # first, because it fails at once during an outage
            keys = self.chains.keys(tokens, extras)
            if prefill is not None and not self._is_stored(keys, 0.0):
                prefill(token_array(tokens).tolist())
            if not self._is_stored(keys, 0.0 if prefill is None else _STORED_WAIT_S):
                _LOG.warning("prefix is not fully stored, check prefill and extras: name=%s", name)
                return 0
            for staged, pin in pins.items():  # left by a worker that failed in `_replace`
                if 0 < pin.staged_at < time.time() - _STAGED_S:
                    self.unpin(staged)
            is_registered = name in pins and pins[name].keys == keys
            # A strong block has a version, and needs no pin.
            if not is_registered or not all(x.pinned or x.version for x in self.chains.stat(keys)):
                self._replace(name, Pin(keys, self.external_blocks(keys)))
            return len(keys) * self.chains.block_tokens
        return 0

    def _replace(self, name: str, pin: Pin) -> None:
        """Pin under a temporary name, swap the two entries, and release the temporary name."""
        staged = f"staged/{secrets.token_hex(8)}"

        def stage(entry: Pin) -> Pins:
            return {staged: msgspec.structs.replace(entry, staged_at=time.time())}

        self.update(lambda pins: pins | stage(pin))
        try:
            if self.chains.pin(pin.keys) < len(pin.keys):
                raise UnavailableError(f"a block of {name} was evicted before it was pinned")
            self.update(lambda pins: pins | stage(pins.get(name, Pin([]))) | {name: pin})
        finally:
            self.unpin(staged)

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
            if (held := _held(pin.keys, pins.values())) == applied:
                break
            self.chains.pin(pin.keys[:held])
            self.chains.unpin(pin.keys, max(pin.external, held))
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

    def _is_stored(self, keys: Sequence[bytes], wait_s: float) -> bool:
        """Return whether all blocks are present, waiting for an engine's background store."""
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


def _held(keys: Sequence[bytes], pins: Iterable[Pin]) -> int:
    return max((common_prefix(keys, pin.keys) for pin in pins), default=0)
