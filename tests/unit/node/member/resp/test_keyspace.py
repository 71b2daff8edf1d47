"""What a client is told, and what is repeated, when a primary fails during its command."""

from types import SimpleNamespace

import pytest

from kvorum.core.errors import OutcomeUnknownError, UnavailableError
from kvorum.node.member.resp.commands import KEY_COMMANDS
from kvorum.node.member.resp.keyspace import FINGERPRINT, Keyspace, namespace_of
from kvorum.node.member.resp.operations import Action, Result
from kvorum.node.member.resp.protocol import Request
from kvorum.node.member.resp.transaction import Footprint
from kvorum.node.runtime.clock import Clock

NAME = namespace_of("default", 0)


class FakeMember:
    """An executor and its own lease. The members share their keys, as if replicated at once."""

    def __init__(self, name, keys):
        self.name, self.keys = name, keys
        self.fails = self.is_dead = self.is_locked = False
        self.executed = []

    def lease(self):
        return self

    async def lock(self, _locks, **_):
        if self.is_dead:
            raise UnavailableError("no connection")
        self.is_locked = True

    def close(self):
        self.is_locked = False

    async def execute(self, batch, **_):
        results = [self._apply(one) for one in batch.operations]
        if self.fails:
            self.is_dead = True
            raise OutcomeUnknownError("the write may have been applied")
        return results

    def _apply(self, operation):
        self.executed.append(operation.key)
        is_found = operation.key in self.keys
        if operation.action is Action.SET:
            self.keys.add(operation.key)
        elif operation.deletes:
            self.keys.discard(operation.key)
        return Result(ok=is_found or operation.action is Action.SET)


class Cluster:
    """A keyspace whose primary executes its first batch, and dies before it responds."""

    def __init__(self):
        keys = {b"old"}
        self.primary, self.second = FakeMember("a", keys), FakeMember("b", keys)
        self.primary.fails = True
        policy = SimpleNamespace(tier=None, at_writer=0)
        record = SimpleNamespace(deleted=False, created=1, fingerprint=FINGERPRINT, policy=policy)
        cluster_map = SimpleNamespace(
            replicas=lambda *_: (self.primary, self.second),
            shard_members=lambda _: (self.primary, self.second),
            slots=SimpleNamespace(owners=bytes(16_384)),
        )
        node = SimpleNamespace(
            lifecycle=SimpleNamespace(identity=SimpleNamespace(member=self.primary)),
            driver=SimpleNamespace(clock=Clock(), record=lambda _: record),
            map_store=SimpleNamespace(map=cluster_map),
        )
        self.keyspace = Keyspace(node, self.primary, SimpleNamespace(state=lambda _: None), None)
        self.keyspace._forwarders["b"] = self.second

    async def run(self, *commands, is_transaction=False):
        """Return each operation's `ok`, or the type of its error."""
        operations, footprint = [], Footprint()
        for words in map(str.split, commands):
            request = Request([word.encode() for word in words])
            steps = KEY_COMMANDS[words[0]].steps(request, 0)
            operations += [step.operation for step in steps if step.operation]
        for operation in operations if is_transaction else ():
            footprint.add(NAME, operation)
        transaction = await self.keyspace.begin(footprint)
        results = await self.keyspace.execute(NAME, operations, 0, transaction)
        return [type(one.error) if one.error else one.ok for one in results]


async def test_the_writes_of_a_transaction_are_not_repeated():
    cluster = Cluster()
    assert await cluster.run("mset x 1 y 1", is_transaction=True) == [OutcomeUnknownError] * 2
    assert not cluster.second.executed


async def test_a_transaction_that_only_reads_starts_again_with_new_locks():
    cluster = Cluster()
    assert await cluster.run("mget old new", is_transaction=True) == [True, False]
    assert (cluster.primary.is_locked, cluster.second.is_locked) == (False, True)


async def test_a_transaction_moves_on_from_a_member_that_fails_before_it_runs():
    cluster = Cluster()
    cluster.primary.is_dead = True
    assert await cluster.run("mset x 1 y 1", is_transaction=True) == [True, True]
    assert (cluster.primary.executed, cluster.second.executed) == ([], [b"x", b"y"])


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["set new 1", "get new", "get old"], [True, True, True]),
        (["set new 1", "del new"], [True, True]),
        (["del old"], [OutcomeUnknownError]),
        (["expire old 0"], [OutcomeUnknownError]),
        (["setnx new 1"], [OutcomeUnknownError]),
        (["exists new", "set new 1"], [OutcomeUnknownError] * 2),
        (["del new", "set new 1"], [OutcomeUnknownError] * 2),
    ],
)
async def test_a_repeated_command_never_reports_its_own_first_attempt(commands, expected):
    assert await Cluster().run(*commands) == expected


def test_a_failed_mget_is_an_error_and_not_an_array_that_contains_one():
    error = UnavailableError("all are down")
    steps = KEY_COMMANDS["mget"].steps(Request([b"mget", b"a", b"b"]), 0)
    results = [Result(ok=True, size=1, value=[b"v"]), Result(error=error), Result()]
    replies = [step.replies(result) for step, result in zip(steps, results, strict=True)]
    assert replies == [[], [], [error]]
