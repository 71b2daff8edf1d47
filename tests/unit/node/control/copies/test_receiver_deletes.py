"""Deletes in a ReplicaStream: nothing is resurrected, and blocks around them stay batched."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from kvorum.node.control.copies.receiver import ReplicaStream
from kvorum.node.engine.events.base import Event, Miss
from kvorum.node.engine.events.blocks import ApplyNamespace, Delete
from tests.unit.node.control.copies.test_receiver import DATA, blocks, history, stored
from tests.unit.node.fake_node import OPAQUE, SPACE, fake_node


async def test_block_of_an_earlier_namespace_with_the_same_name_is_not_stored() -> None:
    """Goal: replication revives nothing. Method: the target's namespace was created later."""
    source, target = fake_node(), fake_node()
    one = await stored(source, DATA[:100])
    frames = await history(source)
    assert [entry.created for frame in frames for entry in frame.head.entries] == [1]
    known = target.driver.engine.namespace(SPACE)
    assert known is not None
    target.driver.apply(ApplyNamespace(replace(known, created=2)))
    for frame in frames:
        await ReplicaStream(target.async_driver).receive(frame)
    assert [miss for miss, _, _ in blocks(target, one)] == [Miss.NEVER_STORED]


async def test_replicated_delete_is_synced_before_it_is_acknowledged() -> None:
    """Goal: a power loss at a replica does not undo a delete that it has acknowledged."""
    source, target = fake_node(), fake_node()
    one = await stored(source, DATA[:100])
    seen: list[int] = []
    target.async_driver.on_settle = lambda: seen.append(target.driver.engine.status().blocks)
    for frame in await history(source):
        await ReplicaStream(target.async_driver).receive(frame)
    assert seen == [], "nothing was deleted"
    source.driver.apply(Delete(SPACE, OPAQUE.digest(), (one.block.key,), (one.block.slot,)))
    for frame in await history(source):
        await ReplicaStream(target.async_driver).receive(frame)
    assert seen == [0]


async def test_deletes_between_blocks_do_not_break_up_engine_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: few round trips to the engine per message, as each may be slow on a busy machine.

    Method: one message with sixty blocks, and two deletes among them.
    """
    source, target = fake_node(), fake_node()
    items = []
    for number in range(60):
        items.append(await stored(source, DATA[number * 10 : number * 10 + 10]))
        if number in (20, 40):
            doomed = items.pop(number // 2).block
            source.driver.apply(Delete(SPACE, OPAQUE.digest(), (doomed.key,), (doomed.slot,)))
    turns: list[int] = []
    apply_all = target.async_driver.apply_all

    async def counted(events: Sequence[Event[Any]]) -> list[Any]:
        turns.append(len(events))
        return await apply_all(events)

    monkeypatch.setattr(target.async_driver, "apply_all", counted)
    [message] = await history(source, skipped=2)
    stream = ReplicaStream(target.async_driver)
    await stream.receive(message)
    assert (stream.acknowledged, stream.pop_rejected()) == (62, [])
    assert blocks(target, *items) == blocks(source, *items)
    assert target.driver.engine.status().blocks == 58
    assert sum(turns) > 100, "all of it"
    assert len(turns) <= 12, "each run is asked for, and committed"
