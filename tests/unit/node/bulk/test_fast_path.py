"""Prompt: a lookup is answered with the same bytes, whether it goes the short way or the long."""

from __future__ import annotations

import itertools
import os
from typing import Any

import pytest

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.bulk.fast_path import FastPath
from kvorum.node.bulk.outbox import OutgoingFrame
from kvorum.v1 import bulk
from tests.unit.node.bulk.rig import MIB, Client, Rig, item, running, wanted

ASKED = [0, bulk.DESCRIBE, bulk.DESCRIBE | bulk.LOCATE]


def answer(client: Client, key: bytes, flags: int, lease_ms: int) -> bytes:
    """Return all bytes that answer a lookup of one block; the request always has the number 9."""
    client.next_id = 9
    body = bulk.pack_lookup([key], lease_ms)
    reply = client.ask(bulk.Opcode.LOOKUP, body, count=1, flags=flags)
    return bytes(repr(reply.header), "ascii") + reply.body


async def both_ways(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, *asked: Any
) -> tuple[bytes, bytes, int]:
    """Return the answer of the short way and that of the long one, and how often it was short."""
    found, taken = FastPath._find, []

    def counted(self: FastPath, *args: Any) -> tuple[int, bytes] | None:
        made = found(self, *args)
        taken.append(made is not None)
        return made

    monkeypatch.setattr(FastPath, "_find", counted)
    short = await rig.call(answer, *asked)
    monkeypatch.setattr(FastPath, "_find", lambda *_: None)
    long = await rig.call(answer, *asked)
    monkeypatch.setattr(FastPath, "_find", found)
    return short, long, sum(taken)


@pytest.mark.parametrize("kind", ["tcp", "unix"])
async def test_both_ways_answer_with_the_same_bytes(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Goal: blocks of one frame, of several, of unequal ones and none at all; with every flag.

    Method: the clock stands still, so that leases end at the same time.
    """
    async with running() as rig:
        now_ms = rig.stand.driver.clock.now_ms()
        monkeypatch.setattr(rig.stand.driver.clock, "now_ms", lambda: now_ms)
        client = await rig.client(kind)
        data = os.urandom(6_000)
        cuts = [(6_000,), (3_000, 3_000), (2_000, 4_000), (6,) * 1_000]
        stored = [item(data, *cut) for cut in cuts]
        for one in stored:
            await rig.call(client.put, one, payload=data)
        nowhere = os.urandom(limits.KEY_BYTES)
        for flags, lease_ms in itertools.product(ASKED, (0, 5_000)):
            for key in [one.key for one in stored] + [nowhere]:
                asked = client, key, flags, lease_ms
                short, long, count = await both_ways(rig, monkeypatch, *asked)
                assert short == long
                assert count == (flags > 0 and key != nowhere)


async def test_a_get_of_one_part_is_answered_with_the_same_bytes_either_way(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: the same for a block that is here, one that is not, and a refusal."""
    async with running(memory=64 * MIB) as rig:  # room enough to answer at once
        client = await rig.client("unix")
        data = os.urandom(6_000)
        one = item(data, 2_000, 4_000)
        await rig.call(client.put, one, payload=data)
        taken = []
        read = FastPath._read

        def counted(self: FastPath, frame: memoryview) -> OutgoingFrame | None:
            answer = read(self, frame)
            taken.append(answer is not None)
            return answer

        answers = []
        for way in (counted, lambda *_: None):
            monkeypatch.setattr(FastPath, "_read", way)
            answers.append(
                [
                    await rig.call(client.get, wanted(one)),
                    await rig.call(client.get, wanted(one, key=bytes(limits.KEY_BYTES))),
                ]
            )
            client.handle += 1
            with pytest.raises(InvalidArgumentError, match="handle"):
                await rig.call(client.get, wanted(one))
            client.handle -= 1
        assert answers[0] == answers[1]
        assert answers[0][0][0][1] == data
        assert taken == [True, True, False]


async def test_a_block_of_another_shard_or_a_replica_that_lags_goes_the_long_way(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with running() as rig:
        client = await rig.client("unix")
        data = os.urandom(1_000)
        one = item(data)
        await rig.call(client.put, one, payload=data)
        rig.role.behind_since_ms = 1
        lagging = await both_ways(rig, monkeypatch, client, one.key, 4, 0)
        rig.role.behind_since_ms, rig.role.shard = 0, 1
        others = await both_ways(rig, monkeypatch, client, one.key, 4, 0)
        rig.role.shard = 0
        assert lagging[2] == others[2] == 0
        assert others[0] == others[1]
