"""Payloads for the tests of the strong tier."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Coroutine
from typing import Any, TypeVar

from kvorum.core.checksum import crc32c
from kvorum.node.member.strong.payload import Payload, PayloadId
from kvorum.node.member.strong.store.payload_store import PayloadStore

T = TypeVar("T")


def run(call: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(asyncio.wait_for(call, 60.0))


def octets(size: int, seed: int = 1) -> bytes:
    return random.Random(seed).randbytes(size)


def payload_of(data: bytes, number: int = 1, *, frames: int = 2, part: int = 0) -> Payload:
    sizes = [len(data) // frames] * (frames - 1)
    sizes.append(len(data) - sum(sizes))
    checksums, start = [], 0
    for size in sizes:
        checksums.append(crc32c(data[start : start + size]))
        start += size
    return Payload(
        PayloadId(bytes([number]) * 16, part),
        parts=part + 1,
        namespace=7,
        key=bytes([number]) * 64,
        is_named=False,
        epoch=1,
        deadline_ms=1_000,
        frame_sizes=tuple(sizes),
        frame_crc32c=tuple(checksums),
    )


async def staged(store: PayloadStore, data: bytes, number: int = 1) -> PayloadId:
    payload = payload_of(data, number)
    incoming = store.begin(payload)
    half = len(data) // 3
    await store.write(incoming, memoryview(data)[:half])
    await store.write(incoming, memoryview(data)[half:])
    await store.finish(incoming, hashlib.sha256(data).digest())
    return payload.id
