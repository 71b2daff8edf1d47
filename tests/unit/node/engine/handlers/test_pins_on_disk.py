"""A member's disk limits its pins, and `pinned_bytes_max` is only their share of the arena."""

import pytest

from kvorum.core.errors import OverloadedError, QuotaError
from kvorum.node.engine.events.blocks import DropOverwritten, Pin, SetQuota, Tick
from kvorum.node.engine.events.cluster import ListPins, MergePins
from kvorum.node.engine.events.load import GetPinnedBytes
from kvorum.node.engine.events.tiers import BeginPromote, CommitPromote, ListUnpinnedCopies, Purpose
from kvorum.node.engine.index.pins import MarkState, RestorePins, SavedMark
from tests.unit.node.engine.prompts import PAGE, key_of, slot, words
from tests.unit.node.host.pin_holders import DIGEST, RECORD, SPACE, Holder


def pin(member, prompt):
    """Store, pin and write a prompt block by block; return the error of a refused pin."""
    for word in words(prompt):
        member.store(word)
        reply = member.handle(Pin(SPACE, DIGEST, (key_of(word),), True))
        if isinstance(reply, Exception):
            return reply
        member.write_pins()
    return None


def test_written_pins_beyond_their_share_leave_the_arena_before_other_blocks():
    member = Holder(disk_blocks=32, pinned_bytes_max=4 * PAGE)
    member.store("xyz")
    assert pin(member, "abcdefghijkl") is None
    member.store("0123456")
    assert (member.shows("abcdefghijkl"), member.shows("xyz")) == ("P" * 12, "bbb")
    assert member.fill().engine.totals().pinned_bytes == 4 * PAGE
    assert member.shows("abcdefghijkl") == "P" * 12


def test_an_unwritten_pin_never_leaves_the_arena():
    member = Holder(disk_blocks=32, capacity_bytes=4 * PAGE).store("abcd").pin("abcd")
    assert member.store("x").shows("x") == "."
    member.write_pins()
    assert (member.store("x").shows("x"), member.shows("abcd")) == ("b", "PPPP")


def test_pins_that_are_only_on_disk_count_toward_its_limit():
    member = Holder(disk_blocks=8, capacity_bytes=4 * PAGE)
    assert pin(member, "abcdefgh") is None
    assert isinstance(pin(member, "x"), OverloadedError)
    assert sum(member.handle(GetPinnedBytes())[0].values()) == 8 * PAGE


def test_pins_that_are_only_on_disk_count_toward_a_quota():
    member = Holder(disk_blocks=32, capacity_bytes=4 * PAGE)
    member.handle(SetQuota(SPACE.tenant, 6 * PAGE))
    assert pin(member, "abcdef") is None
    assert isinstance(pin(member, "x"), QuotaError)


@pytest.mark.parametrize("quota_blocks", [0, 2])
def test_a_pin_is_read_back_although_pins_fill_the_arena_or_a_lowered_quota(quota_blocks):
    member = Holder(disk_blocks=32, capacity_bytes=4 * PAGE, pinned_bytes_max=4 * PAGE)
    pin(member, "abcdefgh")
    member.handle(SetQuota(SPACE.tenant, quota_blocks * PAGE))
    for word in "a", "ab":
        member.ahead_ms += 60_000  # the last block no longer waits for its reader
        member.handle(Tick())
        batch = member.handle(BeginPromote(SPACE, (key_of(word),), Purpose.READ))
        assert member.handle(CommitPromote(batch.grant_id)) == [0]
    assert member.shows("abcdefgh") == "P" * 8


def test_pins_leave_most_of_the_index_to_other_blocks():
    limits = {"pinned_bytes_max": 2 * PAGE, "index_bytes_max": 8 * 2_048}
    member = Holder(disk_blocks=32, **limits)
    assert pin(member, "abcdefgh") is None
    assert isinstance(pin(member, "x"), OverloadedError)


def test_a_replica_requests_pinned_blocks_that_its_peer_has_only_on_disk():
    member = Holder(disk_blocks=32, capacity_bytes=4 * PAGE)
    pin(member, "abcdefgh")
    marks = member.handle(ListPins(SPACE, None, 0)).marks
    found = Holder(disk_blocks=32).handle(MergePins(SPACE, RECORD.created, marks))
    assert found.lacking == [*range(8)]


def test_a_restart_restores_pins_although_the_disk_has_become_full():
    member = Holder(disk_blocks=0).store("ab")
    mark = SavedMark(key_of("ab"), slot("ab"), member.engine.timestamp(), MarkState.PINNED, 0)
    member.handle(RestorePins(SPACE, RECORD.created, [mark]))
    assert member.shows("ab") == "PP"


def test_an_overwrite_of_a_pinned_block_keeps_the_only_copies_of_the_blocks_after_it():
    member = Holder(disk_blocks=32, capacity_bytes=4 * PAGE, pinned_bytes_max=PAGE)
    pin(member, "abc")
    member.fill()
    member.handle(DropOverwritten(SPACE, key_of("a"), slot("a"), member.engine.timestamp() + 1))
    assert member.shows("abc") == ".bb"
    assert member.handle(ListUnpinnedCopies(16)) == []
