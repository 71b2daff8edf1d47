"""Where the entries of pins are stored: in the strong namespace `STORE.pins` of each store.

There, one named value has all entries of a KV namespace. A request for a named value needs only the
cluster map, so any client of the tenant reaches every table through its own connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import sys
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple, Protocol, TypeVar

import msgspec

from kvorum.client.cluster.attempts import all_results, attempts_at, first_success
from kvorum.client.config.policy import Consistency, NamespacePolicy, Tier
from kvorum.client.ops.async_driver import AsyncDriver
from kvorum.client.ops.named import NamedValueOps, prepare_put
from kvorum.client.ops.pins.entries import Entry, Pins
from kvorum.client.transport.rpc import Method, RequestT, ResponseT
from kvorum.client.types.metadata import ClusterMetadata, fingerprint_message, is_strong
from kvorum.client.types.results import NamedValue, NamedWrite
from kvorum.core.errors import (
    ChecksumError,
    NamespaceConflictError,
    NamespaceNotFoundError,
    OverloadedError,
)
from kvorum.core.fingerprint import opaque_fingerprint
from kvorum.v1 import common_pb2, namespace_pb2
from kvorum.v1.context import request_context

T = TypeVar("T")

STORE_DEFAULT: Final = "prompts"
STORE_FINGERPRINT: Final = opaque_fingerprint("kvorum/prompts")
"""Of all namespaces of a `PromptStore`."""
KIND: Final = "pins"
QUOTA_BYTES: Final = 16 << 20
"""Size of one store's entries in all namespaces."""
SUFFIX: Final = f".{KIND}"
_UPDATE_ATTEMPTS_MAX: Final = 32
_PAUSE_S: Final = 0.005
_PAUSE_S_MAX: Final = 1.0
_READS_MAX: Final = 32
"""Tables that are read at once."""
_STAGGER_S: Final = 0.1


class DriverCall(Protocol):
    """Runs a function of a client's driver on that client's event loop."""

    def __call__(self, function: Callable[[AsyncDriver], Awaitable[T]], /) -> Awaitable[T]:
        """Return the function's result."""


class Record(NamedTuple):
    """The entries that a store has for a namespace, and their version; None if there are none."""

    pins: Pins
    version: int | None


class PinTables:
    """The entries of one KV namespace in all stores of a tenant. It raises `KvorumError`."""

    def __init__(self, call: DriverCall, namespace: str) -> None:
        self._call = call
        self._namespace = namespace

    async def read(self, store: str) -> Pins:
        """Return one store's entries. It does not create the table."""
        return (await self._call(partial(_read, store, self._namespace))).pins

    async def entries(self) -> list[Entry]:
        """Return the entries of all stores."""
        return await self._call(partial(_read_all, self._namespace))

    async def update(self, store: str, change: Callable[[Pins], Pins]) -> Pins:
        """Change one store's entries atomically, and return them."""
        for attempt in range(_UPDATE_ATTEMPTS_MAX):
            old = await self._call(partial(_read, store, self._namespace))
            pins = change(dict(old.pins))
            if pins == old.pins:
                return pins
            if await self._call(partial(_write, store, self._namespace, Record(pins, old.version))):
                return pins
            await self._call(partial(_pause, attempt))
        raise OverloadedError(
            f"too many concurrent updates in {store}{SUFFIX}",
            limit=f"{_UPDATE_ATTEMPTS_MAX} attempts",
        )

    async def remove_orphans(self, store: str) -> int:
        """Remove a store's records of namespaces that no longer exist, and return how many."""
        # The versions come first, so that a namespace that is created meanwhile keeps its record.
        versions = await self._call(partial(_versions, store))
        existing = {one.name for one in await self._call(_namespaces)}
        orphans = versions.keys() - existing
        for name in orphans:
            await self._call(partial(_write, store, name, Record({}, versions[name])))
        return len(orphans)


async def registered_namespaces(driver: AsyncDriver) -> set[str]:
    """Return the existing namespaces that have entries in any store."""
    namespaces, found = await _namespaces(driver), set[str]()
    for store in _stores(namespaces):
        found.update(await _versions(store, driver))
    return found.intersection(one.name for one in namespaces)


def _stores(namespaces: Iterable[namespace_pb2.Namespace]) -> list[str]:
    """Return the stores that have a table of pins."""
    fingerprint = fingerprint_message(STORE_FINGERPRINT)
    tables = [one for one in namespaces if one.fingerprint == fingerprint and is_strong(one.policy)]
    return [one.name.removesuffix(SUFFIX) for one in tables if one.name.endswith(SUFFIX)]


async def _versions(store: str, driver: AsyncDriver) -> dict[str, int]:
    """Return the version of a store's record for each namespace that has one."""
    level = Consistency.LINEARIZABLE
    found = await _on_table(
        store, driver, lambda ops, meta, deadline: ops.list(meta, "", level, deadline, sys.maxsize)
    )
    return {entry.name: entry.version for entry in found or ()}


async def _read_all(namespace: str, driver: AsyncDriver) -> list[Entry]:
    stores = _stores(await _namespaces(driver))
    entries: list[Entry] = []
    for first in range(0, len(stores), _READS_MAX):
        some = stores[first : first + _READS_MAX]
        records = await all_results(_read(store, namespace, driver) for store in some)
        for store, record in zip(some, records, strict=True):
            entries += [Entry(store, name, pin) for name, pin in record.pins.items()]
    return entries


async def _read(store: str, namespace: str, driver: AsyncDriver) -> Record:
    def get(
        ops: NamedValueOps, meta: ClusterMetadata, deadline: float
    ) -> Awaitable[NamedValue | None]:
        return ops.get(meta, namespace, Consistency.LINEARIZABLE, deadline)

    if (found := await _on_table(store, driver, get)) is None:
        return Record({}, None)
    try:
        return Record(msgspec.msgpack.decode(found.value, type=Pins), found.version)
    except msgspec.DecodeError as error:
        raise ChecksumError(f"malformed record in {store}{SUFFIX}: {error}") from None


async def _write(store: str, namespace: str, record: Record, driver: AsyncDriver) -> bool:
    """Replace the record that has this version; return False if it must be read again."""
    pins, version = record

    def write(ops: NamedValueOps, meta: ClusterMetadata, deadline: float) -> Awaitable[NamedWrite]:
        if not pins:
            return ops.delete(meta, namespace, version or 0, deadline)
        value = msgspec.msgpack.encode(pins)
        put = prepare_put(namespace, value, if_absent=not version, if_version=version, ttl_s=0.0)
        return ops.put(meta, put, deadline)

    written = await _on_table(store, driver, write)
    if written is None and pins:
        await _create(store, driver)
    return written is not None and written.applied


async def _on_table(
    store: str,
    driver: AsyncDriver,
    call: Callable[[NamedValueOps, ClusterMetadata, float], Awaitable[T]],
) -> T | None:
    """Make a call to a store's table; return None if that does not exist."""
    ops = NamedValueOps(driver.rpc, driver.hangs)
    meta, deadline = await driver.begin()

    async def attempt(meta: ClusterMetadata) -> T | None:
        table = replace(meta, namespace=store + SUFFIX, strong=True, home=None)
        try:
            return await call(ops, table, deadline)
        except NamespaceNotFoundError:  # a member confirms that with a quorum
            return None

    return await driver.with_redirects(meta, deadline, attempt)


async def _namespaces(driver: AsyncDriver) -> list[namespace_pb2.Namespace]:
    meta, _ = await driver.begin()
    request = namespace_pb2.ListNamespacesRequest(
        context=request_context(meta.map_digest),
        consistency=common_pb2.READ_CONSISTENCY_LINEARIZABLE,
    )
    response = await _on_control_group(driver, lambda link: link.namespaces.ListNamespaces, request)
    return list(response.namespaces)


async def _create(store: str, driver: AsyncDriver) -> None:
    meta, _ = await driver.begin()
    table = namespace_pb2.Namespace(
        name=store + SUFFIX,
        fingerprint=fingerprint_message(STORE_FINGERPRINT),
        policy=NamespacePolicy(tier=Tier.STRONG, quota_bytes=QUOTA_BYTES).to_message(),
    )
    request = namespace_pb2.CreateNamespaceRequest(
        context=request_context(meta.map_digest), namespace=table
    )
    with contextlib.suppress(NamespaceConflictError):  # another client has created it first
        await _on_control_group(driver, lambda link: link.namespaces.CreateNamespace, request)


async def _on_control_group(
    driver: AsyncDriver, method: Method[RequestT, ResponseT], request: RequestT
) -> ResponseT:
    """Call a method that may be repeated, on the first member to respond."""
    meta, _ = await driver.begin()
    members = driver.hangs.hung_last(meta.map.nearest(meta.map.shard_members(0), meta.zone))
    attempts = attempts_at(driver.rpc, members, method, request, driver.call_deadline_s)
    return await first_success(attempts, _STAGGER_S)


async def _pause(attempt: int, _: AsyncDriver) -> None:
    """All pins of a namespace compete for one record, so the pauses must spread many of them."""
    await asyncio.sleep(random.uniform(0, min(_PAUSE_S * 2**attempt, _PAUSE_S_MAX)))  # noqa: S311  # jitter
