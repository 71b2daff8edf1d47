"""Importing entries from another shard, rebased on the target's clock and zones."""

from __future__ import annotations

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.encoding import Reader
from kvorum.consensus.machines.shard.commands import Condition, DeleteItem, NamedDelete
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.consensus.machines.shard.manifests import PARTS
from kvorum.consensus.machines.shard.slot_export import (
    NAMED,
    SECTIONS,
    Discard,
    Import,
    changes_since,
    encode_slot_set,
    pack_pages,
    read_section,
)
from kvorum.consensus.machines.shard.slot_ownership import Transition, TransitionSlots
from kvorum.placement.moves import Fence
from tests.unit.consensus.machines.proposing import NAMESPACE, block, key_of, restored
from tests.unit.consensus.machines.shard.test_slot_ownership import site
from tests.unit.consensus.machines.sharding import Shard

SLOTS = (5, 6)


def turn(shard: Shard, turn: Transition, serial: int, **more: int) -> Outcome:
    body = TransitionSlots(Fence(1, serial), SLOTS, turn, **more).encode()
    return shard.run(Kind.TURN_SLOTS, body).outcome


def bring(target: Shard, kind: int, rows: list[tuple[bytes, bytes]], serial: int = 1) -> None:
    for page in pack_pages(kind, rows):
        body = Import(Fence(1, serial), SLOTS, page).encode()
        assert target.run(Kind.IMPORT, body).outcome is Outcome.OK


def bring_all(source: Shard, target: Shard) -> None:
    for number in range(SECTIONS):
        kind, rows = read_section(source.machine, number, encode_slot_set(SLOTS))
        bring(target, kind, list(rows))


def discard(shard: Shard, serial: int) -> int:
    """Discard everything; return how many commands that took."""
    number, count = 0, 0
    while number or not count:
        result = shard.run(Kind.DISCARD, Discard(Fence(1, serial), SLOTS, number).encode())
        assert result.outcome is Outcome.OK
        number, count = Reader(result.body).u16(), count + 1
    return count


def test_imported_entries_keep_their_versions_and_remaining_ttl() -> None:
    source, target = site(owns=True), site(owns=False)
    source.tick(50_000)
    target.tick(1_000)
    (stored,) = source.commit(block(1, write=7, zones=0b111))
    source.commit(block(2, write=8))
    source.delete(DeleteItem(NAMESPACE, key_of(2), 5))
    source.put("mortal", b"value", ttl_ms=400)
    source.put_reference("large", 9)
    assert turn(target, Transition.IMPORT, 1, origin=3, shift_ms=1_000 - 50_000) is Outcome.OK
    bring_all(source, target)
    found = target.machine.block(NAMESPACE, key_of(1))
    assert found is not None
    assert (found.version, found.zones, found.changed_ms) == (stored.version, 0, 1_000)
    assert target.find(2) == 0
    assert target.machine.manifests.under_replicated == 1
    value = target.machine.value(NAMESPACE, "mortal")
    assert value is not None
    assert (value.data, value.expires_ms) == (b"value", 1_400)
    large = target.machine.value(NAMESPACE, "large")
    assert large is not None
    assert large.reference is not None
    assert large.reference.zones == 0
    # It expired at the source, so it is expired here even without a tick.
    assert (
        turn(target, Transition.SERVE_READS, 1, revision=source.machine.revision, clock_ms=50_400)
        is Outcome.OK
    )
    assert target.value("mortal") is None
    assert restored(target.machine).digest() == target.machine.digest()


def test_incremental_import_applies_updates_and_deletes() -> None:
    source, target = site(owns=True), site(owns=False)
    source.commit(block(1, write=7))
    source.put("a", b"1")
    source.put("b", b"1")
    turn(target, Transition.IMPORT, 1)
    bring_all(source, target)
    known = source.machine.revision
    source.commit(block(1, write=8, condition=Condition.OVERWRITE))
    source.commit(block(3, write=9, slot=7))  # of a slot that stays
    source.put("a", b"2")
    source.run(Kind.DELETE_NAMED, NamedDelete(9, NAMESPACE, 5, "b").encode())
    changes = changes_since(source.machine, known, encode_slot_set(SLOTS))
    assert changes is not None
    for kind, rows in changes:
        bring(target, kind, list(rows), serial=2)
    assert (target.find(1), target.find(3)) == (8, 0)
    assert (target.value("a"), target.value("b")) == (b"2", None)
    fresh = restored(source.machine)
    assert isinstance(fresh, ShardMachine)
    assert (
        changes_since(fresh, known, encode_slot_set(SLOTS)) is None
    )  # a restored machine has no earlier changes


def test_late_and_misplaced_entries_are_refused() -> None:
    source, target = site(owns=True), site(owns=False)
    source.put("a", b"1")
    changes = dict(changes_since(source.machine, 1, encode_slot_set(SLOTS)) or ())
    (page,) = pack_pages(NAMED, changes[NAMED])
    early = Import(Fence(1, 1), SLOTS, page).encode()
    assert target.run(Kind.IMPORT, early).outcome is Outcome.FORBIDDEN  # not importing yet
    turn(target, Transition.IMPORT, 2)
    assert target.run(Kind.IMPORT, early).outcome is Outcome.STALE_TOKEN
    other = Import(Fence(1, 2), (6,), page).encode()
    assert target.run(Kind.IMPORT, other).outcome is Outcome.MALFORMED
    assert target.value("a") is None


def test_discard_removes_the_entries_of_released_slots_in_batches() -> None:
    shard = site(owns=True)
    for first in range(0, 10_000, 1_000):
        numbers = range(first, first + 1_000)
        shard.commit(*(block(number, slot=5 + number % 3) for number in numbers))
    shard.put("a", b"1")
    body = Discard(Fence(1, 1), SLOTS).encode()
    assert shard.run(Kind.DISCARD, body).outcome is Outcome.FORBIDDEN  # they are in use
    assert turn(shard, Transition.RELEASE, 2, epoch=5) is Outcome.OK
    revision = shard.machine.revision
    assert discard(shard, 2) >= 2
    manifests = shard.machine.manifests
    assert {one.slot for part in range(PARTS) for one in manifests.readable(part)} == {7}
    assert manifests.usage(NAMESPACE).blocks == len(manifests)
    assert shard.machine.feed.since(revision, 9) == []  # watchers see no deletion
    assert turn(shard, Transition.IMPORT, 3) is Outcome.OK  # can be imported again
