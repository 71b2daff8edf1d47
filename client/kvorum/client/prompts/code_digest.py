"""The digest of a tool's code, which is kept for as long as what the code reads is unchanged."""

from __future__ import annotations

import inspect
import logging
import secrets
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from kvorum.client.prompts.code_walk import (
    Binding,
    CodeWalk,
    Namespace,
    UnknownStateError,
    ValueWalk,
)

_LOG: Final = logging.getLogger(__name__)


class _Known(NamedTuple):
    """The result of a `CodeWalk`."""

    digest: str
    bindings: list[Binding]
    context: list[Callable[[], object]]


_DIGESTS: Final = WeakKeyDictionary[object, _Known]()
"""For each function and class, so that decorating a function again does not change its digest."""


class CodeDigest:
    """The digest of one function. It is thread-safe.

    It is computed at the first call, when the function's helpers are defined too, and again after
    other code has assigned one of its globals. A change within a list or an object is not noticed.
    Context variables and thread-locals are read at every call. What cannot be described gives a
    random digest, which nothing else shares.
    """

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._namespace: Namespace = inspect.unwrap(function).__globals__
        self._has_warned = False

    def current(self, classes: Iterable[type]) -> list[str]:
        """Return the digests of the function, and of the classes of a call's arguments."""
        return sorted(map(self._digest, (self._function, *classes)))

    def _digest(self, root: Any) -> str:  # noqa: ANN401  # a function or a class
        known = _DIGESTS.get(root)
        if known is None or not all(binding.is_current() for binding in known.bindings):
            walk = CodeWalk(self._namespace)
            digest = self._describe(walk, root, "shared with other processes")
            known = _DIGESTS[root] = _Known(digest, walk.watched(), walk.context)
        if not known.context:
            return known.digest
        values = [read() for read in known.context]
        return known.digest + self._describe(ValueWalk(self._namespace), values, "reused")

    def _describe(self, walk: CodeWalk, root: object, loss: str) -> str:
        try:
            return walk.digest(root)
        except Exception as error:  # noqa: BLE001  # reading a global can run any code
            level, self._has_warned = logging.DEBUG if self._has_warned else logging.WARNING, True
            _LOG.log(
                level,
                "tool results not %s; pass name= if only the arguments decide them: "
                "tool=%s reason=%s",
                loss,
                self._function.__qualname__,
                error if isinstance(error, UnknownStateError) else type(error).__name__,
            )
            return secrets.token_hex(16)
