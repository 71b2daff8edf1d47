"""A `ColdStore` over a network backend, with timeouts, retries and a circuit breaker.

Blocks are stored as protobuf envelopes that carry the CRC-32C of their segment header, so corrupt
metadata is detected as well as corrupt payload. Backend errors are reported by type only, because
their messages may contain addresses and credentials.
"""

from __future__ import annotations

import asyncio
import math
import re
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol, TypeVar

from google.protobuf.message import DecodeError

from kvorum.core import limits
from kvorum.core.errors import ChecksumError, DeadlineError, InvalidArgumentError, KvorumError
from kvorum.core.owners import CONVERSATION_MASK, unpack_owner
from kvorum.core.pacing.backoff import Backoff
from kvorum.core.pacing.circuit_breaker import CircuitBreaker
from kvorum.node.engine.events.base import NamespaceId, ReplicaBlock
from kvorum.node.tiers.cold.segments.format import pack_record
from kvorum.node.tiers.errors import ColdStoreError
from kvorum.node.tiers.parts import check_part
from kvorum.node.tiers.remote.base import ColdName, ColdValue, Lifetime
from kvorum.node.tiers.settings import RemoteSettings
from kvorum.v1 import cold_pb2

ENVELOPE_BYTES_MAX: Final = 256 << 20
"""Largest envelope that is written or read."""

_VERSION: Final = 1
_NAME: Final = re.compile(r"(o-[0-9a-f]{12}/[0-9a-f]{4}/)?((?:[0-9a-f]{2})+)")
_MARK_MARGIN_MS: Final = 600_000
"""A mark outlasts its block, whose upload ends later."""
T = TypeVar("T")
U = TypeVar("U")


def path_of(name: ColdName) -> str:
    """Return a block's path in the store."""
    return f"{prefix_of(name.namespace)}/{name.mark}{name.key.hex()}"


def _mark_of(tag: int) -> str:
    """The conversation is a directory of its own, so that either tag of a user is one listing."""
    return f"o-{tag >> 16:012x}/{tag & CONVERSATION_MASK:04x}/"


def prefix_of(namespace: NamespaceId) -> str:
    """Return the path prefix of a namespace, without the trailing slash."""
    return f"t-{namespace.tenant}/n-{namespace.name}"


def pack_envelope(value: ColdValue) -> bytes:
    """Serialise a block.

    Raises:
        InvalidArgumentError: it is too large.
        ChecksumError: its payload is corrupt.
    """
    block = value.block
    for data, sizes, sums in zip(value.parts, block.frame_sizes, block.frame_crc32c, strict=True):
        check_part(data, sizes, sums)
    size = sum(part.nbytes for part in value.parts)
    if size > ENVELOPE_BYTES_MAX:
        raise InvalidArgumentError(
            f"block is too large for the remote store: {size} bytes",
            field="payload",
            limit=f"{ENVELOPE_BYTES_MAX} bytes",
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
        owner=block.owner,
    )
    return envelope.SerializeToString()


def parse_envelope(name: ColdName, data: bytes) -> ColdValue:
    """Parse the envelope stored under `name`; raise `ChecksumError` if it is invalid."""
    try:
        envelope = cold_pb2.ColdEnvelope.FromString(data)
    except DecodeError as error:
        raise ChecksumError("stored value is not an envelope", field="cold_store") from error
    if envelope.version != _VERSION:
        raise ChecksumError(
            f"unsupported envelope version: expected {_VERSION}, got {envelope.version}",
            field="cold_store",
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
        owner=envelope.owner,
    )
    if ColdName(block.namespace, block.key) != name:
        raise ChecksumError("envelope belongs to another block", field="cold_store")
    return ColdValue(block, _parts(block, envelope))


def _parts(block: ReplicaBlock, envelope: cold_pb2.ColdEnvelope) -> list[memoryview]:
    payload = memoryview(envelope.payload)
    if sum(map(sum, block.frame_sizes)) != payload.nbytes:
        raise ChecksumError(
            f"envelope payload of {payload.nbytes} bytes does not match its frame sizes",
            field="cold_store",
        )
    parts, at = [], 0
    for sizes, sums in zip(block.frame_sizes, block.frame_crc32c, strict=True):
        if len(sizes) != len(sums):
            raise ChecksumError(
                f"envelope has {len(sizes)} frames but {len(sums)} checksums", field="cold_store"
            )
        part = payload[at : at + sum(sizes)]
        check_part(part, sizes, sums)
        parts.append(part)
        at += part.nbytes
    if _header_crc32c(block) != envelope.header_crc32c:
        raise ChecksumError("envelope metadata fails its CRC-32C", field="cold_store")
    return parts


def _header_crc32c(block: ReplicaBlock) -> int:
    names = (block.fingerprint_digest, block.key, block.parent)
    if any(len(name) != limits.KEY_BYTES for name in names):
        raise ChecksumError("malformed envelope: invalid key length", field="cold_store")
    try:
        header = pack_record(block, 0)[1]
    except (struct.error, KvorumError) as error:  # a field is out of range
        raise ChecksumError(
            "malformed envelope: a field is out of range", field="cold_store"
        ) from error
    return int.from_bytes(header[-4:], "little")


class Backend(Protocol):
    """A remote key-value store. Calls may raise any exception and have no time limit."""

    async def put(self, path: str, data: bytes, ttl_ms: int = 0) -> None:
        """Store a value, replacing any existing one. It may expire after a nonzero `ttl_ms`."""
        ...

    async def get(self, path: str) -> bytes | None:
        """Return a value, or None if it is absent."""
        ...

    async def delete(self, path: str) -> None:
        """Delete a value if it exists."""
        ...

    def paths(self, directory: str) -> AsyncIterator[str]:
        """Yield the paths under `directory`."""
        ...

    async def close(self) -> None:
        """Close connections."""
        ...


class RemoteStore:
    """A `ColdStore` on top of a `Backend`.

    Attributes:
        failures: failed calls since startup, including retries.
        skipped: calls rejected by the open circuit breaker.
    """

    def __init__(
        self, backend: Backend, settings: RemoteSettings, lifetime_ms: Lifetime | None = None
    ) -> None:
        self.failures = 0
        self.skipped = 0
        self._backend = backend
        self._settings = settings
        self._lifetime_ms = lifetime_ms
        # One each, because a store may be full or deny deletes and still serve the rest.
        self._breakers = {
            kind: CircuitBreaker(settings.breaker_failures, settings.breaker_s)
            for kind in ("put", "get", "delete", "list")
        }
        self._calls = asyncio.Semaphore(settings.calls_max)

    async def put(self, values: Sequence[ColdValue], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""

        async def put_one(value: ColdValue) -> None:
            data = await asyncio.to_thread(pack_envelope, value)
            ttl_ms = self._lifetime_ms(value.block) if self._lifetime_ms else 0
            # The marks come first, so that an erasure finds every block.
            for tag in filter(None, unpack_owner(value.block.owner)):
                path = path_of(value.name._replace(mark=_mark_of(tag)))
                mark_ms = ttl_ms + _MARK_MARGIN_MS if ttl_ms else 0
                await self._call("put", partial(self._backend.put, path, b"", mark_ms))
            await self._call("put", lambda: self._backend.put(path_of(value.name), data, ttl_ms))

        return await self._each("put", put_one, values, timeout_s)

    async def get(
        self, names: Sequence[ColdName], timeout_s: float
    ) -> list[ColdValue | KvorumError | None]:
        """See `ColdStore`."""

        async def get_one(name: ColdName) -> ColdValue | None:
            data = await self._call("get", lambda: self._backend.get(path_of(name)))
            return None if data is None else await asyncio.to_thread(parse_envelope, name, data)

        return await self._each("get", get_one, names, timeout_s)

    async def delete(self, names: Sequence[ColdName], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""

        async def delete_one(name: ColdName) -> None:
            await self._call("delete", lambda: self._backend.delete(path_of(name)))

        return await self._each("delete", delete_one, names, timeout_s)

    def names(self, namespace: NamespaceId) -> AsyncIterator[ColdName]:
        """See `ColdStore`."""
        return self._list(namespace, "")

    def marks(self, namespace: NamespaceId, tag: int) -> AsyncIterator[ColdName]:
        """See `ColdStore`."""
        return self._list(namespace, _mark_of(tag).removesuffix("0000/"))

    async def _list(self, namespace: NamespaceId, start: str) -> AsyncIterator[ColdName]:
        """Yield the names in a directory of a namespace. Foreign paths are skipped."""
        prefix = f"{prefix_of(namespace)}/"
        paths = self._backend.paths(f"{prefix}{start}".rstrip("/"))
        while True:
            path = await self._call("list", lambda: anext(paths, None), attempts_max=1)
            if path is None:
                return
            if path.startswith(prefix) and (match := _NAME.fullmatch(path, len(prefix))):
                yield ColdName(namespace, bytes.fromhex(match[2]), match[1] or "")

    async def close(self) -> None:
        """See `ColdStore`."""
        await self._backend.close()

    async def _each(
        self, kind: str, call: Callable[[T], Awaitable[U]], items: Sequence[T], timeout_s: float
    ) -> list[U | KvorumError]:
        """Run `call` for each item with bounded concurrency and one shared deadline."""
        began_s = time.monotonic()
        deadline_s = asyncio.get_running_loop().time() + timeout_s

        async def answer(item: T) -> U | KvorumError:
            try:
                async with asyncio.timeout_at(deadline_s), self._calls:
                    return await call(item)
            except TimeoutError:
                self._failed(kind, began_s)
                return DeadlineError(
                    f"remote store timed out after {timeout_s:g} s", field="cold_store"
                )
            except KvorumError as error:
                return error

        return await asyncio.gather(*map(answer, items))

    async def _call(self, kind: str, call: Callable[[], Awaitable[U]], attempts_max: int = 0) -> U:
        """Run `call` with retries; raise `ColdStoreError` if all fail or the breaker is open."""
        attempts_max = attempts_max or self._settings.attempts_max
        backoff = Backoff(self._settings.backoff_s, math.inf)
        for attempt in range(1, attempts_max + 1):
            began_s = time.monotonic()
            if not self._breakers[kind].admit(began_s):
                self.skipped += 1
                raise ColdStoreError("remote store circuit breaker is open", field="cold_store")
            try:
                result = await call()
            except (ChecksumError, asyncio.CancelledError):
                raise
            except Exception as error:  # noqa: BLE001  # backend errors have no common base class
                self._failed(kind, began_s)
                if attempt == attempts_max:
                    raise ColdStoreError(
                        f"remote store failed: {type(error).__name__}", field="cold_store"
                    ) from None
            else:
                self._breakers[kind].record_success()
                return result
            await asyncio.sleep(backoff.next_s())
        raise ColdStoreError("remote store was not called", field="cold_store")

    def _failed(self, kind: str, began_s: float) -> None:
        self.failures += 1
        self._breakers[kind].record_failure(time.monotonic(), started_at=began_s)
