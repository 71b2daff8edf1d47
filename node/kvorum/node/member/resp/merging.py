"""Merges the small batches that different connections have for one member at the same time.

A batch costs a round trip to that member and to its data process, whatever its size. So while one
is in progress, the next collects further operations. With none in progress, it starts at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from kvorum.core.errors import KvorumError
from kvorum.node.member.resp.operations import BATCH_OPERATIONS_MAX, WRITES, Batch, Result
from kvorum.node.runtime.process import await_shared

_OPERATION_BYTES: Final = 4 << 10
"""So many bytes of values count as one operation, which keeps a merged batch within 1 MiB."""
_COLLECT_S: Final = 0.005
"""The longest wait for the previous batch, which may be waiting for a lock or a disk."""

Attempt: TypeAlias = tuple[list[Result | None], KvorumError | None]
"""The results, with None for operations to repeat on another member, and the reason for that."""
_Execute: TypeAlias = Callable[[Batch], Awaitable[Attempt]]


@dataclass(slots=True)
class _Merged:
    """Batches that go together. `task` executes them."""

    batches: list[Batch] = field(default_factory=list)
    weight: int = 0
    is_open: bool = True
    task: asyncio.Task[Attempt] = field(init=False)


class BatchMerger:
    """Executes the batches for one member with `execute`."""

    def __init__(self, execute: _Execute) -> None:
        self._execute = execute
        self._latest: dict[Hashable, _Merged] = {}

    async def execute(self, batch: Batch) -> Attempt:
        """Execute a batch, possibly as a part of a larger one."""
        operations = batch.operations
        size = sum([batch.inline_bytes for one in operations if one.reads_value])
        size += sum([len(chunk) for one in operations for chunk in one.value])
        weight = max(len(operations), size // _OPERATION_BYTES)
        if weight >= BATCH_OPERATIONS_MAX:
            return await self._execute(batch)
        # Reads stay apart from writes, which may have to wait for memory.
        has_writes = not WRITES.isdisjoint([one.action for one in operations])
        # Each gets at least its own `inline_bytes`, and less than twice that.
        size_class = batch.inline_bytes.bit_length()
        kind = batch.namespace, batch.created, batch.last_resort, has_writes, size_class
        merged = self._with_room(kind, weight)
        start = sum([len(one.operations) for one in merged.batches])
        merged.batches.append(batch)
        merged.weight += weight
        results, error = await await_shared(merged.task)
        return results[start : start + len(operations)], error

    def _with_room(self, kind: Hashable, weight: int) -> _Merged:
        latest = self._latest.get(kind)
        if latest is not None and latest.is_open and latest.weight + weight <= BATCH_OPERATIONS_MAX:
            return latest
        merged = self._latest[kind] = _Merged()
        merged.task = asyncio.create_task(self._run(kind, merged, latest), name="resp-batch")
        return merged

    async def _run(self, kind: Hashable, merged: _Merged, previous: _Merged | None) -> Attempt:
        try:
            if previous is not None:
                await asyncio.wait([previous.task], timeout=_COLLECT_S)
                del previous  # or a long series would keep all of its values
            merged.is_open = False
            batches = merged.batches
            operations = [one for batch in batches for one in batch.operations]
            inline_bytes = max(batch.inline_bytes for batch in batches)
            return await self._execute(
                batches[0]._replace(operations=operations, inline_bytes=inline_bytes)
            )
        finally:
            if self._latest.get(kind) is merged:
                del self._latest[kind]
