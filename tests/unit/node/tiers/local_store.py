"""Adapts the segment store, which works with handles, to the name-based `ColdStore` interface."""

from __future__ import annotations

import asyncio
import mmap
from collections.abc import AsyncIterator, Sequence

from kvorum.core.errors import DeadlineError, KvorumError
from kvorum.node.engine.events.base import NamespaceId, ReplicaBlock
from kvorum.node.engine.events.tiers import ColdRows
from kvorum.node.tiers.remote.base import ColdName, ColdValue
from kvorum.node.tiers.settings import SegmentSettings
from tests.unit.node.tiers.blocks import StoreWithThreads


class LocalStore:
    """Blocks in the segment files of one directory.

    Args:
        settings: bounds.
    """

    def __init__(self, settings: SegmentSettings) -> None:
        self._store = StoreWithThreads(settings, lambda: 0, self._lose)
        self._found: dict[ColdName, tuple[int, ReplicaBlock]] = {}
        self._names: dict[int, ColdName] = {}

    async def start(self) -> None:
        """Open the directory.

        Raises:
            InvalidArgumentError: it cannot be used.
        """
        await self._store.start()
        await self._store.restore(self._restore)

    async def put(self, values: Sequence[ColdValue], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`. A block that is not durable in time is dropped once it is written."""
        writing = asyncio.ensure_future(self._store.write(values))
        done, _ = await asyncio.wait({writing}, timeout=timeout_s)
        if not done:
            writing.add_done_callback(self._drop_all)
            return [_late() for _ in values]
        answers: list[KvorumError | None] = []
        for value, handle in zip(values, writing.result(), strict=True):
            if isinstance(handle, int):
                self._replace(value.name, handle, value.block)
                answers.append(None)
            else:
                answers.append(handle)
        return answers

    async def get(
        self, names: Sequence[ColdName], timeout_s: float
    ) -> list[ColdValue | KvorumError | None]:
        """See `ColdStore`."""
        wanted = [(*self._found[name], _memory(self._found[name][1])) for name in names
                  if name in self._found]  # fmt: skip
        reading = asyncio.ensure_future(self._store.read(wanted))
        done, _ = await asyncio.wait({reading}, timeout=timeout_s)
        answers: dict[ColdName, ColdValue | KvorumError] = {}
        errors = reading.result() if done else [_late() for _ in wanted]
        for (handle, block, parts), error in zip(wanted, errors, strict=True):
            name = ColdName(block.namespace, block.key)
            answers[name] = ColdValue(block, parts) if error is None else error
            if error is not None and done:
                self._lose([handle])
        return [answers.get(name) for name in names]

    async def delete(self, names: Sequence[ColdName], timeout_s: float) -> list[KvorumError | None]:
        """See `ColdStore`."""
        for name in names:
            found = self._found.get(name)
            if found is not None:
                self._store.drop(found[0])
                self._lose([found[0]])
        try:
            async with asyncio.timeout(timeout_s):
                await self._store.sync()
        except TimeoutError:
            return [_late() for _ in names]
        return [None for _ in names]

    async def names(self, namespace: NamespaceId) -> AsyncIterator[ColdName]:
        """See `ColdStore`."""
        for name in list(self._found):
            if name.namespace == namespace:
                yield name

    async def close(self) -> None:
        """See `ColdStore`."""
        await self._store.close()

    def _restore(self, rows: ColdRows) -> list[bool]:
        answers = [False] * len(rows.keys)
        for position in reversed(range(len(rows.keys))):  # the youngest comes first
            name = ColdName(rows.namespace, rows.keys[position])
            if name not in self._found:
                handle = rows.handles[position]
                self._found[name] = (handle, rows.block(position))
                self._names[handle] = name
                answers[position] = True
        return answers

    def _replace(self, name: ColdName, handle: int, block: ReplicaBlock) -> None:
        old = self._found.get(name)
        self._found[name] = (handle, block)
        self._names[handle] = name
        if old is not None:
            self._names.pop(old[0], None)
            self._store.drop(old[0])

    def _lose(self, handles: Sequence[int]) -> None:
        for handle in handles:
            name = self._names.pop(handle, None)
            if name is not None:
                self._found.pop(name, None)

    def _drop_all(self, writing: asyncio.Future[list[int | KvorumError]]) -> None:
        for handle in writing.result():
            if isinstance(handle, int):
                self._store.drop(handle)


def _memory(block: ReplicaBlock) -> list[memoryview]:
    sizes = [sum(frames) for frames in block.frame_sizes]
    return [memoryview(mmap.mmap(-1, max(size, 1)))[:size] for size in sizes]


def _late() -> KvorumError:
    return DeadlineError("the disk did not answer in time", field="cold_dir")
