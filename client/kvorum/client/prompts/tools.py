"""Caches the results of tool functions.

A call's named value is either its result or a claim by the worker that is computing it. The result
replaces the claim by compare-and-set, so a call that was invalidated meanwhile stores nothing.

The value's name has only the function's name and the arguments, so that `invalidate` works from any
version of a program. The rest of what decides a result, such as the code and the order of a dict,
is the call's *variant*. The first variant takes the name. Others use a name below it that is
derived from the first one's entry, so deleting or replacing that entry invalidates all of them.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import inspect
import json
import logging
import math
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

from kvorum.client.prompts.canonical import ExactEncoder, canonical
from kvorum.client.prompts.code_digest import CodeDigest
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
    variant: str = ""


class _Tool:
    """A decorated function's keys and validation."""

    def __init__(
        self,
        function: Callable[..., object],
        name: str | None,
        schema: Mapping[str, Any] | None,
        ignore: Collection[str],
        violation: Callable[[object], str | None],
        user: str | None,
    ) -> None:
        self._signature = inspect.signature(function)
        kinds = {one.kind: name for name, one in self._signature.parameters.items()}
        self._varargs = kinds.get(inspect.Parameter.VAR_POSITIONAL)
        self._identity = canonical([name or _name_of(function), schema], "schema")
        self._code = None if name else CodeDigest(function)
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
        return self.identify(args, kwargs)[0]

    def identify(self, args: tuple[object, ...], kwargs: dict[str, object]) -> tuple[str, str]:
        """Return a call's key and its variant, which is empty if the key says everything."""
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        used = {
            name: [*value] if name == self._varargs else value
            for name, value in bound.arguments.items()
            if name not in self._ignore
        }
        texts = {name: canonical(value, name) for name, value in used.items()}
        user = bound.arguments[self._user] if self._user else None
        prefix = "" if user is None else hashed_name(user, "user") + "/"
        key = prefix + _digest([self._identity, texts])

        encoder = ExactEncoder()
        exact = {name: canonical(value, name, encoder) for name, value in used.items()}
        code = self._code.current(encoder.classes) if self._code else None
        return key, _digest([code, exact]) if code or exact != texts else ""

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
        name: of the entry that this worker claims: `key`, or a name below it.
        expires_at_max: when the entry that `name` is derived from expires.
        done: resolves to True with an outcome, or to False if the caller was cancelled.
        version: of this worker's claim; 0 if it holds none.
        data: the result as JSON, if it is valid.
    """

    key: str
    variant: str
    deadline: float
    name: str = ""
    expires_at_max: float = math.inf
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
        self._calls: dict[tuple[str, str], _Call] = {}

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
            name: functions with equal names share results, whatever their code. With None, the
                function's module, name and code identify it, with the globals that it uses.
            ignore: parameters that are not part of the key, such as an HTTP session.
            wait_s: how long callers wait for a concurrent call before they compute too.
            user: the parameter with the id of the user whose data the result is, for `delete_user`.

        Raises:
            InvalidArgumentError: an argument is invalid, or the function needs a `name`.
        """
        ttl, timeout = check_duration(ttl_s, "ttl_s"), check_duration(wait_s, "wait_s")
        violation = compile_schema(schema) if schema is not None else lambda _: None

        def decorate(function: F) -> F:
            tool = _Tool(function, name, schema, ignore, violation, user)
            is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
            wrap = self._wrap_async if is_async else self._wrap_sync
            wrapper = functools.wraps(function)(wrap(function, tool, ttl, timeout))
            wrapper.cache_key = tool.key  # type: ignore[attr-defined]  # for `invalidate`
            return cast("F", wrapper)

        return decorate

    def invalidate(
        self, function: Callable[..., object], /, *args: object, **kwargs: object
    ) -> bool:
        """Delete the result of one call and return whether it existed; raises `KvorumError`.

        That includes the results of other versions of the function.
        """
        if not hasattr(function, "cache_key"):
            raise InvalidArgumentError("the function is not cached", field="function")
        instance = [function.__self__] if inspect.ismethod(function) else []
        key = function.cache_key(*instance, *args, **kwargs)
        with self._lock:
            self._calls = {ids: call for ids, call in self._calls.items() if call.key != key}
        existed = self._table.delete(key).applied
        for entry in self._table.list(f"{key}/"):
            self._table.delete(entry.name)
        return existed

    def _wrap_sync(
        self, function: Callable[..., Any], tool: _Tool, ttl_s: float, wait_s: float
    ) -> Callable[..., object]:
        def wrapper(*args: object, **kwargs: object) -> object:
            call = _Call(*tool.identify(args, kwargs), time.monotonic() + wait_s)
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
            call = _Call(*tool.identify(args, kwargs), time.monotonic() + wait_s)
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
            running = self._calls.setdefault((call.key, call.variant), call)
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
                if self._calls.get((call.key, call.variant)) is call:
                    del self._calls[call.key, call.variant]
            call.done.set_result(has_outcome)
            self._release(call)

    def _release(self, call: _Call) -> None:
        if version := call.version:
            self._table.submit(lambda values: values.delete(call.name, if_version=version))

    def _read_or_claim(self, call: _Call, wait_s: float) -> bool:
        """Read the result or claim the call; return False while another worker computes it."""
        with self._store.best_effort():
            call.name, call.expires_at_max = call.key, math.inf
            entry, version = self._read(call.name)
            if entry is not None and entry.variant != call.variant:
                call.name += "/" + _digest([call.variant, version, entry.expires_at])
                call.expires_at_max = entry.expires_at
                entry, version = self._read(call.name)
            if entry is None:
                claim = self._table.put(
                    call.name,
                    _encode(wait_s, b"", call.variant),
                    ttl_s=wait_s + _CLAIM_TTL_S,
                    if_absent=version is None,
                    if_version=version,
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

    def _read(self, name: str) -> tuple[_Entry | None, int | None]:
        """Return an entry unless it has expired, and its version if it exists."""
        if (found := self._table.get(name)) is None:
            return None, None
        entry = decode_record(found.value, _Entry)
        return entry if entry.expires_at > time.time() else None, found.version

    def _publish(self, call: _Call, tool: _Tool, ttl_s: float) -> None:
        call.data = tool.encode(call.result)
        self.stats["invalid"] += call.data is None
        ttl_s = min(ttl_s, call.expires_at_max - time.time())
        if call.data is not None and call.version and ttl_s > 0:
            with self._store.best_effort():
                value = _encode(ttl_s, call.data, call.variant)
                self._table.put(call.name, value, ttl_s=ttl_s, if_version=call.version)
                call.version = 0


def _encode(ttl_s: float, result: bytes, variant: str) -> bytes:
    entry = _Entry(time.time() + ttl_s, result.ljust(_ENTRY_BYTES_MIN), variant)
    return msgspec.msgpack.encode(entry)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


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
