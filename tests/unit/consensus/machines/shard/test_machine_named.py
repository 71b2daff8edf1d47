"""ShardMachine: named values and their watchers."""

from __future__ import annotations

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.shard.commands import (
    Condition,
    NamedDelete,
    NamedPut,
    encode_commit,
)
from kvorum.consensus.machines.shard.machine import NAMED_TABLE, ShardMachine
from kvorum.consensus.machines.shard.named_values import NAMED_PARTS, named_key
from kvorum.consensus.machines.shard.slot_export import BLOCK, NAMED
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from tests.unit.consensus.machines.proposing import (
    NAMESPACE,
    block,
    restored,
    versioned,
)
from tests.unit.consensus.machines.sharding import Shard


@pytest.fixture
def shard() -> Shard:
    shard = Shard(ShardMachine())
    assert shard.own().outcome is Outcome.OK
    return shard


# ---------------------------------------------------------------- named values


def test_named_values_have_versions_and_conditions(shard: Shard) -> None:
    outcome, first = shard.put("a", b"one", condition=Condition.IF_ABSENT)
    assert outcome is Outcome.OK
    assert shard.put("a", b"two", condition=Condition.IF_ABSENT) == (Outcome.CONDITION, first)
    outcome, second = shard.put("a", b"two", condition=Condition.IF_VERSION, if_version=first)
    assert outcome is Outcome.OK
    assert shard.put("a", b"x", condition=Condition.IF_VERSION, if_version=first) == (
        Outcome.CONDITION, second,
    )  # fmt: skip
    assert shard.put("b", b"x", condition=Condition.IF_VERSION, if_version=first) == (
        Outcome.CONDITION, 0,
    )  # fmt: skip
    new = shard.put("b", b"", condition=Condition.IF_VERSION, if_version=0)
    assert new[0] is Outcome.OK
    assert (shard.value("a"), shard.value("b")) == (b"two", b"")


def delete(shard: Shard, name: str, if_version: int = 0) -> tuple[Outcome, int]:
    condition = Condition.IF_VERSION if if_version else Condition.OVERWRITE
    body = NamedDelete(1, NAMESPACE, 5, name, condition, if_version).encode()
    return versioned(shard.run(Kind.DELETE_NAMED, body))


def test_named_delete_is_conditional_or_unconditional(shard: Shard) -> None:
    _, first = shard.put("a", b"one")
    assert delete(shard, "a", first + 1) == (Outcome.CONDITION, first)
    outcome, gone = delete(shard, "a", first)
    assert outcome is Outcome.OK
    assert gone > first
    assert shard.value("a") is None
    assert delete(shard, "a") == (Outcome.NOT_FOUND, 0)


def test_named_value_expires_after_its_ttl(shard: Shard) -> None:
    _, first = shard.put("a", b"x", ttl_ms=500)
    shard.put("b", b"x")
    shard.tick(499)
    assert shard.value("a") == b"x"
    shard.tick(500)
    assert shard.value("a") is None
    assert shard.put("a", b"y", condition=Condition.IF_ABSENT, ttl_ms=10)[1] > first
    shard.tick(510)
    assert shard.sweep(NAMED_TABLE, NAMED_PARTS) == 1
    assert len(shard.machine.named) == 1


def test_names_are_listed_in_order_by_prefix_and_page_by_page(shard: Shard) -> None:
    for name in ("b/2", "a", "b/1", "b/3", "c", "ü"):
        shard.put(name, name.encode(), ttl_ms=100 if name == "b/2" else 0)
    named = shard.machine.named

    def page(prefix: str, after: str = "", count: int = 9) -> list[bytes]:
        last = named_key(NAMESPACE, after) if after else b""
        found = named.page(named_key(NAMESPACE, prefix), last, count, shard.machine.clock_ms)
        return [value.data for _, value in found]

    assert page("") == [b"a", b"b/1", b"b/2", b"b/3", b"c", "ü".encode()]
    assert page("b/", count=2) == [b"b/1", b"b/2"]
    assert page("b/", after="b/2") == [b"b/3"]
    shard.tick(100)
    assert page("b/") == [b"b/1", b"b/3"]
    assert page("x") == []
    assert list(named.page(named_key(NAMESPACE + 1, ""), b"", 9, 0)) == []


def test_names_stay_sorted_after_a_restore(shard: Shard) -> None:
    names = [f"{number:03}" for number in range(300)]
    for name in reversed(names):
        shard.put(name, name.encode())
    copy = Shard(restored(shard.machine))
    for one in (shard, copy):
        delete(one, "150")
        one.put("1500", b"1500")
    kept = [name.encode() for name in sorted([*names, "1500"]) if name != "150"]
    for machine in (shard.machine, copy.machine):
        found = machine.named.page(named_key(NAMESPACE, ""), b"", 999, 0)
        assert [value.data for _, value in found] == kept
    assert copy.machine.named.stored_bytes == shard.machine.named.stored_bytes


def test_oversized_or_invalid_commands_fail_to_encode() -> None:
    with pytest.raises(TooLargeError, match="16384 bytes"):
        NamedPut(1, 1, 1, 5, "n", bytes(16_385)).encode()
    with pytest.raises(TooLargeError, match="512 bytes"):
        NamedDelete(1, 1, 5, "ü" * 257).encode()
    with pytest.raises(InvalidArgumentError, match="1 to 1024"):
        encode_commit(1, [])
    with pytest.raises(InvalidArgumentError, match="32 and 16"):
        encode_commit(1, [block()._replace(digest=b"short")])


def test_a_reference_needs_zones_and_a_deadline(shard: Shard) -> None:
    assert shard.put_reference("big", 1, zones=0b100) is Outcome.FORBIDDEN
    no_end = 2**64 - 1
    assert shard.put_reference("big", 1, deadline_ms=no_end) is Outcome.MALFORMED
    assert shard.put("inline", b"x")[0] is Outcome.OK  # an inline value has no payload to collect


# ---------------------------------------------------------------- watching


def test_watchers_receive_every_change_filtered_by_prefix(shard: Shard) -> None:
    start = shard.machine.revision
    shard.put("a/1", b"x", ttl_ms=10)
    shard.put("b", b"y")
    delete(shard, "b")
    shard.commit(block())
    shard.tick(10)
    shard.sweep(NAMED_TABLE, NAMED_PARTS)
    feed = shard.machine.feed
    changes = feed.since(start, 100)
    assert changes is not None
    assert [(one.kind, bool(one.value)) for one in changes] == [
        (NAMED, True), (NAMED, True), (NAMED, False), (BLOCK, True), (NAMED, False),
    ]  # fmt: skip
    assert [one.revision for one in changes] == sorted(one.revision for one in changes)
    only = feed.since(start, 100, named_key(NAMESPACE, "a/"))
    assert only is not None
    assert [one.name[4:] for one in only] == [b"a/1", b"a/1"]
