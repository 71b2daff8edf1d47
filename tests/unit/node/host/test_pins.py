"""A pin through a host is on a member's disk, or refused. `shows` has P for a pinned block."""

import asyncio

import pytest

from kvorum.core import error_fields
from kvorum.core.errors import DeadlineError, OverloadedError, UnavailableError
from kvorum.node.engine.events.blocks import Pin, Tick
from tests.unit.client.virtual import timed
from tests.unit.node.engine.prompts import PAGE, key_of, slot
from tests.unit.node.host.pin_holders import DIGEST, SPACE, Holder, Site


@timed
async def test_a_pin_is_written_by_all_replicas_and_the_host_keeps_none():
    members = Holder(disk_blocks=8), Holder(disk_blocks=8)
    site = Site(*members)
    await site.pin("abc")
    assert site.host.shows("abc") == "bbb"
    for member in members:
        assert (member.shows("abc"), member.engine.unwritten_blocks) == ("PPP", 0)


@timed
async def test_pins_may_exceed_the_members_arena():
    member = Holder(disk_blocks=40, capacity_bytes=4 * PAGE)
    site = Site(member)
    prompts = ["abcdefghij", "klmnopqrst", "uvwxyz0123"]
    for prompt in prompts:
        await site.pin(prompt)
    assert [member.shows(prompt) for prompt in prompts] == ["P" * 10] * 3
    assert not member.engine.unwritten_blocks


@timed
async def test_a_pin_that_fits_on_no_disk_is_refused_before_any_copy():
    member = Holder(disk_blocks=2)
    site = Site(member)
    await site.pin("x")
    with pytest.raises(OverloadedError, match="a member has room for") as refusal:
        await site.pin("abc")
    assert refusal.value.field == error_fields.PINNED_MAX
    assert (member.copied, member.shows("x"), site.host.shows("abc")) == (["x"], "P", "bbb")


@timed
async def test_a_pin_is_renewed_on_a_full_disk():
    member = Holder(disk_blocks=2)
    site = Site(member)
    await site.pin("ab")
    member.set_disk(0)
    await site.pin("ab")
    assert member.shows("ab") == "PP"


@pytest.mark.parametrize("fault", ["full", "down", "slow", "failed"])
@timed
async def test_a_pin_needs_one_replica_that_writes_it(fault):
    def faulty():
        member = Holder(disk_blocks=0 if fault == "full" else 8)
        member.is_up = fault != "down"
        member.disk = {"slow": False, "failed": UnavailableError("disk failure")}.get(fault, True)
        return member

    working = Holder(disk_blocks=8)
    await Site(faulty(), working).pin("ab")
    assert working.shows("ab") == "PP"

    expected = {"full": OverloadedError, "slow": DeadlineError}.get(fault, UnavailableError)
    with pytest.raises(expected):
        await Site(faulty(), faulty()).pin("ab")


@timed
async def test_a_pin_follows_an_unpin_whose_timestamp_is_ahead_of_the_hosts_clock():
    member = Holder(disk_blocks=8)
    site = Site(member)
    marks = site.stamp("ab")
    member.unpin("a", "ab")
    await site.write(marks)
    assert member.shows("ab") == "PP"


@timed
async def test_a_pin_fails_if_its_block_is_deleted_while_the_member_is_busy():
    member = Holder(disk_blocks=8)
    member.disk = False
    site = Site(member)
    pinning = asyncio.create_task(site.pin("ab"))
    await asyncio.sleep(1)
    site.host.delete("ab")
    with pytest.raises(UnavailableError, match="lost before it was pinned"):
        await pinning


@timed
async def test_a_restored_pin_stays_on_its_host_until_a_member_has_written_it():
    member = Holder(disk_blocks=1)
    site = Site(member)
    site.host.store("abc").pin("a", "ab", "abc")
    async with site.offering_restored():
        await asyncio.sleep(30)
        assert (site.host.shows("abc"), site.handoff.restored_blocks) == ("PPP", 3)
        member.set_disk(8)
        member.disk = False
        await asyncio.sleep(30)
        assert site.host.shows("abc") == "PPP"
        member.disk = True
        await asyncio.sleep(30)
        assert (site.host.shows("abc"), member.shows("abc")) == ("bbb", "PPP")
        assert not site.handoff.restored_blocks


@timed
async def test_a_restored_pin_ends_with_the_ttl_of_its_renewal_elsewhere():
    member = Holder(disk_blocks=8).store("a")
    site = Site(member)
    site.host.store("a").pin("a")
    member.handle(Pin(SPACE, DIGEST, (key_of("a"),), True, (slot("a"),), 1_000))
    member.ahead_ms = 2_000
    member.handle(Tick())
    async with site.offering_restored():
        await asyncio.sleep(30)
    assert (site.host.shows("a"), member.shows("a")) == ("b", "b")
