"""Keeps the KV of different adapters apart in vLLM's own caches, so that their hits can be saved.

vLLM's block hashes, which also address the host cache, have only an adapter's name and path. When
those come to stand for other weights, later requests get hashes with a salt.
"""

from __future__ import annotations

import copy
import secrets
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvorum.client.engines.vllm.interfaces import Request

UNKNOWN: Final = "unknown"
"""The identity of an adapter that cannot be identified."""
_ORIGINS_MAX: Final = 16_384


@dataclass(slots=True, weakref_slot=True, eq=False)
class Origin:
    """What computed the KV of all requests that can share pages and rows with each other.

    Invariant: while `is_valid`, all KV under their hashes was computed by or loaded for `adapter`.

    Attributes:
        adapter: the adapter's identity; empty for none.
        salt: separates their hashes from those of other origins; empty for vLLM's own hashes.
        is_valid: False once one of the requests has run with something else, or a step has failed.
        name: the adapter's name, by which routers know it; None for no adapter.
    """

    adapter: str
    salt: str
    is_valid: bool = True
    name: str | None = None

    @property
    def is_known(self) -> bool:
        """Whether the KV may be saved."""
        return self.is_valid and self.adapter != UNKNOWN


class Origins:
    """The origins of one engine."""

    def __init__(self) -> None:
        self._origins: dict[tuple[tuple[str, ...], str], Origin] = {}
        self._latest: weakref.WeakValueDictionary[str | None, Origin] = (
            weakref.WeakValueDictionary()
        )
        self._private: weakref.WeakSet[Origin] = weakref.WeakSet()
        self._unsalted: set[tuple[str, ...]] = set()
        """The names and paths whose plain hashes an origin has used."""

    def get(self, lora: Any, adapter: str) -> Origin:
        """Return a valid origin for a `LoRARequest` or None, which is to run with `adapter`."""
        label = (lora.lora_name, lora.lora_path) if lora else ()
        origin = self._origins.pop((label, adapter), None)
        if origin is None or not origin.is_valid:
            origin = Origin(adapter, self._new_salt(label), name=lora.lora_name if lora else None)
        self._origins[label, adapter] = origin
        self._latest[origin.name] = origin
        if len(self._origins) > _ORIGINS_MAX:
            # The least recently used, which `invalidate_all` could no longer reach.
            self._origins.pop(next(iter(self._origins))).is_valid = False
        return origin

    def is_current(self, origin: Origin) -> bool:
        """Return whether an origin is valid, and the latest one under its adapter's name."""
        return origin.is_valid and self._latest.get(origin.name) is origin

    def private(self, adapter: str) -> Origin:
        """Return an origin for one request, which then shares no KV within the engine."""
        origin = Origin(adapter, secrets.token_hex(16))
        self._private.add(origin)
        return origin

    def invalidate_all(self) -> None:
        """Keep later requests from all KV that the engine has now."""
        for origin in (*self._origins.values(), *self._private):
            origin.is_valid = False

    def _new_salt(self, label: tuple[str, ...]) -> str:
        # Routers and other connectors may rely on vLLM's hashes, so keep them wherever possible.
        if label in self._unsalted or len(self._unsalted) >= _ORIGINS_MAX:
            return secrets.token_hex(16)
        self._unsalted.add(label)
        return ""


@dataclass(frozen=True, slots=True)
class _SaltedHasher:
    """Replaces a request's block hasher."""

    plain: Callable[[Request], list[bytes]]
    salt: str

    def __call__(self, request: Request) -> list[bytes]:
        if not request.block_hashes:  # each later hash depends on the first
            request = copy.copy(request)  # lookups read the request's own salt in other threads
            request.cache_salt = self.salt + (request.cache_salt or "")
        return self.plain(request)


def salt_hashes(request: Request, salt: str) -> bool:
    """Give a request without pages the hashes of an origin; return whether they have changed."""
    hasher = request._block_hasher  # noqa: SLF001  # vLLM has no accessor
    earlier_salt = ""
    if isinstance(hasher, _SaltedHasher):
        earlier_salt = hasher.salt
        hasher = hasher.plain
    if hasher is None or salt == earlier_salt:
        return False
    request._block_hasher = _SaltedHasher(hasher, salt) if salt else hasher  # noqa: SLF001  # vLLM has no accessor
    request.block_hashes.clear()  # in place, because the host cache refers to this list
    request.update_block_hashes()
    return True
