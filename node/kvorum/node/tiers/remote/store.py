"""A store behind a network: envelopes by name, deadlines, bounded retries and a breaker.

What a back end raises is answered by the kind of the failure alone. Its text may hold addresses,
names and credentials, so it is neither logged nor passed on.

Blocks as Protobuf envelopes, as stores past the cluster keep them.

The envelope repeats the CRC-32C of the header that a segment file would have for the block, so
that a flipped bit in any field is found as well as one in the payload.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, Protocol, TypeVar

from google.protobuf.message import DecodeError

from kvorum.core import limits
from kvorum.core.circuit_breaker import CircuitBreaker
from kvorum.core.errors import ChecksumError, DeadlineError, InvalidArgumentError, KvorumError
from kvorum.node.engine.events import NamespaceId, ReplicaBlock
from kvorum.node.tiers.cold.format import describe
from kvorum.node.tiers.cold.io import check_part
from kvorum.node.tiers.errors import ColdStoreError
from kvorum.node.tiers.remote.base import ColdName, ColdValue
from kvorum.node.tiers.settings import RemoteSettings
from kvorum.v1 import cold_pb2

ENVELOPE_BYTES_MAX: Final = 256 << 20
"""Bytes of the largest envelope that is written or read."""

_VERSION: Final = 1
T = TypeVar("T")
U = TypeVar("U")


def path_of(name: ColdName) -> str:
    """Return the name of a block as text."""
    return f"{folder_of(name.namespace)}/{name.key.hex()}"


def folder_of(namespace: NamespaceId) -> str:
    """Return what the names of a namespace's blocks begin with, up to the last slash."""
    return f"t-{namespace.tenant}/n-{namespace.name}"


def seal(value: ColdValue) -> bytes:
    """Return a block's envelope.

    Raises:
        InvalidArgumentError: it is too large.
        ChecksumError: the bytes are not those that the block announces.
    """
    block = value.block
    for data, sizes, sums in zip(value.parts, block.frame_sizes, block.frame_crc32c, strict=True):
        check_part(data, sizes, sums)
    size = sum(part.nbytes for part in value.parts)
    if size > ENVELOPE_BYTES_MAX:
        raise InvalidArgumentError(
            f"a block has {size} bytes", field="payload", limit=f"{ENVELOPE_BYTES_MAX} bytes"
        )
    codecs = block.codecs or (0,) * len(block.frame_sizes)
    envelope = cold_pb2.ColdEnvelope(
        version=_VERSION,
        tenant=block.namespace.tenant,
        namespace=block.namespace.name,
        fingerprint_digest=block.fingerprint_digest,
        key=block.key,
        parent=block.parent,
        index=block.index,
        slot=block.slot,
        group=block.group,
        clock=block.clock,
        stored_unix_ms=block.stored_ms,
        overwrite=block.overwrite,
        parts=[
            cold_pb2.ColdPart(codec=codec, frame_sizes=sizes, frame_crc32c=sums)
            for codec, sizes, sums in zip(
                codecs, block.frame_sizes, block.frame_crc32c, strict=True
            )
        ],
        header_crc32c=_header_crc32c(block),
        payload=b"".join(value.parts),
        created=block.created,
    )
    return envelope.SerializeToString()


def unseal(name: ColdName, data: bytes) -> ColdValue:
    """Return the block of an envelope that was found under `name`.

    Raises:
        ChecksumError: it is no envelope, that of another block, or a bit of it is wrong.
    """
    try:
        envelope = cold_pb2.ColdEnvelope.FromString(data)
    except DecodeError as error:
        raise ChecksumError("a stored value is no envelope", field="cold_store") from error
    if envelope.version != _VERSION:
        raise ChecksumError(
            f"an envelope has version {envelope.version}", field="cold_store", limit=f"{_VERSION}"
        )
    codecs = tuple(part.codec for part in envelope.parts)
    block = ReplicaBlock(
        namespace=NamespaceId(envelope.tenant, envelope.namespace),
        fingerprint_digest=envelope.fingerprint_digest,
        key=envelope.key,
        parent=envelope.parent,
        index=envelope.index,
        slot=envelope.slot,
        group=envelope.group,
        clock=envelope.clock,
        stored_ms=envelope.stored_unix_ms,
        overwrite=envelope.overwrite,
        frame_sizes=tuple(tuple(part.frame_sizes) for part in envelope.parts),
        frame_crc32c=tuple(tuple(part.frame_crc32c) for part in envelope.parts),
        codecs=codecs if any(codecs) else (),
        created=envelope.created,
    )
    if ColdName(block.namespace, block.key) != name:
        raise ChecksumError("a stored value is another block's", field="cold_store")
    return ColdValue(block, _parts(block, envelope))


def _parts(block: ReplicaBlock, envelope: cold_pb2.ColdEnvelope) -> list[memoryview]:
    payload = memoryview(envelope.payload)
    if sum(map(sum, block.frame_sizes)) != payload.nbytes:
        raise ChecksumError("an envelope's payload is cut off", field="cold_store")
    parts, at = [], 0
    for sizes, sums in zip(block.frame_sizes, block.frame_crc32c, strict=True):
        if len(sizes) != len(sums):
            raise ChecksumError("an envelope contradicts itself", field="cold_store")
        part = payload[at : at + sum(sizes)]
        check_part(part, sizes, sums)
        parts.append(part)
        at += part.nbytes
    if _header_crc32c(block) != envelope.header_crc32c:
        raise ChecksumError("an envelope has another CRC-32C than written", field="cold_store")
    return parts


def _header_crc32c(block: ReplicaBlock) -> int:
    names = (block.fingerprint_digest, block.key, block.parent)
    if any(len(name) != limits.KEY_BYTES for name in names):
        raise ChecksumError("an envelope does not parse", field="cold_store")
    try:
        header = describe(block, 0)[1]
    except (struct.error, KvorumError) as error:  # a field that no header takes
        raise ChecksumError("an envelope does not parse", field="cold_store") from error
    return int.from_bytes(header[-4:], "little")


class Backend(Protocol):
    """Bytes by name, somewhere else. Calls may raise anything, and take long."""

    async def put(self, path: str, data: bytes) -> None:
        """Store a value; it replaces what had the name."""
        ...

    async def get(self, path: str) -> bytes | None:
        """Return a value; None if there is none of that name."""
        ...

    async def delete(self, path: str) -> None:
        """Delete a value, if there is one."""
        ...

    def paths(self, folder: str) -> AsyncIterator[str]:
        """Yield the names that begin with a folder and a slash."""
        ...

    async def close(self) -> None:
        """Let go of connections."""
        ...


class RemoteStore:
    """A `ColdStore` on top of a back end.

    Args:
        backend: where the bytes are.
        settings: bounds.

    Attributes:
        failures: calls that failed since the start, retries included.
        skipped: calls that were not made because the breaker was open.
    """

    def __init__(self, backend: Backend, settings: RemoteSettings) -> None:
        self.failures = 0
        self.skipped = 0
        self._backend = backend
        self._settings = settings
        self._breaker = CircuitBreaker(settings.breaker_failures, settings.breaker_s)
        self._calls = asyncio.Semaphore(settings.calls_max)

    async def put(self, values: Sequence[ColdValue], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""

        async def put_one(value: ColdValue) -> None:
            data = await asyncio.to_thread(seal, value)
            await self._call(lambda: self._backend.put(path_of(value.name), data))

        return await self._each(put_one, values, timeout_s)

    async def get(
        self, names: Sequence[ColdName], timeout_s: float
    ) -> list[ColdValue | KvorumError | None]:
        """See `ColdStore`."""

        async def get_one(name: ColdName) -> ColdValue | None:
            data = await self._call(lambda: self._backend.get(path_of(name)))
            return None if data is None else await asyncio.to_thread(unseal, name, data)

        return await self._each(get_one, names, timeout_s)

    async def delete(self, names: Sequence[ColdName], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""

        async def delete_one(name: ColdName) -> None:
            await self._call(lambda: self._backend.delete(path_of(name)))

        return await self._each(delete_one, names, timeout_s)

    async def names(self, namespace: NamespaceId) -> AsyncIterator[ColdName]:
        """See `ColdStore`. What does not have the form of a name is left out."""
        folder = folder_of(namespace)
        paths = self._backend.paths(folder)
        while True:
            path = await self._call(lambda: anext(paths, None), attempts_max=1)
            if path is None:
                return
            try:
                key = bytes.fromhex(path.removeprefix(f"{folder}/"))
            except ValueError:
                continue
            if path == path_of(ColdName(namespace, key)):
                yield ColdName(namespace, key)

    async def close(self) -> None:
        """See `ColdStore`."""
        await self._backend.close()

    async def _each(
        self, call: Callable[[T], Awaitable[U]], items: Sequence[T], timeout_s: float
    ) -> list[U | KvorumError]:
        """Run a call for each item, a few at a time, none beyond `timeout_s` from now."""
        began_s = time.monotonic()
        deadline_s = asyncio.get_running_loop().time() + timeout_s

        async def answer(item: T) -> U | KvorumError:
            try:
                async with asyncio.timeout_at(deadline_s), self._calls:
                    return await call(item)
            except TimeoutError:
                self._failed(began_s)
                return DeadlineError("the store did not answer in time", field="cold_store")
            except KvorumError as error:
                return error

        return await asyncio.gather(*map(answer, items))

    async def _call(self, call: Callable[[], Awaitable[U]], attempts_max: int = 0) -> U:
        """Make a call, and make it again if it fails, a bounded number of times.

        Raises:
            ColdStoreError: it failed as often, or the breaker is open.
        """
        attempts_max = attempts_max or self._settings.attempts_max
        wait_s = self._settings.backoff_s
        for attempt in range(1, attempts_max + 1):
            began_s = time.monotonic()
            if not self._breaker.admit(began_s):
                self.skipped += 1
                raise ColdStoreError("the store is left alone for a while", field="cold_store")
            try:
                result = await call()
            except (ChecksumError, asyncio.CancelledError):
                raise
            except Exception as error:  # noqa: BLE001  # a back end's errors have no common class
                self._failed(began_s)
                if attempt == attempts_max:
                    kind = type(error).__name__
                    raise ColdStoreError(f"the store failed: {kind}", field="cold_store") from None
            else:
                self._breaker.record_success()
                return result
            await asyncio.sleep(wait_s)
            wait_s *= 2
        raise ColdStoreError("the store was not asked", field="cold_store")

    def _failed(self, began_s: float) -> None:
        self.failures += 1
        self._breaker.record_failure(time.monotonic(), started_at=began_s)
