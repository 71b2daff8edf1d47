"""Loads a private, verified copy of pysyncobj's Raft core.

`Raft` depends on private members that any other version, even a patched one, might silently lack,
so the sources are checked against pinned digests.

`pysyncobj.syncobj` is executed a second time under another module name. Its clock, randomness,
pickle, journal and poller are replaced in that copy, which leaves other users of pysyncobj in the
process unaffected.

Importing pysyncobj replaces `socket.inet_ntop` process-wide with a Windows-only function. This
module restores the original.
"""

from __future__ import annotations

import _socket
import hashlib
import importlib
import importlib.util
import socket
import sys
from contextlib import contextmanager
from contextvars import ContextVar
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from kvorum.consensus.errors import EngineMismatchError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from types import ModuleType

    from kvorum.consensus.embedded.ports import Ports

VERSION: Final = "0.3.17"

SHA256: Final[dict[str, str]] = {
    "config.py": "fbbc7ff9f18e4d15a7fd563376e42f5bd192956879d4b810b056d5248b955698",
    "fast_queue.py": "8477fe5fdf36d9766df933310d3d66ee953d1afc195b1e6482b3a1498fc517bd",
    "journal.py": "9cf1eaf6acc704581a4cf7d3de330a404403913107adc91c929778b7e3f35edf",
    "node.py": "e4a3f027cd8291f558334bb9c977e952f6b6989e7e1fa1588d3005ef0b990e2c",
    "pickle.py": "e9327780738065cec5d600484b936c91e7c13875206cb584d5ff7f5d0dc9c474",
    "serializer.py": "4d39fde2f15000ad8f507ec229ebd4f6a86371b6f84d4dc1439a9cccd52857ee",
    "syncobj.py": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "transport.py": "0c9d89f9c4781ec9772df8011d7975a1a4a1a5f541357e12eae85a813e92b50b",
}
"""Digests of the released files that are executed or subclassed."""

PORTS: Final[ContextVar[Ports]] = ContextVar("PORTS")
"""The clock and randomness that pysyncobj uses."""


@contextmanager
def use_ports(ports: Ports) -> Iterator[None]:
    """Make pysyncobj use the clock and randomness of `ports` within the context."""
    token = PORTS.set(ports)
    try:
        yield
    finally:
        PORTS.reset(token)


def verify_sources(folder: Path, expected: Mapping[str, str] = SHA256) -> None:
    """Check the pysyncobj sources in `folder` against the pinned digests."""
    for name, digest in expected.items():
        path = folder / name
        found = hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "no file"
        if found != digest:
            raise EngineMismatchError(
                f"pysyncobj differs from the audited release: SHA-256 of {path} is {found}",
                field=f"pysyncobj/{name}",
                limit=f"pysyncobj=={VERSION}, SHA-256 {digest}",
            )


class _NoPickle:
    """Replaces `pickle`, which the engine must never use."""

    @staticmethod
    def _forbidden(*_args: object, **_kwargs: object) -> NoReturn:
        raise AssertionError("the embedded engine neither pickles nor unpickles")

    dumps = loads = to_bytes = _forbidden


class _Random:
    """Replaces the `random` module."""

    @staticmethod
    def random() -> float:
        return PORTS.get().random.random()


class _NoPoller:
    """Replaces the socket poller."""

    def poll(self, _timeout_s: float) -> None:
        """Do nothing."""


class _NoResolver:
    """Replaces the DNS cache."""

    def setTimeouts(self, *_seconds: float) -> None:
        """Do nothing."""

    def setPreferredAddrFamily(self, _family: str) -> None:
        """Do nothing."""


def _now_s() -> float:
    return PORTS.get().clock.now_s()


def _first_argument(value: object, *_rest: object) -> object:
    return value


def _load() -> ModuleType:
    try:
        installed = version("pysyncobj")
    except PackageNotFoundError:
        installed = "none"
    if installed != VERSION:
        raise EngineMismatchError(
            f"unsupported pysyncobj version: {installed}", field="pysyncobj", limit=f"=={VERSION}"
        )
    found = importlib.util.find_spec("pysyncobj.syncobj")
    if found is None or found.origin is None:
        raise EngineMismatchError(
            "cannot find the source of pysyncobj", field="pysyncobj", limit=f"=={VERSION}"
        )
    path = Path(found.origin)
    verify_sources(path.parent)
    spec = importlib.util.spec_from_file_location("pysyncobj.syncobj_of_kvorum", path)
    if spec is None or spec.loader is None:
        raise EngineMismatchError(f"cannot load {path}", field="pysyncobj", limit=VERSION)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    replaced: dict[str, Any] = {
        "PIPE_NOTIFIER_ENABLED": False,
        "Serializer": _first_argument,
        "createJournal": _first_argument,
        "createPoller": lambda _kind: _NoPoller(),
        "globalDnsResolver": _NoResolver,
        "monotonicTime": _now_s,
        "pickle": _NoPickle,
        "random": _Random,
    }
    missing = [name for name in replaced if not hasattr(module, name)]
    if missing:
        raise EngineMismatchError(
            f"pysyncobj lacks the attributes {missing}", field="pysyncobj", limit=VERSION
        )
    vars(module).update(replaced)
    return module


@contextmanager
def _without(package: str) -> Iterator[None]:
    """Block the import of `package`, which pysyncobj would load (7 MB) but never use."""
    if package in sys.modules:
        yield
        return
    sys.modules[package] = None  # type: ignore[assignment]  # makes the import fail
    try:
        yield
    finally:
        del sys.modules[package]


if TYPE_CHECKING:
    from pysyncobj.config import SyncObjConf
    from pysyncobj.journal import Journal
    from pysyncobj.node import Node
    from pysyncobj.syncobj import SyncObj
    from pysyncobj.transport import Transport
else:
    try:
        with _without("cryptography"):
            _module = _load()
        Journal = importlib.import_module("pysyncobj.journal").Journal
    finally:
        socket.inet_ntop = _socket.inet_ntop
    SyncObj = _module.SyncObj
    SyncObjConf = _module.SyncObjConf
    Node = _module.Node
    Transport = _module.Transport

__all__ = [
    "CANDIDATE",
    "FOLLOWER",
    "LEADER",
    "NO_OP",
    "PORTS",
    "READMIT",
    "REGULAR",
    "SHA256",
    "VERSION",
    "Journal",
    "Node",
    "SyncObj",
    "SyncObjConf",
    "Transport",
    "use_ports",
    "verify_sources",
]

FOLLOWER: Final = 0
CANDIDATE: Final = 1
LEADER: Final = 2
"""Values of pysyncobj's `_RAFT_STATE`."""

REGULAR: Final = b"\x00"
NO_OP: Final = b"\x01"
READMIT: Final = b"\x04"
"""First byte of a log entry: pysyncobj's `_COMMAND_TYPE`, plus Kvorum's `READMIT`."""
