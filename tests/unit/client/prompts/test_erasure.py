"""Which of a user's blocks an erasure keeps."""

import pytest

from kvorum.client.ops.pins.entries import Entry, Pin
from kvorum.client.prompts import erasure
from kvorum.client.prompts.erasure import Owner, kept_blocks
from kvorum.client.prompts.saves import SaveRecord

BOB = Owner("bob", "chat")


def keys(*numbers):
    return [bytes([number]) * 64 for number in numbers]


def record(*numbers, parent=0, **fields):
    """The block `n` ends at the token `128 * n`, and its key is that of no other block."""
    first = SaveRecord("kv", 0.0, parent=keys(parent)[0] if parent else b"", **fields)
    return first.with_blocks(dict.fromkeys(keys(*numbers), 0), [128 * x for x in numbers])


def test_a_needed_block_keeps_the_earlier_turns_that_lead_to_it():
    records = [record(1, 2, 3), record(4, 5, parent=3), record(6, parent=5)]
    assert kept_blocks(records, {keys(4)[0]: BOB}) == dict.fromkeys(keys(1, 2, 3, 4), BOB)


def test_shared_tokens_stay_without_an_heir():
    assert kept_blocks([record(1, 2, 3, shared_tokens=300)], {}) == dict.fromkeys(
        keys(1, 2), Owner()
    )


def test_a_block_that_was_stored_again_does_not_keep_the_rest_of_its_hit():
    records = [record(1, 2, 3), record(1, 4, parent=3)]
    assert kept_blocks(records, {keys(1)[0]: BOB}).keys() == set(keys(1))


@pytest.mark.parametrize(
    ("name", "pin", "is_kept"),
    [
        ("handbook", Pin(keys(1, 2, 3, 4)), True),
        ("request/owner/system", Pin(keys(1, 2, 3, 4), names_no_user=True), True),
        ("request/owner/#mark", Pin(keys(1, 2), names_no_user=True), True),
        ("request/owner/#next-turn", Pin(keys(1, 2, 3, 9), names_no_user=True), False),
        ("request/owner/of-a-user", Pin(keys(1, 2)), False),
        ("context", Pin(keys(1, 2), used_at=1.0), False),
    ],
)
def test_only_an_operators_pin_keeps_blocks(name, pin, is_kept):
    pinned = erasure._pinned(
        [Entry("prompts", name, pin)], {}, [record(1, 2, 3, 4, prompt_tokens=520)]
    )
    assert pinned == (set(pin.keys) if is_kept else set())
