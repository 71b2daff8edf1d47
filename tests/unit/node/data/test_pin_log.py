"""Pins across a restart.

Method: a new engine gets the same blocks, as from a cold tier, and a copy of the file as it is at
that moment, as after a kill.
"""

import asyncio
import errno
import shutil
from dataclasses import replace
from itertools import count
from types import SimpleNamespace

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.node.data import pin_log
from kvorum.node.engine.events.blocks import ApplyNamespace, Pin, Tick
from kvorum.node.engine.events.cluster import DropSlots, MergePins, PinMark
from tests.integration.support.settling import eventually_async
from tests.unit.node.engine.prompts import key_of, slot
from tests.unit.node.member.replication.test_pins import DIGEST, SPACE, Node

TIMEOUT_S = 60


@pytest.fixture
async def start(tmp_path):
    logs, numbers = [], count()

    async def promote(*_):
        pass

    async def start(previous=None, prompt="abc", before_restore=lambda _: None, **limits):
        node, directory = Node(**limits).store(prompt), tmp_path / str(next(numbers))
        directory.mkdir()
        node.path = directory / pin_log.FILE
        if previous is not None:
            await previous.log.sync(TIMEOUT_S)
            shutil.copy(previous.path, node.path)
        driver = SimpleNamespace(apply=node.handle, engine=node.engine, clock=node)
        node.log = pin_log.PinLog(directory, driver, promote)
        logs.append(node.log)
        await node.log.start()
        before_restore(node)
        await node.log.restore(node.engine.namespaces())
        return node

    yield start
    for log in logs:
        await log.close()


def merge(node, word, clock, *, pinned):
    mark = PinMark(key_of(word), slot(word), clock, pinned)
    node.handle(MergePins(SPACE, node.namespace(SPACE).created, (mark,)))


async def test_pins_and_unpins_survive_two_restarts(start):
    node = await start((await start()).pin("ab", "abc"))
    assert node.shows("abc") == "PPP"
    node = await start(await start(node.unpin("abc")))
    merge(node, "abc", 1, pinned=True)
    assert node.shows("abc") == "PPb"


@pytest.mark.parametrize(("away_ms", "shown"), [(30_000, "Pbb"), (70_000, "bbb")])
async def test_a_restart_does_not_extend_a_ttl(start, away_ms, shown):
    node = await start()
    node.handle(Pin(SPACE, DIGEST, (key_of("a"),), pinned=True, ttl_ms=60_000))
    node = await start(node, before_restore=lambda new: setattr(new, "ahead_ms", away_ms))
    assert node.shows("abc") == shown
    node.ahead_ms = 70_000
    node.handle(Tick())
    assert node.shows("abc") == "bbb"


@pytest.mark.parametrize(
    ("change", "shown"),
    [
        (lambda node: node.unpin("abc"), "Pbb"),
        (lambda node: node.unpin("abc", "x", "y"), "Pbb"),  # which also raises a watermark
        (lambda node: (node.delete("abc"), node.store("abc")), "Pbb"),
        (lambda node: merge(node, "abc", 1, pinned=False), "PPP"),
    ],
    ids=["unpin", "discarded unpin", "delete", "stale unpin"],
)
async def test_only_a_later_change_during_the_start_ends_a_pin(start, change, shown):
    node = await start((await start()).pin("a", "abc"), before_restore=change, unpins_max=1)
    assert node.shows("abc") == shown
    assert (await start(node)).shows("abc") == shown


async def test_a_pin_ends_with_its_block(start, caplog):
    node = await start((await start()).pin("a", "abc"), prompt="a")
    assert "deleted or lost: blocks=1" in caplog.text
    node = await start(node)
    assert node.shows("abc") == "Pbb"
    node.handle(DropSlots((slot("a"),)))
    assert (await start(node)).shows("abc") == "bbb"


@pytest.mark.parametrize(("record", "shown"), [(1, "Pbb"), (3, "Pbb"), (2, "PPb")])
async def test_a_corrupt_record_does_not_undo_an_unpin(start, record, shown):
    node = await start()
    for word, pinned in (
        ("abc", True),
        ("abc", False),
        ("a", True),
        ("ab" if record > 1 else "a", True),
    ):
        await node.pin(word, pinned=pinned).log.sync(TIMEOUT_S)
    data = bytearray(node.path.read_bytes())
    data[len(data) // 4 * record] ^= 1
    node.path.write_bytes(data)
    assert (await start(node)).shows("abc") == shown


async def test_a_failed_write_is_reported_and_repeated(start, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    node = (await start()).pin("a", "abc")
    await node.log.sync(TIMEOUT_S)
    monkeypatch.setattr(pin_log.RecordLog, "append", fail)
    with pytest.raises(UnavailableError, match="ENOSPC"):
        await node.unpin("abc").log.sync(TIMEOUT_S)
    monkeypatch.undo()
    assert (await start(node)).shows("abc") == "Pbb"


async def test_renewals_and_deleted_namespaces_leave_the_file(start, monkeypatch):
    monkeypatch.setattr(pin_log, "SUPERSEDED_MIN", 2)
    node, sizes = await start(), []
    for _ in range(12):
        await node.pin("a").log.sync(TIMEOUT_S)
        sizes.append(node.path.stat().st_size)
    assert max(sizes) == 5 * min(sizes)
    node.handle(ApplyNamespace(replace(node.namespace(SPACE), revision=2, deleted=True)))

    async def is_empty():
        return not node.path.stat().st_size

    await eventually_async(is_empty, "an empty file")


@pytest.mark.parametrize("turns", range(4))
async def test_close_returns_if_a_periodic_save_ends_at_the_same_time(start, monkeypatch, turns):
    commit, committed = pin_log.PinLog._commit, asyncio.Event()

    async def observed_commit(log, waiters):
        results = await commit(log, waiters)
        committed.set()
        return results

    monkeypatch.setattr(pin_log.PinLog, "_commit", observed_commit)
    node = (await start()).pin("a")
    async with asyncio.timeout(TIMEOUT_S):
        await committed.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        await node.log.close()
    assert (await start(node)).shows("abc") == "Pbb"
