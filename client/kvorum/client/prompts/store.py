"""The prompt layer's connection to the cluster: one table of named values per feature."""

from __future__ import annotations

import asyncio
import logging
import random
import struct
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final, ParamSpec, Self, TypeVar

from kvorum.client.admin.api import AsyncAdmin
from kvorum.client.api.named import AsyncNamedValues
from kvorum.client.api.sync import Client
from kvorum.client.cluster.attempts import all_results
from kvorum.client.config.policy import Consistency, NamespacePolicy, Tier
from kvorum.client.config.settings import Tls, call_metadata
from kvorum.client.lowlevel import access
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.pins.tables import STORE_DEFAULT, STORE_FINGERPRINT
from kvorum.client.types.results import NamedEntry, NamedValue, NamedWrite
from kvorum.core.errors import (
    ChecksumError,
    DeadlineError,
    InvalidArgumentError,
    KvorumError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from kvorum.core.validation import check_duration, check_name
from kvorum.system.forks import ForkState, reset_after_fork

_LOG: Final = logging.getLogger(__name__)

T = TypeVar("T")
P = ParamSpec("P")

UPDATE_ATTEMPTS_MAX: Final = 32
"""Compare-and-set attempts of one update."""
_EXPIRY: Final = struct.Struct("<d")
_WRITE_BYTES_PER_S: Final = 16 << 20
_PROBE_INTERVAL_S: Final = 0.25
_WARN_INTERVAL_S: Final = 10.0
_THREADS_MAX: Final = 32
_OUTAGES: Final = (DeadlineError, OutcomeUnknownError, UnavailableError)


class FailureFilter:
    """Suppresses, counts and logs cluster failures. Invalid arguments still raise."""

    def __init__(self) -> None:
        self.count = 0
        self._warn_at = 0.0

    def __enter__(self) -> None:
        pass

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        is_misuse = isinstance(error, InvalidArgumentError) and not isinstance(error, ChecksumError)
        if is_misuse or not isinstance(error, KvorumError):
            return False
        self.count += 1
        if (now := time.monotonic()) >= self._warn_at:
            self._warn_at = now + _WARN_INTERVAL_S
            _LOG.warning("continuing without the cache: failures=%d: %s", self.count, error)
        return True


class PromptStore:
    """Connects the prompt layer to a cluster. It is thread-safe.

    Each feature keeps its state in the tenant's namespace `<name>.<feature>`, created on first use.
    A store that has not contacted the cluster yet also works in forked children.

    Args:
        endpoints: as for `Client`, like `zone`, `token` and `tls`; None reads the environment.
        name: prefix of the namespaces. Stores with different names share no record, but an
            erasure covers all of them.
        timeout_s: time limit of one read or write.

    Raises:
        InvalidArgumentError: an argument is malformed.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        name: str = STORE_DEFAULT,
        zone: str | None = None,
        token: str | Path | None = None,
        tls: Tls | None = None,
        timeout_s: float = 2.0,
    ) -> None:
        self.name = check_name(name, "name")
        self._timeout_s = check_duration(timeout_s, "timeout_s")
        self._renamed = partial(
            PromptStore, endpoints, zone=zone, token=token, tls=tls, timeout_s=timeout_s
        )
        self._open = partial(Client, endpoints, zone=zone, token=token, tls=tls)
        self._admin = partial(AsyncAdmin, endpoints, token=token, tls=tls)
        try:
            call_metadata(token)
        except OSError as error:
            raise InvalidArgumentError(
                f"cannot read the token file: {error.strerror}", field="token"
            ) from None
        self._clients: list[Client] = []
        self._tables: dict[str, Table] = {}
        self._closed = False
        self._filter = FailureFilter()
        reset_after_fork(self, PromptStore._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._threads = ThreadPoolExecutor(_THREADS_MAX, "kvorum-prompts")

    def table(
        self,
        kind: str,
        tier: Tier | str = Tier.STRONG,
        *,
        quota_bytes: int,
        stated_bytes: int | None = None,
    ) -> Table:
        """Internal: return a feature's table. `stated_bytes` is a quota that the user has given.

        Otherwise `quota_bytes` is that of a new namespace, and an existing one may have any.
        """
        key = kind
        policy = NamespacePolicy(tier=tier).with_defaults(quota_bytes=quota_bytes)
        if stated_bytes is not None:
            key = f"{kind} {stated_bytes}"  # a client compares one policy
            policy = NamespacePolicy(tier=tier, quota_bytes=stated_bytes)
        with self._lock:
            self._check_open()
            if key not in self._tables:
                open_client = partial(
                    self._open,
                    namespace=f"{self.name}.{kind}",
                    fingerprint=STORE_FINGERPRINT,
                    policy=policy,
                )
                self._tables[key] = Table(open_client, kind, Tier(tier), self._timeout_s)
            return self._tables[key]

    def connect(self, timeout_s: float = 5.0) -> None:
        """Check the connection, and open the features' namespaces; raises `KvorumError`."""
        clients = [*self._clients, *(table.client for table in list(self._tables.values()))]
        if not clients:
            self._call_admin(lambda admin: admin.namespaces(consistency=Consistency.REPLICA))
        for client in clients:
            client.connect(timeout_s)

    def client(self, namespace: str) -> Client:
        """Return a client for a namespace that an engine created. It closes with the store.

        Raises:
            KvorumError: the namespace does not exist, or the cluster is unreachable.
        """
        client = self._open_existing(namespace, Consistency.REPLICA)  # also without a quorum
        with self._lock:
            if self._closed:
                client.close()
            self._check_open()
            self._clients.append(client)
        return client

    def temporary_client(self, namespace: str) -> Client:
        """Internal: like `client`, but it needs a quorum, and the caller closes it."""
        return self._open_existing(namespace, Consistency.LINEARIZABLE)

    def _open_existing(self, namespace: str, consistency: Consistency) -> Client:
        found = self._call_admin(lambda admin: admin.namespace(namespace, consistency=consistency))
        return self._open(namespace=namespace, fingerprint=found.fingerprint, create=False)

    def namespaces(self) -> list[str]:
        """Internal: return the names of all the tenant's namespaces; raises `KvorumError`."""
        return [namespace.name for namespace in self._call_admin(AsyncAdmin.namespaces)]

    def store_names(self) -> list[str]:
        """Internal: return the names of all the tenant's stores; raises `KvorumError`."""
        namespaces = self._call_admin(AsyncAdmin.namespaces)
        tables = [one.name for one in namespaces if one.fingerprint == STORE_FINGERPRINT]
        return sorted({name.rpartition(".")[0] for name in tables} - {""})

    def with_name(self, name: str) -> AbstractContextManager[PromptStore]:
        """Internal: return one of the tenant's stores. Leaving it does not close this one."""
        return nullcontext(self) if name == self.name else self._renamed(name=name)

    def key_salt(self) -> bytes:
        """Internal: see `AsyncAdmin.key_salt`."""
        return self._call_admin(AsyncAdmin.key_salt)

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Like `asyncio.to_thread`, but a slow cluster cannot fill the loop's default executor."""
        with self._lock:
            self._check_open()
            running = self._threads.submit(function, *args, **kwargs)
        return await asyncio.wrap_future(running)

    def best_effort(self) -> FailureFilter:
        """Internal: return a context manager that treats a cluster failure as a miss."""
        return self._filter

    @property
    def failures(self) -> int:
        """How many cluster failures were treated as misses."""
        return self._filter.count

    def close(self) -> None:
        """Release all connections."""
        with self._lock:
            self._closed = True
        for client in self._clients:
            client.close()
        for table in self._tables.values():
            table.close()
        self._threads.shutdown(wait=False)

    def _call_admin(self, call: Callable[[AsyncAdmin], Awaitable[T]]) -> T:
        async def run() -> T:
            async with self._admin() as admin:
                return await call(admin)

        with ThreadPoolExecutor(1) as pool:  # the caller's thread may be running an event loop
            return pool.submit(asyncio.run, run()).result()

    def _check_open(self) -> None:
        if self._closed:
            raise InvalidArgumentError("the store is closed", field="store")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.close()


class Table:
    """Blocking access to one namespace of named values. Every method raises `KvorumError`.

    After an outage, calls fail at once until a background probe succeeds. The eventual tier has no
    TTLs, so there each value starts with its expiry time by the writer's clock.
    """

    def __init__(
        self, open_client: Callable[[], Client], kind: str, tier: Tier, timeout_s: float
    ) -> None:
        self.kind, self.tier = kind, tier
        self._open_client = open_client
        self._is_strong = tier is Tier.STRONG
        self._timeout_s = timeout_s
        self._closed = False
        reset_after_fork(self, Table._reset)
        self._clients = {ForkState.count: open_client()}  # inherited ones must not be finalized

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._probe: asyncio.Task[None] | None = None

    @property
    def client(self) -> Client:
        """The client of this process."""
        if ForkState.grpc_is_broken:
            raise UnavailableError(
                "this process was forked after its parent had contacted the cluster",
                hint="use the store, and call connect(), only after the fork",
            )
        with self._lock:
            if ForkState.count not in self._clients and not self._closed:
                self._clients[ForkState.count] = self._open_client()
            return self._clients[max(self._clients)]

    @property
    def _values(self) -> AsyncNamedValues:
        return AsyncNamedValues(self.client.core)

    def close(self) -> None:
        """Close the client."""
        with self._lock:
            self._closed = True
        self._clients[max(self._clients)].close()

    def get(self, name: str) -> NamedValue | None:
        """Return a value, or None if it does not exist or has expired."""
        found = self._call(name, lambda values: values.get(name), self._timeout_s)
        if found is None or self._is_strong:
            return found
        if len(found.value) < _EXPIRY.size or 0 < _EXPIRY.unpack_from(found.value)[0] < time.time():
            return None
        return replace(found, value=found.value[_EXPIRY.size :])

    def get_all(self, names: Sequence[str]) -> dict[str, NamedValue]:
        """Return those of a few values that exist. Only for the strong tier.

        The reads are concurrent, so they share their messages and their rounds of the log.
        """
        found = self._call("", lambda values: all_results(map(values.get, names)), self._timeout_s)
        return {value.name: value for value in found if value is not None}

    def put(
        self,
        name: str,
        value: bytes,
        *,
        ttl_s: float = 0.0,
        if_absent: bool = False,
        if_version: int | None = None,
    ) -> NamedWrite:
        """Write a value and return whether its condition held."""
        if not self._is_strong:
            value, ttl_s = _EXPIRY.pack(ttl_s and time.time() + ttl_s) + value, 0.0
        return self._call(
            name,
            lambda values: values.put(
                name, value, ttl_s=ttl_s, if_absent=if_absent, if_version=if_version
            ),
            self._timeout_s + len(value) / _WRITE_BYTES_PER_S,
        )

    def delete(self, name: str, *, if_version: int | None = None) -> NamedWrite:
        """Delete a value, only at `if_version` if given."""
        return self._call(
            name, lambda values: values.delete(name, if_version=if_version), self._timeout_s
        )

    def delete_everywhere(self, names: Sequence[str], unconfirmed: set[str]) -> int:
        """Delete values on every replica; see `BlockOps.delete`."""
        if self._is_strong:
            return sum(self.delete(name).applied for name in names)
        return access.delete_values(self.client, names, unconfirmed)

    def list(self, prefix: str = "", *, limit: int | None = None) -> list[NamedEntry]:
        """Return the first `limit` entries whose names start with `prefix`."""
        return self._call(prefix, lambda values: values.list(prefix, limit=limit), self._timeout_s)

    def update(self, name: str, change: Callable[[bytes | None], bytes]) -> bytes:
        """Replace a value atomically with `change(value)` and return that; None means absent."""
        for attempt in range(UPDATE_ATTEMPTS_MAX):
            found = self.get(name)
            version = None if found is None else found.version
            new = change(None if found is None else found.value)
            if self.put(name, new, if_absent=found is None, if_version=version).applied:
                return new
            time.sleep(random.uniform(0, 0.005 * attempt))  # noqa: S311  # jitter
        raise OverloadedError(
            f"too many concurrent updates in {self.client.namespace}",
            limit=f"{UPDATE_ATTEMPTS_MAX} attempts",
        )

    def run(self, call: Callable[[AsyncDriver], Awaitable[T]]) -> T:
        """Run a function of the client's driver on its event loop, like any other call."""
        return self._call("", lambda _: call(access.driver(self.client)), self._timeout_s)

    def submit(self, call: Callable[[AsyncNamedValues], Awaitable[T]]) -> Future[T]:
        """Run `call` on the table's event loop, without a time limit."""

        async def run() -> T:
            return await call(self._values)

        return self.client.submit(run())

    def _call(
        self, name: str, call: Callable[[AsyncNamedValues], Awaitable[T]], timeout_s: float
    ) -> T:
        return self.client.run(self._guarded(name, call, timeout_s))

    async def _guarded(
        self, name: str, call: Callable[[AsyncNamedValues], Awaitable[T]], timeout_s: float
    ) -> T:
        if self._probe is not None and not self._probe.done():
            raise UnavailableError(f"namespace {self.client.namespace} is unavailable")
        try:
            try:
                async with asyncio.timeout(timeout_s):
                    return await call(self._values)
            except TimeoutError:
                raise DeadlineError(
                    f"no response from namespace {self.client.namespace}", limit=f"{timeout_s:g} s"
                ) from None
        except _OUTAGES:
            if self._probe is None or self._probe.done():
                self._probe = asyncio.create_task(self._wait_until_available(name or "probe"))
            raise

    async def _wait_until_available(self, name: str) -> None:
        while True:
            try:
                await self._values.get(name)
            except _OUTAGES:
                await asyncio.sleep(_PROBE_INTERVAL_S)
                continue
            except KvorumError:  # the client is closed, or the next call reports this error
                pass
            return
