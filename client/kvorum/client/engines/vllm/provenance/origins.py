"""Keeps the KV of different adapters apart in vLLM's own caches, so that their hits can be saved.

vLLM's block hashes have only an adapter's name and path. When
those come to stand for other weights, later requests get hashes with a salt.

A salted hash is vLLM's hash, XORed with a random mask. So the KV events can have vLLM's hashes.
"""

from __future__ import annotations

import hashlib
import secrets
import weakref
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, cast

from kvorum.client.engines.vllm.engine.interfaces import Request

PageHash: TypeAlias = int | bytes
"""In a KV event: the whole hash, or its last 64 bits."""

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

    def unsalted(self, hashes: Iterable[PageHash]) -> list[PageHash]:
        """Return vLLM's own hashes for those in an event of one of the requests."""
        if not self.salt:
            return list(hashes)
        mask = _mask_of(self.salt)
        last_bits = int.from_bytes(mask[-8:])
        return [page ^ last_bits if isinstance(page, int) else _xor(page, mask) for page in hashes]


class Origins:
    """The origins of one engine."""

    def __init__(self) -> None:
        self._origins: dict[tuple[tuple[str, ...], str], Origin] = {}
        self._latest: weakref.WeakValueDictionary[str | None, Origin] = (
            weakref.WeakValueDictionary()
        )
        self._private: weakref.WeakSet[Origin] = weakref.WeakSet()
        self._flushed: weakref.WeakSet[Origin] = weakref.WeakSet()
        """Those that were valid until `invalidate_all`, which implies no change of adapter."""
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

    def adapter_of(self, name: str | None) -> str:
        """Return the identity that an adapter's name stands for, as far as requests have shown."""
        if name is None:
            return ""
        origin = self._latest.get(name)
        is_known = origin is not None and (origin.is_valid or origin in self._flushed)
        return origin.adapter if origin and is_known else UNKNOWN

    def private(self, adapter: str) -> Origin:
        """Return an origin for one request, which then shares no KV within the engine."""
        origin = Origin(adapter, secrets.token_hex(16))
        self._private.add(origin)
        return origin

    def invalidate_all(self) -> None:
        """Keep later requests from all KV that the engine has now."""
        for origin in (*self._origins.values(), *self._private):
            if origin.is_valid:
                self._flushed.add(origin)
            origin.is_valid = False

    def _new_salt(self, label: tuple[str, ...]) -> str:
        # Routers and other connectors may rely on vLLM's hashes, so keep them wherever possible.
        if label in self._unsalted or len(self._unsalted) >= _ORIGINS_MAX:
            return secrets.token_hex(16)
        self._unsalted.add(label)
        return ""


def _mask_of(salt: str) -> bytes:
    return hashlib.sha512(salt.encode()).digest()


def _xor(block_hash: bytes, mask: bytes) -> bytes:
    size = len(block_hash)
    return (int.from_bytes(block_hash) ^ int.from_bytes(mask[-size:])).to_bytes(size)


@dataclass(frozen=True, slots=True)
class _UnsaltedHashes:
    """A view of a request's hashes, from which vLLM's hasher takes their number and the last."""

    salted: Sequence[bytes]
    mask: bytes

    def __len__(self) -> int:
        return len(self.salted)

    def __getitem__(self, at: int) -> bytes:
        return _xor(self.salted[at], self.mask)


@dataclass(slots=True)
class _UnsaltedRequest:
    """A view of a request. A copy would be too slow, because each new token needs one."""

    request: Request
    block_hashes: _UnsaltedHashes

    def __getattr__(self, name: str) -> Any:
        return getattr(self.request, name)


@dataclass(frozen=True, slots=True)
class _SaltedHasher:
    """Replaces a request's block hasher."""

    plain: Callable[[Request], list[bytes]]
    salt: str
    mask: bytes

    def __call__(self, request: Request) -> list[bytes]:
        view = _UnsaltedRequest(request, _UnsaltedHashes(request.block_hashes, self.mask))
        return [_xor(block_hash, self.mask) for block_hash in self.plain(cast("Request", view))]


def salt_hashes(request: Request, salt: str) -> bool:
    """Give a request without pages the hashes of an origin; return whether they have changed."""
    hasher = request._block_hasher  # noqa: SLF001  # vLLM has no accessor
    earlier_salt = ""
    if isinstance(hasher, _SaltedHasher):
        earlier_salt = hasher.salt
        hasher = hasher.plain
    if hasher is None or salt == earlier_salt:
        return False
    if salt:
        hasher = _SaltedHasher(hasher, salt, _mask_of(salt))
    request._block_hasher = hasher  # noqa: SLF001  # vLLM has no accessor
    request.block_hashes.clear()  # in place, because other connectors refer to this list
    request.update_block_hashes()
    return True
