"""Merges the small batches that different connections have for one member at the same time.

A batch costs a round trip to that member and to its data process, whatever its size. No batch waits
for company: those of one iteration of the event loop go together.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from itertools import islice
from typing import Final, TypeAlias

from kvorum.core.errors import KvorumError
from kvorum.node.member.resp.operations import BATCH_OPERATIONS_MAX, WRITES, Batch, Result
from kvorum.node.runtime.storage.group_commit import GroupCommit

_OPERATION_BYTES: Final = 4 << 10
"""So many bytes of values count as one operation, which keeps a merged batch within 1 MiB."""
_CONCURRENCY: Final = 4_096

Attempt: TypeAlias = tuple[list[Result | None], KvorumError | None]
"""The results, with None for operations to repeat on another member, and the reason for that."""
_Execute: TypeAlias = Callable[[Batch], Awaitable[Attempt]]


class BatchMerger:
    """Executes the batches for one member with `execute`."""

    def __init__(self, execute: _Execute) -> None:
        self._execute = execute
        self._open: dict[Hashable, GroupCommit[Batch, Attempt]] = {}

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
        if kind not in self._open:
            self._open[kind] = GroupCommit(
                partial(self._execute_merged, kind),
                items_max=BATCH_OPERATIONS_MAX,
                bytes_max=BATCH_OPERATIONS_MAX,
                concurrency=_CONCURRENCY,
            )
        return await self._open[kind].submit(batch, weight)

    async def _execute_merged(self, kind: Hashable, batches: list[Batch]) -> list[Attempt]:
        self._open.pop(kind, None)
        operations = [one for batch in batches for one in batch.operations]
        inline_bytes = max(batch.inline_bytes for batch in batches)
        merged = batches[0]._replace(operations=operations, inline_bytes=inline_bytes)
        results, error = await self._execute(merged)
        remaining = iter(results)
        return [(list(islice(remaining, len(batch.operations))), error) for batch in batches]
