"""Which pins keep a user's blocks, and what remains of a record of 0.8.0."""

import time

import pytest

from kvorum.client.ops.pins.entries import Entry, Pin
from kvorum.client.prompts.erasure import operators_blocks
from kvorum.client.prompts.saves import SaveRecord

KEYS = [bytes([number]) * 64 for number in range(3)]


def record(written_at=0.0, **fields):
    ends = b"".join(end.to_bytes(4, "little") for end in (128, 256, 384))
    return SaveRecord("kv", written_at, b"".join(KEYS), bytes(6), ends, user="ann", **fields)


@pytest.mark.parametrize(
    ("name", "pin", "is_kept"),
    [
        ("handbook", Pin(KEYS), True),
        ("request/owner/system", Pin(KEYS, names_no_user=True), True),
        ("request/owner/#next-turn", Pin(KEYS, names_no_user=True), False),
        ("request/owner/of-a-user", Pin(KEYS), False),
        ("context", Pin(KEYS, used_at=1.0), False),
    ],
)
def test_only_an_operators_pin_keeps_blocks(name, pin, is_kept):
    kept = operators_blocks([Entry("prompts", name, pin)], KEYS)
    assert kept == (set(KEYS) if is_kept else set())


def test_a_pin_without_an_entry_is_an_operators():
    assert operators_blocks([], KEYS[:1]) == set(KEYS[:1])


def test_a_record_shares_the_blocks_within_its_shared_tokens():
    assert record(shared_tokens=300).shared_keys() == KEYS[:2]


def test_a_record_stays_for_its_salts_kept_blocks_or_for_late_saves():
    assert record().after_erasure(KEYS[:1]) is None
    assert record(salt="s").after_erasure(()) is None
    remainder = record(salt="s").after_erasure(KEYS[:1])
    assert (remainder.user, remainder.salt, [*remainder.blocks()]) == ("", "s", KEYS)
    recent = record(time.time())
    assert recent.after_erasure(()) == recent
