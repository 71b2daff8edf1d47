"""Finds, loads and self-tests built-in and plug-in engines.

A plug-in is a package with an entry point in the group `kvorum.offload` that names a callable
without arguments, which returns an `OffloadEngine`.
"""

from __future__ import annotations

import enum
import logging
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from importlib import metadata
from typing import Final

from kvorum.core.errors import DeadlineError, UnavailableError, shown
from kvorum.offload import selftest
from kvorum.offload.isal import IsalEngine
from kvorum.offload.plugin_thread import PluginThread
from kvorum.offload.protocol import INTERFACE_VERSION, Algorithm, Capabilities, OffloadEngine
from kvorum.offload.settings import SOFTWARE
from kvorum.offload.software import SoftwareEngine

_LOG: Final = logging.getLogger(__name__)

GROUP: Final = "kvorum.offload"
BUILT_IN: Final[dict[str, Callable[[], OffloadEngine]]] = {
    SOFTWARE: SoftwareEngine,
    "isal": IsalEngine,
}
_DETAIL_CHARS_MAX: Final = 300
_MEMBERS: Final = tuple(name for name in vars(OffloadEngine) if not name.startswith("_"))


class RefusalReason(enum.StrEnum):
    """Why an engine was rejected."""

    NOT_FOUND = "not_found"
    AMBIGUOUS = "ambiguous"
    LOAD_FAILED = "load_failed"
    NOT_AN_ENGINE = "not_an_engine"
    INTERFACE_VERSION = "interface_version"
    MISSING_ALGORITHMS = "missing_algorithms"
    SELF_TEST_FAILED = "self_test_failed"
    TOO_SLOW = "too_slow"


@dataclass(frozen=True, slots=True)
class Refusal:
    """A rejected engine's name, the reason, and up to 300 characters of detail."""

    engine: str
    reason: RefusalReason
    detail: str


@dataclass(frozen=True, slots=True)
class StartedEngine:
    """An engine that passed its self-test, with its capabilities and the thread that calls it."""

    engine: OffloadEngine
    capabilities: Capabilities
    thread: PluginThread


class _RefusedError(Exception):
    def __init__(self, reason: RefusalReason, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason


def names() -> tuple[str, ...]:
    """Return the names of all engines, built in and installed, in order."""
    return tuple(sorted({*BUILT_IN, *(found.name for found in metadata.entry_points(group=GROUP))}))


def factory(name: str) -> Callable[[], OffloadEngine]:
    """Return an engine's factory without any checks, for conformance tests.

    Raises:
        UnavailableError: the name is unknown or ambiguous, or the plug-in fails to load.
    """
    try:
        return _factory(name)
    except _RefusedError as error:
        raise UnavailableError(
            f"offload engine {name}: {error.reason}: {error}", field="name"
        ) from error


def start(name: str, required: Collection[Algorithm], start_s: float) -> StartedEngine | Refusal:
    """Load, validate and self-test an engine within `start_s`; a rejection is also logged."""
    thread = PluginThread(name)
    until = time.monotonic() + start_s
    try:
        return thread.call(lambda: _start(name, required, thread), until)
    except _RefusedError as error:
        refusal = Refusal(name, error.reason, str(error)[:_DETAIL_CHARS_MAX])
    except DeadlineError:
        refusal = Refusal(name, RefusalReason.TOO_SLOW, f"not ready within {start_s:g} s")
    thread.close()
    _LOG.warning(
        "offload engine rejected: engine=%s reason=%s: %s", name, refusal.reason, refusal.detail
    )
    return refusal


def _start(name: str, required: Collection[Algorithm], thread: PluginThread) -> StartedEngine:
    engine = _instantiate(_factory(name), name)
    try:
        capabilities = _capabilities(engine, required)
        _test(engine, capabilities)
    except _RefusedError:
        _close(name, engine)
        raise
    if thread.is_closed:  # the start timed out
        _close(name, engine)
    _LOG.info("offload engine started: engine=%s version=%s", name, capabilities.version)
    return StartedEngine(engine, capabilities, thread)


def _factory(name: str) -> Callable[[], OffloadEngine]:
    installed = list(metadata.entry_points(group=GROUP, name=name))
    if name in BUILT_IN and not installed:
        return BUILT_IN[name]
    if len(installed) > 1 or name in BUILT_IN:
        claims = ", ".join(sorted(point.value for point in installed))
        raise _RefusedError(RefusalReason.AMBIGUOUS, f"several engines have this name: {claims}")
    if not installed:
        raise _RefusedError(RefusalReason.NOT_FOUND, f"installed engines: {', '.join(names())}")
    try:
        loaded: Callable[[], OffloadEngine] = installed[0].load()
    except Exception as error:  # whatever importing a plug-in raises
        raise _RefusedError(RefusalReason.LOAD_FAILED, _describe(error)) from error
    return loaded


def _instantiate(make: Callable[[], OffloadEngine], name: str) -> OffloadEngine:
    try:
        engine = make()
        missing = [member for member in _MEMBERS if not hasattr(engine, member)]
    except Exception as error:  # whatever a plug-in raises
        raise _RefusedError(RefusalReason.LOAD_FAILED, _describe(error)) from error
    if missing:
        raise _RefusedError(RefusalReason.NOT_AN_ENGINE, f"{name} lacks {', '.join(missing)}")
    return engine


def _capabilities(engine: OffloadEngine, required: Collection[Algorithm]) -> Capabilities:
    try:
        capabilities: object = engine.capabilities
    except Exception as error:  # whatever a plug-in raises
        raise _RefusedError(RefusalReason.NOT_AN_ENGINE, _describe(error)) from error
    if not isinstance(capabilities, Capabilities):
        raise _RefusedError(
            RefusalReason.NOT_AN_ENGINE, f"invalid capabilities: {shown(capabilities)}"
        )
    if capabilities.interface_version != INTERFACE_VERSION:
        raise _RefusedError(
            RefusalReason.INTERFACE_VERSION,
            f"expected interface version {INTERFACE_VERSION}, got {capabilities.interface_version}",
        )
    missing = set(required) - capabilities.algorithms
    if missing:
        raise _RefusedError(RefusalReason.MISSING_ALGORITHMS, ", ".join(sorted(missing)))
    return capabilities


def _test(engine: OffloadEngine, capabilities: Capabilities) -> None:
    try:
        selftest.check(engine, capabilities)
    except Exception as error:  # whatever a plug-in raises
        raise _RefusedError(RefusalReason.SELF_TEST_FAILED, _describe(error)) from error


def _close(name: str, engine: OffloadEngine) -> None:
    try:
        engine.close()
    except Exception:  # noqa: BLE001  # the engine is discarded anyway
        _LOG.warning("offload engine did not close: engine=%s", name, exc_info=True)


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"
