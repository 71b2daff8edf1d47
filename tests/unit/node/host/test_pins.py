"""When a host keeps, offers and releases its pins. `shows` has P for a pinned block."""

import asyncio

from kvorum.core.errors import OverloadedError
from kvorum.node.control.holders.pins import OFFER_S_MAX
from kvorum.node.engine.events.blocks import ApplyNamespace, Pin, Tick
from kvorum.node.engine.events.cluster import ListChangedPins, ListPins
from tests.unit.client.virtual import timed
from tests.unit.node.engine.prompts import PAGE, key_of, record, slot
from tests.unit.node.host.pin_holders import DIGEST, ON_HOSTS, SPACE, Holder, Site, running


@timed
async def test_a_host_keeps_a_pin_until_the_member_has_it_on_disk():
    site = Site(Holder(), Holder(disk_works=False), is_degraded=False)
    async with running(site.handoff):
        await site.pin("abc")
        await asyncio.sleep(3 * OFFER_S_MAX)
        assert (site.host.shows("abc"), site.member.shows("abc")) == ("PPP", "PPP")
        assert (site.handoff.single_pins, site.member.copied) == (3, ["a", "ab", "abc"])
        site.member.disk_works = True
        await asyncio.sleep(OFFER_S_MAX + 2)
        assert (site.host.shows("abc"), site.member.shows("abc")) == ("bbb", "PPP")


@timed
async def test_a_restarted_member_gets_the_pins_only_once_the_host_has_applied_all_changes():
    site = Site(Holder(), Holder())
    async with running(site.handoff):
        await site.pin("ab")
        await site.pin("xy")
        site.restart_member()
        await asyncio.sleep(3 * OFFER_S_MAX)
        assert site.member.shows("ab") == ".."
        site.host.unpin("x", "xy")  # from the log
        site.catch_up()
        await asyncio.sleep(3)
        assert (site.member.shows("ab"), site.member.shows("xy")) == ("PP", "..")


@timed
async def test_what_does_not_fit_is_single_and_is_not_copied_until_there_is_room():
    site = Site(Holder(), Holder(pinned_bytes_max=3 * PAGE))
    async with running(site.handoff):
        await site.pin("x")
        await site.pin("abc")
        await asyncio.sleep(3 * OFFER_S_MAX)
        assert (site.host.shows("abc"), site.member.shows("abc")) == ("PPP", "PP.")
        assert site.handoff.single_pins == 1
        site.member.unpin("x")
        await asyncio.sleep(2 * OFFER_S_MAX + 4)
        assert (site.member.shows("abc"), site.handoff.single_pins) == ("PPP", 0)


@timed
async def test_pins_are_single_while_no_member_responds():
    site = Site(Holder(), Holder())
    async with running(site.handoff):
        await site.pin("ab")
        site.member = None
        await asyncio.sleep(OFFER_S_MAX + 2)
        assert (site.host.shows("ab"), site.handoff.single_pins) == ("PP", 2)


@timed
async def test_a_pin_ends_with_the_ttl_of_its_renewal_elsewhere():
    site = Site(Holder(), Holder())
    async with running(site.handoff):
        await site.pin("a")
        site.member.handle(Pin(SPACE, DIGEST, (key_of("a"),), True, (slot("a"),), 1_000))
        site.member.ahead_ms = 2_000
        site.member.handle(Tick())
        await asyncio.sleep(OFFER_S_MAX + 2)
        assert (site.host.shows("a"), site.member.shows("a")) == ("b", "b")
        assert not site.handoff.single_pins


@timed
async def test_only_the_latest_held_pins_make_room_and_only_if_that_suffices():
    site = Site(Holder(pinned_bytes_max=6 * PAGE), Holder(pinned_bytes_max=4 * PAGE))
    async with running(site.handoff):
        for prompt in ("ab", "xy", "pq"):
            await site.pin(prompt)

        def shown():
            return [site.host.shows(prompt) for prompt in ("ab", "xy", "pq")]

        assert not await site.handoff.make_room(SPACE, [], 5 * PAGE)
        assert shown() == ["PP", "PP", "PP"]
        assert await site.handoff.make_room(SPACE, [], PAGE)
        assert shown() == ["PP", "Pb", "PP"]
        assert await site.handoff.make_room(SPACE, [key_of("x")], 2 * PAGE)
        assert shown() == ["Pb", "Pb", "PP"]
        await asyncio.sleep(3 * OFFER_S_MAX)
        assert (site.member.shows("ab"), site.member.shows("xy")) == ("PP", "PP")


@timed
async def test_a_flush_during_a_slow_pass_offers_all_pins_again():
    site = Site(Holder(), Holder())
    hold, offers = site.member.hold, []

    async def hold_slowly(method, request, timeout_s):
        offers.append(len(request.marks))
        await asyncio.sleep(3)
        return await hold(method, request, timeout_s)

    async with running(site.handoff):
        await site.pin("ab")
        site.member.hold = hold_slowly
        await asyncio.sleep(4)
        assert offers == [2]
        await site.handoff.flush()
        assert offers == [2, 2]


def offers_to(site, delay_s=0.0):
    """Return a list that receives the namespace of each further offer."""
    hold, offers = site.member.hold, []

    async def record_and_hold(method, request, timeout_s):
        offers.append(request.blocks.namespace)
        await asyncio.sleep(delay_s)
        return await hold(method, request, timeout_s)

    site.member.hold = record_and_hold
    return offers


@timed
async def test_only_changed_namespaces_are_listed():
    site = Site(Holder(), Holder(), is_degraded=False)
    for number in range(4):
        site.host.handle(ApplyNamespace(record(f"empty-{number}", policy=ON_HOSTS)))
        site.host.pin_in(f"saved-{number}")
        site.host.pin_in(f"unpinned-{number}", pinned=False)
    async with running(site.handoff):
        await asyncio.sleep(3)
        site.host.requests.clear()
        await asyncio.sleep(3 * OFFER_S_MAX)
        assert site.host.requests.keys() == {ListChangedPins}
        await site.pin("ab")
        await asyncio.sleep(3 * OFFER_S_MAX)
        assert (site.host.requests[ListPins], site.member.shows("ab")) == (1, "PP")


@timed
async def test_a_new_pin_does_not_hasten_the_repeats_of_other_namespaces():
    site = Site(Holder(), Holder())
    site.host.pin_in("other")
    async with running(site.handoff):
        await asyncio.sleep(3 * OFFER_S_MAX)
        offers = offers_to(site)
        await site.pin("ab")
        await asyncio.sleep(OFFER_S_MAX)
        assert offers.count("other") == 1 < offers.count("chat")


@timed
async def test_a_new_pin_goes_ahead_of_the_repeats_of_other_namespaces():
    site = Site(Holder(), Holder())
    for number in range(4):
        site.host.pin_in(f"other-{number}")
    async with running(site.handoff):
        await site.handoff.send_new().wait()
        offers = offers_to(site, delay_s=1)
        await asyncio.sleep(2.5)
        await site.pin("ab")
        assert offers[:2] == ["other-0", "chat"]
        await asyncio.sleep(8)
        assert len(set(offers)) == 5


@timed
async def test_an_unpin_hastens_the_single_pins_of_other_namespaces():
    site = Site(Holder(), Holder(pinned_bytes_max=PAGE))
    async with running(site.handoff):
        await site.pin("x")
        site.host.pin_in("other")
        await asyncio.sleep(OFFER_S_MAX + 10)
        assert site.handoff.single_pins == 1
        site.host.unpin("x")
        site.member.unpin("x")
        await asyncio.sleep(5)
        assert not site.handoff.single_pins


@timed
async def test_a_pin_is_offered_after_a_failed_listing():
    site = Site(Holder(), Holder())
    apply, failing = site.host.apply, {ListChangedPins, ListPins}

    async def fail_once(event):
        if type(event) in failing:
            failing.remove(type(event))
            raise OverloadedError("IPC queue is full")
        return await apply(event)

    site.host.apply = fail_once
    async with running(site.handoff):
        await site.pin("ab")
        await asyncio.sleep(5)
        assert (failing, site.member.shows("ab")) == (set(), "PP")


@timed
async def test_the_pins_of_a_deleted_namespace_are_no_longer_single():
    site = Site(Holder(), None)
    async with running(site.handoff):
        await site.pin("ab")
        assert site.handoff.single_pins == 2
        site.host.handle(ApplyNamespace(record("chat", revision=3, deleted=True)))
        await asyncio.sleep(3)
        assert not site.handoff.single_pins
