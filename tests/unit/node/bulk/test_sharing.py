"""When an arena may be shared, and when one that was shared must be replaced."""

import pytest

from kvorum.node.bulk.sharing import ArenaSharing


def exposed_to_red(owners=("red",)):
    sharing = ArenaSharing()
    assert sharing.update(("red",), owners) is None
    assert not sharing.is_private
    sharing.expose()
    return sharing


@pytest.mark.parametrize("owners", [(), ("red",)])
@pytest.mark.parametrize(
    ("tenants", "new_owners", "writer"),
    [(("red", "blue"), (), "red"), (("red",), ("blue",), "red"), (("blue",), (), ""), ((), (), "")],
    ids=["added", "namespace_first", "exchanged", "removed"],
)
def test_an_exposed_arena_is_replaced_once_and_never_shared_again(
    owners, tenants, new_owners, writer
):
    sharing = exposed_to_red(owners)
    assert sharing.update(tenants, new_owners) == writer
    assert sharing.update(("red",), ()) is None
    assert sharing.is_private


def test_an_arena_that_had_another_tenants_blocks_stays_private():
    sharing = ArenaSharing()
    assert sharing.update(("red", "blue"), ("red", "blue")) is None
    assert sharing.update(("red",), ("red",)) is None
    assert sharing.is_private


def test_a_tenant_that_has_left_no_trace_does_not_end_sharing():
    sharing = ArenaSharing()
    sharing.update(("default", "red"), ("red",))
    sharing.update(("red",), ("red",))
    assert not sharing.is_private
