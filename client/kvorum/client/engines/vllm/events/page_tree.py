"""The pages of the prompts that an engine has used, as a radix tree. No I/O.

A *span* is the pages of one stored block. Two prompts that diverge within a span have two blocks
with the same first pages. Those pages become a run of their own, so each page is in one run.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

from kvorum.client.engines.vllm.provenance.origins import PageHash


class Page(NamedTuple):
    """What a store event has for one page, besides its hash."""

    tokens: list[int]
    extra_keys: tuple[Any, ...] | None
    lookahead: list[int] | None


_DECODER: Final = msgspec.msgpack.Decoder(list[Page])


class Span(NamedTuple):
    """One block of a prompt.

    Attributes:
        content: the result of `pack`, which takes a tenth of the memory of the lists.
        is_present: False also if the node has not answered.
    """

    key: bytes
    hashes: tuple[PageHash, ...]
    content: bytes
    is_present: bool = True


class Owner(NamedTuple):
    """An adapter's name and identity. Those of one name can have the same hashes."""

    name: str | None
    adapter: str


def pack(pages: list[Page]) -> bytes:
    """Return the content of a span or a run."""
    return msgspec.msgpack.encode(pages)


@dataclass(slots=True, eq=False, repr=False)
class Run:
    """Consecutive pages that are in the same blocks.

    Attributes:
        parent: None for a tree's root, which has no pages.
        template: a store event without pages, for its other fields.
        key: of the block that ends with this run; None if several blocks continue it.
        holders: how many blocks with these pages the node has. A root has 1 while it is visible.
        is_announced: whether its pages' last event was a store.
        missing_since_s: when its block was added, or last found to have gone.
        children: by the hash of their first page.
    """

    tree: PageTree
    parent: Run | None
    hashes: tuple[PageHash, ...] = ()
    content: bytes = b""
    template: Any = None
    key: bytes | None = None
    holders: int = 0
    is_announced: bool = False
    missing_since_s: float = 0.0
    children: dict[PageHash, Run] = field(default_factory=dict)

    def pages(self) -> list[Page]:
        """Unpack the content."""
        return _DECODER.decode(self.content)

    def block_runs(self) -> list[Run]:
        """Return the runs of the block that ends with this one, first to last."""
        runs, above = [self], self.parent
        while above and above.parent and above.key is None:
            runs.append(above)
            above = above.parent
        return runs[::-1]

    def earlier_blocks(self) -> Iterator[Run]:
        """Yield the last run of each block before this one, nearest first."""
        above = self.parent
        while above:
            if above.key is not None:
                yield above
            above = above.parent


class PageTree:
    """The runs of one owner.

    Attributes:
        blocks: the runs that end a block, by the hash of their last page.
        is_retired: whether the owner's KV is out of use for good.
    """

    def __init__(self) -> None:
        self.root = Run(self, None, holders=1)
        self.blocks: dict[PageHash, Run] = {}
        self.is_retired = False

    def insert(self, parent: Run, span: Span, template: Any) -> Run:
        """Add a block that is not in `blocks`, without a holder, and return its last run."""
        hashes, content = span.hashes, span.content
        while (child := parent.children.get(hashes[0])) is not None:
            shared = sum(own == other for own, other in zip(hashes, child.hashes, strict=False))
            parent = child if shared == len(child.hashes) else _split(parent, child, shared)
            hashes, content = hashes[shared:], pack(_DECODER.decode(content)[shared:])
        run = Run(self, parent, hashes, content, template, span.key)
        parent.children[hashes[0]] = self.blocks[hashes[-1]] = run
        return run

    def remove(self, run: Run) -> None:
        """Unlink a run. Only in a retired tree may it have children."""
        if run.parent:
            del run.parent.children[run.hashes[0]]
        if run.key is not None:
            del self.blocks[run.hashes[-1]]


def _split(parent: Run, run: Run, count: int) -> Run:
    """Move the first pages of a run into a new one, and return that."""
    pages = run.pages()
    head = Run(run.tree, parent, run.hashes[:count], pack(pages[:count]), run.template)
    head.holders, head.is_announced = run.holders, run.is_announced
    run.parent, run.hashes, run.content = head, run.hashes[count:], pack(pages[count:])
    parent.children[head.hashes[0]] = head
    head.children[run.hashes[0]] = run
    return head
