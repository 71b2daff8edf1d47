"""Delta values round-trip exactly, and small changes send few bytes."""

import random

import numpy as np
import pytest

from kvorum.client.prompts import DeltaValues
from kvorum.core.errors import InvalidArgumentError
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow


def test_small_changes_send_few_bytes(store, other_store):
    writer, other = DeltaValues(store), DeltaValues(other_store)
    array = np.random.default_rng(0).normal(size=(512, 512)).astype(np.float32)
    assert writer.put("state", array) > array.nbytes
    eventually(lambda: other.get("state") == array.tobytes(), "the other worker reads it")
    array[7, :100] += 1
    assert other.put("state", array) < array.nbytes / 100
    longer = array.tobytes() + b"end"
    assert other.put("state", longer) < array.nbytes / 100
    eventually(lambda: DeltaValues(store).get("state") == longer, "a new worker reads it")
    assert writer.delete("state")
    eventually(lambda: other.get("state") is None, "the deletion replicates")


def test_random_edits_round_trip(store):
    rng, values, data = random.Random(0), DeltaValues(store), b""
    for _ in range(40):
        at = rng.randrange(len(data) + 1)
        edits = [
            data[:at],
            data + rng.randbytes(99),
            rng.randbytes(9_001),
            data[:at] + b"x" + data[at + 1 :],
        ]
        data = rng.choice(edits)
        values.put("v", data)
        assert DeltaValues(store).get("v") == data


def test_a_lost_base_is_a_miss_until_the_next_write(store):
    values, data = DeltaValues(store), random.Random(0).randbytes(10_000)
    values.put("v", data)
    values.put("v", data + b"1")
    table, base = store.table("deltas", quota_bytes=1), next(iter(values._bases))
    table.delete(base)
    eventually(lambda: table.get(base) is None, "the deletion replicates")
    fresh = DeltaValues(store)
    assert fresh.get("v") is None
    assert fresh.put("v", data + b"2") > len(data)
    assert values.get("v") == data + b"2"


def test_a_write_that_races_with_a_new_base_is_readable(store, monkeypatch):
    slow, data = DeltaValues(store), random.Random(0).randbytes(10_000)
    slow.put("v", data)
    base = slow._base
    monkeypatch.setattr(
        slow, "_base", lambda name: DeltaValues(store).put("v", data[::-1]) and base(name)
    )
    assert slow.put("v", data + b"1") < 1_000
    assert DeltaValues(store).get("v") == data + b"1"


def test_deletion_removes_all_bases_even_after_expiry(store):
    values = DeltaValues(store)
    for value in (b"1", b"2", b"3"):
        values.put("v", value, ttl_s=1e-6)
    bases, table = list(values._bases), store.table("deltas", quota_bytes=1)
    assert values.delete("v")
    eventually(lambda: [table.get(base) for base in bases] == [None] * 3, "the deletions replicate")


def test_expiry_and_outage_are_misses(store, dead_store):
    DeltaValues(store).put("v", b"1", ttl_s=1e-6)
    assert DeltaValues(store).get("v") is None
    assert (DeltaValues(dead_store).put("v", b"1"), DeltaValues(dead_store).get("v")) == (0, None)


@pytest.mark.parametrize("value", ["text", np.array([object()]), bytes(33 << 20)], ids=type)
def test_invalid_values_are_refused(dead_store, value):
    with pytest.raises(InvalidArgumentError):
        DeltaValues(dead_store).put("v", value)
