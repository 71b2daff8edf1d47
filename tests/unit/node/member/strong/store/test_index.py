"""PayloadIndex, compared with a dictionary."""

from __future__ import annotations

import random

import pytest

from kvorum.core.errors import ChecksumError
from kvorum.node.member.strong.payload import PayloadId
from kvorum.node.member.strong.store.index import PARTS, Extent, IndexEntry, PayloadIndex


def test_payload_index_behaves_like_a_dictionary() -> None:
    rng = random.Random(1)  # similar ids, all in one part
    index = PayloadIndex()
    model: dict[PayloadId, IndexEntry] = {}
    for step in range(4_000):
        payload_id = PayloadId(b"\0" * 12 + rng.randbytes(1) * 4, rng.randrange(3))
        if rng.random() < 0.6:
            place = IndexEntry(Extent(rng.randrange(2**32), step, rng.randrange(2**16)), step)
            assert index.put(payload_id, place) == model.get(payload_id)
            model[payload_id] = place
        else:
            assert index.remove(payload_id) == model.pop(payload_id, None)
        assert len(index) == len(model)
    assert {each: index.find(each) for each in index.ids()} == model
    rooms = index.segment_usage()
    assert sum(count for count, _ in rooms.values()) == len(model)
    again = PayloadIndex()
    for number, part in index.encoded():
        again.load(number, part)
    assert {each: again.find(each) for each in again.ids()} == model
    assert len(again) == len(model)
    segments = {place.extent.segment for place in list(model.values())[::2]}
    again.drop(segments)
    assert set(again.ids()) == {
        each for each, place in model.items() if place.extent.segment not in segments
    }


def test_unmarked_returns_only_old_payloads_without_a_mark() -> None:
    index = PayloadIndex()
    ids = [PayloadId(bytes([0, 0, number]) + bytes(13), 0) for number in range(4)]
    for number, payload_id in enumerate(ids):
        index.put(payload_id, IndexEntry(Extent(1, number, 1), 10 * number))
    index.mark(ids[0])
    index.mark(PayloadId(bytes(16), 9))
    assert index.unmarked(0, 30) == (4, [ids[1], ids[2]])
    assert index.unmarked(0, 30) == (4, ids[:3])  # marks hold for one round


def test_truncated_index_part_is_refused() -> None:
    with pytest.raises(ChecksumError):
        PayloadIndex().load(PARTS - 1, bytes(36))
