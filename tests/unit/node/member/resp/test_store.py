"""`KeyStore` on a real engine: a batch acts as its operations would, one after the other."""

import asyncio
from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.core.errors import InvalidArgumentError, OutcomeUnknownError, UnavailableError
from kvorum.node.engine.events.blocks import BeginWriteBatch, CommitWriteBatch, WriteBatch
from kvorum.node.member.resp.commands import KEY_COMMANDS
from kvorum.node.member.resp.merging import BatchMerger
from kvorum.node.member.resp.operations import Batch, DatabaseLocks, Result
from kvorum.node.member.resp.protocol import Request
from kvorum.node.member.resp.store import KeyStore
from tests.unit.node.fake_node import SPACE, fake_node


def batch_of(*commands):
    operations = []
    for words in map(str.split, commands):
        steps = KEY_COMMANDS[words[0]].steps(Request([word.encode() for word in words]), 0)
        operations += [step.operation for step in steps if step.operation]
    return Batch(SPACE, 1, operations, 1_024, last_resort=False)


def shown(result):
    if result.error is not None:
        return type(result.error)
    return result.ok if result.value is None else b"".join(result.value).decode()


class Primary:
    """`before` may replace the engine's reply to an event. `stalls` is what `is_current` denies."""

    def __init__(self):
        self.node, self.events, self.stalls = fake_node(), [], 0
        self.before = lambda _: None
        driver, self._apply = self.node.async_driver, self.node.async_driver.apply
        driver.apply = self._intercept
        context = SimpleNamespace(
            driver=driver,
            lifecycle=SimpleNamespace(draining=False, identity=SimpleNamespace(member=None)),
            served_slots=SimpleNamespace(serves=lambda _: True),
            groups=SimpleNamespace(view=SimpleNamespace(quotas={})),
        )
        config = SimpleNamespace(part_bytes_max=100, capacity_bytes=1 << 20)
        self.store = KeyStore(context, SimpleNamespace(streams={}), self, config)

    async def _intercept(self, event):
        self.events.append(type(event).__name__)
        return self.before(event) or await self._apply(event)

    async def wait_current(self, *_):
        pass

    def refusal(self, *_, **__):
        return ""

    def holders(self, *_):
        return []

    def is_current(self, *_):
        self.stalls -= 1
        return self.stalls < 0

    async def run(self, *commands):
        results = await self.store.execute(batch_of(*commands))
        assert self.node.open_grants == 0
        return list(map(shown, results))


FORMS = [
    "get {}",
    "exists {}",
    "del {}",
    "set {} 1",
    "set {} 2 NX",
    "set {} 3 XX",
    "set {} 4 GET",
    "set {} 5 EXAT 1",
    "set {} 6 EX 1000",
    "set {} 7 KEEPTTL",
    "set {} " + "too-large" * 20,
    "expire {} 1000 NX",
    "expire {} -1",
]


@settings(max_examples=60)
@given(st.lists(st.builds(str.format, st.sampled_from(FORMS), st.sampled_from("ab")), min_size=1))
def test_a_batch_equals_its_operations_in_turn(commands):
    async def compare():
        together, in_turn = Primary(), Primary()
        wanted = [result for one in commands for result in await in_turn.run(one)]
        assert await together.run(*commands) == wanted
        probes = "get a", "get b", "expire a 9 XX", "expire b 9 XX"
        assert await together.run(*probes) == await in_turn.run(*probes)

    asyncio.run(compare())


async def test_a_batch_crosses_to_the_engine_once_for_each_step():
    primary = Primary()
    commands = [f"{verb} {number}" for number in range(30) for verb in ("set k{0}", "get", "del")]
    await primary.run(*(one.format(at) for at, one in enumerate(commands)))
    assert primary.events == ["TakeSnapshots", "BeginWriteBatch", "CommitWriteBatch", "Delete"]


async def test_a_refused_write_fails_alone_and_is_never_read():
    primary = Primary()

    def refuse_long_values(event):
        if isinstance(event, BeginWriteBatch) and event.items[0].frame_sizes[1] > 3:
            return WriteBatch(0, [InvalidArgumentError("refused")])
        return None

    primary.before = refuse_long_values
    results = await primary.run("set a old", "set a refused", "get a")
    assert results == [True, InvalidArgumentError, "old"]
    assert await primary.run("get a") == ["old"]


async def test_a_commit_without_a_response_is_not_repeated():
    primary = Primary()

    def time_out(event):
        if isinstance(event, CommitWriteBatch):
            primary.node.driver.apply(event)
            raise UnavailableError("no response")

    primary.before = time_out
    results = await primary.run("set a 1 NX", "get a", "get b")
    assert results == [OutcomeUnknownError, OutcomeUnknownError, False]
    assert primary.events.count("CommitWriteBatch") == 1


async def test_a_condition_is_checked_again_after_a_stall():
    primary = Primary()
    primary.stalls = 1
    assert await primary.run("set a 1 NX", "get a") == [True, "1"]
    attempt = ["TakeSnapshots", "BeginWriteBatch"]
    assert primary.events == [*attempt, *attempt, "CommitWriteBatch"]


async def test_a_batch_that_waits_for_one_key_does_not_keep_the_others_locked():
    primary = Primary()
    slots = [operation.slot for operation in batch_of("get a").operations]
    locks = [DatabaseLocks(SPACE, 1, (), slots, is_whole=False, largest_bytes=0)]
    ticket = await primary.store.lock(locks, last_resort=False)
    waiting = asyncio.create_task(primary.run("set a 1", "set b 2"))
    while "CommitWriteBatch" not in primary.events:
        await asyncio.sleep(0)
    assert await primary.run("get b") == ["2"]
    assert not waiting.done()
    primary.store.unlock(ticket)
    assert await waiting == [True, True]


async def test_concurrent_batches_share_a_round_trip_and_get_their_own_results():
    executed = []

    async def execute(batch):
        executed.append(b"".join(operation.key for operation in batch.operations))
        return [Result(value=[operation.key]) for operation in batch.operations], None

    merger = BatchMerger(execute)
    other_database = batch_of("get x")._replace(namespace=SPACE._replace(name="other"))
    batches = [batch_of("get a", "get b"), batch_of("set c 1"), batch_of("get d"), other_database]
    batches += [batch_of(*["get e"] * 100), batch_of(*["get f"] * 100)]
    attempts = await asyncio.gather(*map(merger.execute, batches))
    results = ["".join(map(shown, results)) for results, _ in attempts]
    assert results == ["ab", "c", "d", "x", "e" * 100, "f" * 100]
    assert sorted(executed) == [b"abd" + b"e" * 100, b"c", b"f" * 100, b"x"]


async def test_batches_collect_behind_one_in_progress_but_do_not_wait_for_its_end():
    executed, unblocked = [], asyncio.Event()

    async def execute(batch):
        executed.append(b"".join(one.key for one in batch.operations))
        if len(executed) == 1:
            await unblocked.wait()
        return [Result(ok=True)] * len(batch.operations), None

    merger, calls = BatchMerger(execute), []
    for key in "abc":
        calls.append(asyncio.create_task(merger.execute(batch_of(f"get {key}"))))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    await asyncio.gather(*calls[1:])
    assert executed == [b"a", b"bc"]
    unblocked.set()
    await calls[0]
    assert not merger._latest


async def test_a_merged_read_gets_values_as_large_as_it_has_asked_for():
    """Otherwise the repeat of a large read could lack its value again and again."""

    async def execute(batch):
        return [Result(size=batch.inline_bytes)] * len(batch.operations), None

    limits = [0, 100, 4_096, 5_000, 60_000]
    batches = [batch_of("get a")._replace(inline_bytes=limit) for limit in limits]
    attempts = await asyncio.gather(*map(BatchMerger(execute).execute, batches))
    assert [results[0].size for results, _ in attempts] == [0, 100, 5_000, 5_000, 60_000]
