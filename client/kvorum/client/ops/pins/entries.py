"""The entries of the registry of pins, their names, and which blocks they need for how long."""

from __future__ import annotations

import hashlib
import math
import secrets
import time
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import msgspec

REQUEST_PREFIX: Final = "request/"
"""How the names of the pins that requests to an engine made start."""
UNNAMED: Final = "#"
"""Precedes the generated name of such a pin. No given name has it."""
COMMAND_PREFIX: Final = "command/"
"""How the names of the pins of `kvorum pin` start. Their owners follow as they were given."""
CLIENT_PREFIX: Final = "client/"
"""Precedes the digest of a prompt that was pinned without a name."""
ADOPTED_PREFIX: Final = "adopted/"
"""Precedes the digest of blocks that were found pinned without an entry."""
_STAGED_PREFIX: Final = "staged/"
_STAGED_S: Final = 600.0
_OWNER_CHARS: Final = 8
_DIGEST_CHARS: Final = 20


class Pin(msgspec.Struct, frozen=True):
    """A registered prefix.

    Attributes:
        external: leading blocks that are also pinned without an entry. Only 0.8.0 and earlier
            releases set it.
        used_at: Unix time of a shared context's last use; None for any other pin.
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

    def staged(self) -> Pin:
        """Return a copy that expires if its worker fails before it has finished with it."""
        return self.until(time.time() + _STAGED_S)


Pins: TypeAlias = dict[str, Pin]
"""The entries that one store has for one namespace, by name."""


class Entry(NamedTuple):
    """A pin with its name, and the name of the `PromptStore` that has it."""

    store: str
    name: str
    pin: Pin

    @property
    def pinned_until(self) -> float:
        """The expiry of its blocks' pins. A staged entry may stand for a permanent one."""
        return math.inf if self.name.startswith(_STAGED_PREFIX) else self.pin.expires_at


def expiries(keys: Iterable[bytes], entries: Iterable[Entry]) -> dict[bytes, float]:
    """Return the Unix time until which `entries` need each of `keys`; 0 if none does."""
    latest = dict.fromkeys(keys, 0.0)
    for entry in entries:
        pin, until = entry.pin, entry.pinned_until
        for key in latest.keys() & pin.keys:
            latest[key] = max(latest[key], until)
        for key in latest.keys() & pin.keys[: pin.external]:
            latest[key] = math.inf
    return latest


def staged_name() -> str:
    """Return a new temporary name."""
    return _STAGED_PREFIX + secrets.token_hex(8)


def digest_of(keys: Sequence[bytes]) -> str:
    """Return what follows `CLIENT_PREFIX` or `ADOPTED_PREFIX` in the name of these blocks."""
    return hashlib.sha256(b"".join(keys)).hexdigest()[:_DIGEST_CHARS]


def is_nameless(name: str) -> bool:
    """Return whether an entry is known only by its blocks."""
    return name.startswith((CLIENT_PREFIX, ADOPTED_PREFIX))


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
    if is_nameless(entry):
        owner, _, name = entry.partition("/")
        return owner, name
    if entry.count("/") != 2:
        return "application", entry
    kind, owner, name = entry.split("/")
    if not entry.startswith(COMMAND_PREFIX):  # only the owner's hash is stored
        owner = f"{'application' if kind == 'owner' else kind}:{owner[:_OWNER_CHARS]}"
    if kind == "context" or UNNAMED in name:  # a shell would read a comment or a flag
        name = name.lstrip(f"{UNNAMED}-")
    return owner, name
