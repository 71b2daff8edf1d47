"""Auditor: has another member check what this node holds, so that deletes and conflicts settle.

Members that evict differ in many blocks, and a sketch doesn't tell an evicted block from a deleted
one. So this node names its blocks, a bounded number at a time; see `engine/audit.py`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from typing import Final

from kvorum.node.comparer import Comparer
from kvorum.node.driver import AsyncDriver
from kvorum.node.engine.audit import CLAIMS_MAX, AskPage, Claim, Findings
from kvorum.node.engine.events import ApplyTombstone, NamespaceId, NamespaceRecord, Replicate, Stat

PAGES_MAX: Final = 8
"""Pages of one namespace in one turn."""


class Auditor:
    """Asks one other member. What that one knows to be deleted is deleted here.

    Args:
        comparer: calls the member.
        driver: the engine.
    """

    def __init__(self, comparer: Comparer, driver: AsyncDriver) -> None:
        self._comparer = comparer
        self._driver = driver
        self._starts: dict[NamespaceId, int] = {}

    async def turn(
        self, namespace: NamespaceId, slots: Collection[int]
    ) -> AsyncIterator[Replicate]:
        """Go on through the blocks of some slots; yield those of which it holds a losing group.

        Raises:
            KvorumError: the member does not answer, or refuses.
        """
        if not slots or not (unlike := await self._comparer.unlike(namespace, slots)):
            return
        for _ in range(PAGES_MAX):
            start = self._starts.pop(namespace, 0)
            page = await self._driver.tell(AskPage(namespace, unlike, start))
            if page.following:  # first, so that a page that always fails holds up no other
                self._starts[namespace] = page.following
            if page.blocks:
                for at in (await self._check(namespace, page.blocks, page.groups)).better:
                    yield page.blocks[at]
            if not page.following:
                return

    def keep_only(self, namespaces: Collection[NamespaceId]) -> None:
        """Forget how far all other namespaces have come."""
        self._starts = {name: self._starts[name] for name in namespaces if name in self._starts}

    async def suspect(self, record: NamespaceRecord, blocks: Sequence[Replicate]) -> set[bytes]:
        """Return the keys of those blocks that were deleted, or may be, for all the member knows.

        Raises:
            KvorumError: it does not answer, or refuses.
        """
        suspect = set[bytes]()
        for start in range(0, len(blocks), CLAIMS_MAX):
            some = blocks[start : start + CLAIMS_MAX]
            keys = tuple(block.key for block in some)
            told = await self._driver.tell(Stat(record.id, record.fingerprint.digest(), keys))
            found = await self._check(record.id, some, [info.group for info in told])
            suspect.update(keys[at] for at in (*found.deleted, *found.doubtful))
        return suspect

    async def _check(
        self, namespace: NamespaceId, blocks: Sequence[Replicate], groups: Sequence[int]
    ) -> Findings:
        claims = [
            Claim(block.key, block.slot, group, block.clock, block.overwrite)
            for block, group in zip(blocks, groups, strict=True)
        ]
        found = await self._comparer.audit(namespace, claims)
        for at, clock in found.deleted.items():
            block = blocks[at]
            await self._driver.tell(
                ApplyTombstone(namespace, block.key, slot=block.slot, clock=clock)
            )
        return found
