"""Owners and their tags. Blocks store them, so the numbers must not change."""

import pytest

from kvorum.core import owners
from kvorum.core.audit.stamps import Stamp, stamp_bits

OWNER = owners.pack_owner(owners.salt_tag("salt"), owners.user_tag("ann", "trip"))


def test_an_owner_is_covered_by_its_salt_its_user_and_its_conversation():
    assert OWNER.hex() == "863c6b13755eea897e422d6d10a5e3b7"
    tags = {owners.salt_tag("salt"), owners.user_tag("ann"), owners.user_tag("ann", "trip")}
    assert owners.tags_of(OWNER) == tags
    assert owners.user_tag("ann", "taxes") not in tags
    assert owners.tags_of(b"") == set()


def test_a_writer_name_carries_its_stamp_and_its_owner():
    stamp = Stamp(7, 3).writer
    writer = owners.with_owner(stamp, OWNER)
    assert owners.split_writer(writer) == (stamp, OWNER)
    assert stamp_bits(writer) == stamp_bits(stamp) != 0


@pytest.mark.parametrize("writer", ["plain", "a+owner-12", "+owner-" + "1" * 32])
def test_other_writer_names_have_no_owner(writer):
    assert owners.split_writer(writer) == (writer, b"")
