"""`HeldBlocks` on a real engine: which blocks a node holds for a peer, and which it then drops."""

from kvorum.node.control.blocks.put_stream import PutStream
from kvorum.node.engine.events.blocks import Stat
from kvorum.node.member.replication import holding
from kvorum.node.member.replication.holding import HeldBlocks
from tests.unit.node.fake_node import MIB, OPAQUE, SPACE, fake_node, item, opening, put_frame, take

OWN, COPY, OTHER = (bytes([number]) * 64 for number in (2, 3, 4))
DATA = b"payload"


async def store(node, key):
    stream = PutStream(node.async_driver, SPACE, opening(item(DATA, key=key)), [True])
    await take(stream, put_frame((0, 0, len(DATA)), payload=DATA))


def has(node, key):
    (info,) = node.driver.apply(Stat(SPACE, OPAQUE.digest(), (key,)))
    return info.miss is None


async def test_release_drops_the_peers_copies_and_keeps_this_zones_own_blocks():
    node = fake_node()
    held = HeldBlocks(node.async_driver)
    offer = {OWN: len(DATA), COPY: len(DATA)}
    await store(node, OWN)
    response = await held.hold("peer", SPACE, offer)
    assert (response.present_keys, response.wanted_keys) == ([OWN], [COPY])
    await store(node, COPY)
    await held.hold("peer", SPACE, offer)  # a repeated offer must not make the copy this zone's
    assert {block.key for block in await held.blocks_of("peer", SPACE)} == {OWN, COPY}

    await held.release("another peer")
    assert has(node, COPY)
    await held.release("peer")
    assert has(node, OWN)
    assert not has(node, COPY)
    assert await held.blocks_of("peer", SPACE) == []


async def test_only_blocks_that_fit_without_an_eviction_are_wanted():
    held = HeldBlocks(fake_node(8 * MIB).async_driver)
    response = await held.hold("peer", SPACE, {OWN: 5 * MIB, COPY: 5 * MIB, OTHER: MIB})
    assert response.wanted_keys == [OWN, OTHER]


async def test_the_number_of_blocks_per_peer_is_limited(monkeypatch):
    monkeypatch.setattr(holding, "HELD_BLOCKS_MAX", 2)
    held = HeldBlocks(fake_node().async_driver)
    await held.hold("peer", SPACE, {OWN: 1})
    response = await held.hold("peer", SPACE, {OWN: 1, COPY: 1, OTHER: 1})
    assert response.wanted_keys == [OWN, COPY]
