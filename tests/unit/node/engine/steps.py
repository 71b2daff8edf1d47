"""Multi-event engine operations, for tests in which they are only setup."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from kvorum.core.errors import KvorumError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Extent,
    NamespaceId,
    Policy,
    ReplicaBlock,
    WriteReply,
)
from kvorum.node.engine.events.blocks import (
    AbortWriteBatch,
    ApplyNamespace,
    BeginWriteBatch,
    CommitWriteBatch,
    Lookup,
    LookupReply,
    PartSpan,
    WriteBatch,
    WriteSpan,
)
from kvorum.node.engine.events.tiers import ColdRows, RestoreColdBatch
from kvorum.node.engine.index.parts import packed, unpacked
from tests.unit.node.engine.prompts import PAGE, fingerprint, item, key_of, record, words


class WriteGrant(NamedTuple):
    """One span of a write batch, with the events that end it."""

    id: int
    position: int
    extent: Extent

    def commit(self) -> CommitWriteBatch:
        return CommitWriteBatch(self.id, (self.position,))

    def abort(self, *, is_corrupt: bool = False) -> AbortWriteBatch:
        return AbortWriteBatch(self.id, (self.position,), is_corrupt)


def write_answers(
    event: BeginWriteBatch, batch: WriteBatch
) -> list[WriteGrant | WriteReply | KvorumError]:
    """Return the answers of a batch, with a `WriteGrant` in place of each span."""
    answers: list[WriteGrant | WriteReply | KvorumError] = []
    for position, (one, answer) in enumerate(zip(event.items, batch.answers, strict=True)):
        if isinstance(answer, WriteSpan):
            assert answer.size == sum(one.frame_sizes)
            extent = Extent(answer.offset, one.frame_sizes, unpacked(one.frame_crc32c), one.codec)
            answers.append(WriteGrant(batch.grant_id, position, extent))
        else:
            answers.append(answer)
    return answers


def extent_of(span: PartSpan) -> Extent:
    """Return the extent of a readable span."""
    return Extent(span.offset, span.frame_sizes, unpacked(span.frame_crc32c), span.codec)


def define(engine: Engine, name: str, policy: Policy | None = None) -> None:
    """Create a namespace whose blocks have one part."""
    engine.handle(ApplyNamespace(record(name, policy=policy)), 0)


def put(  # noqa: PLR0917  # the block's name, followed by its non-default properties
    engine: Engine,
    name: str,
    word: str,
    pages: int = 1,
    content: int = 1,
    now_ms: int = 0,
    condition: Condition = Condition.IF_ABSENT,
) -> WriteReply | KvorumError:
    """Store a block of one part; return the reply or the error."""
    one = item(word, frame_sizes=(PAGE,) * pages, frame_crc32c=(content,) * pages)
    digest = fingerprint().digest()
    event = BeginWriteBatch(NamespaceId("t", name), digest, "w", condition, (one,))
    (answer,) = write_answers(event, engine.handle(event, now_ms)[0])
    if isinstance(answer, WriteGrant):
        return engine.handle(answer.commit(), now_ms)[0][0]
    return answer


def lookup(
    engine: Engine, name: str, prompt: str, now_ms: int = 0, lease_ms: int = 0
) -> LookupReply:
    """Look a whole prompt up."""
    keys = tuple(key_of(word) for word in words(prompt))
    event = Lookup(
        NamespaceId("t", name), fingerprint().digest(), keys, (True,) * len(keys), lease_ms
    )
    return engine.handle(event, now_ms)[0]


def restore_one(engine: Engine, block: ReplicaBlock, handle: int, now_ms: int) -> bool:
    """Restore a cold block in a batch of its own."""
    return engine.handle(RestoreColdBatch(cold_rows([block], [handle])), now_ms)[0][0]


def cold_rows(blocks: Sequence[ReplicaBlock], handles: Sequence[int]) -> ColdRows:
    """Return blocks of one namespace as the tier offers them."""
    return ColdRows(
        blocks[0].namespace,
        blocks[0].fingerprint_digest,
        blocks[0].created,
        [one.key for one in blocks],
        [one.parent for one in blocks],
        [one.index for one in blocks],
        [one.slot for one in blocks],
        [one.group for one in blocks],
        [one.clock for one in blocks],
        [one.stored_ms for one in blocks],
        [one.overwrite for one in blocks],
        [one.frame_sizes for one in blocks],
        [tuple(map(packed, one.frame_crc32c)) for one in blocks],
        [one.codecs or (0,) * len(one.frame_sizes) for one in blocks],
        list(handles),
    )
