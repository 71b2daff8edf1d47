"""Caches the results of tool functions.

A call's named value is either its result or a claim by the worker that is computing it. The result
replaces the claim by compare-and-set, so a call that was invalidated meanwhile stores nothing.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import json
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import PurePath
from typing import Any, Final, TypeVar, cast

import msgspec

from kvorum.client.prompts.canonical import canonical
from kvorum.client.prompts.records import decode_record, hashed_name
from kvorum.client.prompts.schemas import compile_schema
from kvorum.client.prompts.store import PromptStore
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.validation import check_duration
from kvorum.system.forks import reset_after_fork

_LOG: Final = logging.getLogger(__name__)

F = TypeVar("F", bound=Callable[..., Any])

QUOTA_BYTES: Final = 64 << 20
"""Size of all results on each shard."""
RESULT_BYTES_MAX: Final = 4 << 20
"""A larger result is not cached."""
_ENTRY_BYTES_MIN: Final = 1 << 10
"""Entries are padded, so that the quota also limits their share of a shard's named values."""
_POLL_S: Final = 0.02
_CLAIM_TTL_S: Final = 600.0


class _Entry(msgspec.Struct, frozen=True):
    """A result as JSON, or a claim if that is blank. The cluster's own TTLs can be seconds late."""

    expires_at: float
    result: bytes


class _Tool:
    """A decorated function's keys and validation."""

    def __init__(
        self,
        function: Callable[..., object],
        identity: object,
        ignore: Collection[str],
        violation: Callable[[object], str | None],
        user: str | None,
    ) -> None:
        self._signature = inspect.signature(function)
        kinds = {one.kind: name for name, one in self._signature.parameters.items()}
        self._varargs = kinds.get(inspect.Parameter.VAR_POSITIONAL)
        self._identity = canonical(identity, "schema")
        self._ignore = {ignore} if isinstance(ignore, str) else set(ignore)
        self._violation = violation
        self._label = getattr(function, "__qualname__", type(function).__name__)
        self._has_warned = False
        if unknown := self._ignore - self._signature.parameters.keys():
            raise InvalidArgumentError(f"unknown parameters {sorted(unknown)}", field="ignore")
        if user is not None and user not in self._signature.parameters:
            raise InvalidArgumentError(f"unknown parameter {user!r}", field="user")
        self._user = user

    def key(self, /, *args: object, **kwargs: object) -> str:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        used = {
            name: canonical([*value] if name == self._varargs else value, name)
            for name, value in bound.arguments.items()
            if name not in self._ignore
        }
        digest = hashlib.sha256(json.dumps([self._identity, used], sort_keys=True).encode())
        user = bound.arguments[self._user] if self._user else None
        return ("" if user is None else hashed_name(user, "user") + "/") + digest.hexdigest()

    def encode(self, result: object) -> bytes | None:
        """Return a result as JSON, or None if it must not be cached."""
        try:
            data = json.dumps(result, allow_nan=False, ensure_ascii=False).encode()
        except (TypeError, ValueError, RecursionError):
            data = b""
        if not data or json.loads(data) != result:
            reason = "it is not plain JSON data"
        elif len(data) > RESULT_BYTES_MAX:
            reason = f"it exceeds {RESULT_BYTES_MAX} bytes"
        elif rule := self._violation(result):
            reason = f"it violates the schema at {rule}"
        else:
            return data
        level, self._has_warned = logging.DEBUG if self._has_warned else logging.WARNING, True
        _LOG.log(level, "tool result not cached: tool=%s: %s", self._label, reason)
        return None


@dataclass(slots=True)
class _Call:
    """One computation, which concurrent callers in this process share.

    Attributes:
        done: resolves to True with an outcome, or to False if the caller was cancelled.
        version: of this worker's claim; 0 if it holds none.
        data: the result as JSON, if it is valid.
    """

    key: str
    deadline: float
    done: Future[bool] = field(default_factory=Future)
    version: int = 0
    data: bytes | None = None
    result: object = None
    error: Exception | None = None

    def __post_init__(self) -> None:
        self.done.set_running_or_notify_cancel()  # a waiter's cancellation must not cancel it

    def outcome(self) -> object:
        if self.error is not None:
            raise self.error
        return self.result if self.data is None else json.loads(self.data)  # a copy per caller


class ToolCache:
    """Caches tool results in the cluster. It is thread-safe.

    Attributes:
        stats: counts of "hits", "misses", and the misses whose result was "invalid".
    """

    def __init__(self, store: PromptStore) -> None:
        self.stats = Counter[str]()
        self._store = store
        self._table = store.table("tools", quota_bytes=QUOTA_BYTES)
        reset_after_fork(self, ToolCache._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._calls: dict[str, _Call] = {}

    def cached(  # keyword-only
        self,
        ttl_s: float | timedelta,
        *,
        schema: Mapping[str, Any] | None = None,
        name: str | None = None,
        ignore: Collection[str] = (),
        wait_s: float | timedelta = 30.0,
        user: str | None = None,
    ) -> Callable[[F], F]:
        """Return a decorator for a sync or async function that returns JSON data.

        Args:
            ttl_s: seconds for which a result is used.
            schema: a JSON Schema. A result that violates it is returned but not cached.
            name: identifies the function; None for its module and name. Change it to discard the
                results of an earlier implementation.
            ignore: parameters that are not part of the key, such as an HTTP session.
            wait_s: how long callers wait for a concurrent call before they compute too.
            user: the parameter with the id of the user whose data the result is, for `delete_user`.

        Raises:
            InvalidArgumentError: an argument is invalid, or the function needs a `name`.
        """
        ttl, timeout = check_duration(ttl_s, "ttl_s"), check_duration(wait_s, "wait_s")
        violation = compile_schema(schema) if schema is not None else lambda _: None

        def decorate(function: F) -> F:
            tool = _Tool(function, [name or _name_of(function), schema], ignore, violation, user)
            is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
            wrap = self._wrap_async if is_async else self._wrap_sync
            wrapper = functools.wraps(function)(wrap(function, tool, ttl, timeout))
            wrapper.cache_key = tool.key  # type: ignore[attr-defined]  # for `invalidate`
            return cast("F", wrapper)

        return decorate

    def invalidate(
        self, function: Callable[..., object], /, *args: object, **kwargs: object
    ) -> bool:
        """Delete the result of one call and return whether it existed; raises `KvorumError`."""
        if not hasattr(function, "cache_key"):
            raise InvalidArgumentError("the function is not cached", field="function")
        instance = [function.__self__] if inspect.ismethod(function) else []
        key = function.cache_key(*instance, *args, **kwargs)
        with self._lock:
            self._calls.pop(key, None)
        return self._table.delete(key).applied

    def _wrap_sync(
        self, function: Callable[..., Any], tool: _Tool, ttl_s: float, wait_s: float
    ) -> Callable[..., object]:
        def wrapper(*args: object, **kwargs: object) -> object:
            call = _Call(tool.key(*args, **kwargs), time.monotonic() + wait_s)
            while running := self._join(call):
                with suppress(TimeoutError):
                    if running.done.result(call.deadline - time.monotonic()):
                        break
            if running:
                return self._shared(running)
            with self._leading(call):
                while not self._read_or_claim(call, wait_s):
                    time.sleep(_POLL_S)
                if call.data is None:
                    call.result = function(*args, **kwargs)
                    self._publish(call, tool, ttl_s)
            return call.outcome()

        return wrapper

    def _wrap_async(
        self, function: Callable[..., Any], tool: _Tool, ttl_s: float, wait_s: float
    ) -> Callable[..., object]:
        async def wrapper(*args: object, **kwargs: object) -> object:
            call = _Call(tool.key(*args, **kwargs), time.monotonic() + wait_s)
            while running := self._join(call):
                with suppress(TimeoutError):
                    async with asyncio.timeout(call.deadline - time.monotonic()):
                        if await asyncio.wrap_future(running.done):
                            break
            if running:
                return self._shared(running)
            with self._leading(call):
                while not await self._store.to_thread(self._read_or_claim, call, wait_s):  # noqa: ASYNC110  # polls the cluster
                    await asyncio.sleep(_POLL_S)
                if call.data is None:
                    call.result = await function(*args, **kwargs)
                    await self._store.to_thread(self._publish, call, tool, ttl_s)
            return call.outcome()

        return wrapper

    def _join(self, call: _Call) -> _Call | None:
        """Return an equal call in this process to wait for, or None if `call` must proceed."""
        with self._lock:
            running = self._calls.setdefault(call.key, call)
        return None if running is call or time.monotonic() >= call.deadline else running

    def _shared(self, running: _Call) -> object:
        self.stats["hits"] += running.error is None
        return running.outcome()

    @contextmanager
    def _leading(self, call: _Call) -> Iterator[None]:
        """Give the outcome to the waiting callers, and release a claim that got no result."""
        has_outcome = False
        try:
            yield
            has_outcome = True
        except Exception as error:
            call.error, has_outcome = error, True
            raise
        finally:
            with self._lock:
                if self._calls.get(call.key) is call:
                    del self._calls[call.key]
            call.done.set_result(has_outcome)
            self._release(call)

    def _release(self, call: _Call) -> None:
        if version := call.version:
            self._table.submit(lambda values: values.delete(call.key, if_version=version))

    def _read_or_claim(self, call: _Call, wait_s: float) -> bool:
        """Read the result or claim the call; return False while another worker computes it."""
        with self._store.best_effort():
            found = self._table.get(call.key)
            entry = None if found is None else decode_record(found.value, _Entry)
            if entry is None or entry.expires_at <= time.time():
                claim = self._table.put(
                    call.key,
                    _encode(wait_s, b""),
                    ttl_s=wait_s + _CLAIM_TTL_S,
                    if_absent=found is None,
                    if_version=None if found is None else found.version,
                )
                call.version = claim.version if claim.applied else 0
                if call.done.done():  # its task was cancelled during this thread's write
                    self._release(call)
            elif entry.result.strip():
                call.data = entry.result
                self.stats["hits"] += 1
                return True
            if not call.version and time.monotonic() < call.deadline:
                return False
        self.stats["misses"] += 1
        return True

    def _publish(self, call: _Call, tool: _Tool, ttl_s: float) -> None:
        call.data = tool.encode(call.result)
        self.stats["invalid"] += call.data is None
        if call.data is not None and call.version:
            with self._store.best_effort():
                value = _encode(ttl_s, call.data)
                self._table.put(call.key, value, ttl_s=ttl_s, if_version=call.version)
                call.version = 0


def _encode(ttl_s: float, result: bytes) -> bytes:
    return msgspec.msgpack.encode(_Entry(time.time() + ttl_s, result.ljust(_ENTRY_BYTES_MIN)))


def _name_of(function: Callable[..., object]) -> str:
    """Return the module and name, or raise if the function or a wrapper has state of its own."""
    layer: object = function
    while inspect.isfunction(layer) and layer.__name__ != "<lambda>":
        wrapped = getattr(layer, "__wrapped__", None)
        # A wrapper captures the function that it wraps.
        if len(set(layer.__code__.co_freevars) - {"__class__"}) > (wrapped is not None):
            break
        if wrapped is None:
            module, script = layer.__module__, PurePath(layer.__code__.co_filename).stem
            return f"{script if module == '__main__' else module}.{layer.__qualname__}"
        layer = wrapped
    raise InvalidArgumentError(
        "a lambda, closure, partial, bound method or wrapper has state that its name omits",
        field="name",
        hint="pass name=, with whatever distinguishes this instance",
    )
