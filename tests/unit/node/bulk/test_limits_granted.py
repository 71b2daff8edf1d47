"""Goal: no tenant can use up the limit on bytes granted to readers and writers."""

from __future__ import annotations

import hashlib

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.node.bulk.limits import GrantLimit
from kvorum.node.engine.events.base import NamespaceId, NamespaceRecord, Policy
from kvorum.node.engine.events.blocks import ApplyNamespace
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.session import ViewLease, pack_release
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import item, refused, running, wanted
from tests.unit.node.fake_node import OPAQUE

KIB = 1 << 10
OTHER = b"o" * 32


def test_tenant_is_limited_to_seven_eighths_except_for_a_single_large_part() -> None:
    granted = GrantLimit(800)
    granted.check_for("a", 5_000)
    granted.acquire("a", 600)
    granted.check_for("a", 100)
    with pytest.raises(OverloadedError) as caught:
        granted.check_for("a", 101)
    assert caught.value.field == "bulk.granted_bytes_max"
    assert caught.value.limit == "700 bytes per tenant"
    assert (granted.is_tight("a", 100), granted.is_tight("a", 101)) == (False, True)
    assert (granted.is_tight("b", 200), granted.is_tight("b", 201)) == (False, True)
    granted.check_for("b", 200)
    granted.acquire("b", 200)
    with pytest.raises(OverloadedError, match="800 bytes"):
        granted.check_for("a", 1)
    granted.release("a", 600)
    granted.check_for("a", 600)
    granted.release("b", 200)
    assert (granted.held, granted._of_tenant) == (0, {})


async def test_a_tenant_that_keeps_its_views_leaves_room_for_another() -> None:
    """Method: views on four connections reach one tenant's limit; then another tenant stores."""
    async with running(granted_bytes_max=800 * KIB, share_arena_across_tenants=True) as rig:
        session_ms = rig.fake_node.driver.clock.now_ms() + 60_000
        rig.sessions.open(hashlib.sha256(OTHER).digest(), "other", session_ms)
        record = NamespaceRecord(NamespaceId("other", "ns"), OPAQUE, Policy(1), 1)
        rig.fake_node.driver.apply(ApplyNamespace(record))
        other = await rig.client(opened=False)
        await rig.call(other.open, OTHER)
        items = [item(bytes([number]) * (175 * KIB)) for number in range(5)]
        clients = [await rig.client("unix") for _ in items]
        for number, one in enumerate(items):
            await rig.call(clients[0].put, one, payload=bytes([number]) * (175 * KIB))
        shown = [
            await rig.call(client.view, wanted(one))
            for client, one in zip(clients[:4], items, strict=False)
        ]
        assert rig.server.status()["granted_bytes"] == 700 * KIB
        for read in (clients[4].view, clients[4].get):
            with pytest.raises(OverloadedError) as caught:
                await rig.call(read, wanted(items[4]))
            assert "per tenant" in caught.value.limit
        late = await rig.call(clients[4].put, item(b"l" * KIB), payload=b"l" * KIB)
        assert refused(late) == [OverloadedError]
        stored = await rig.call(other.put, item(b"o" * (100 * KIB)), payload=b"o" * (100 * KIB))
        assert refused(stored) == [None]
        lease = ViewLease(shown[0].slot, shown[0].generation)
        clients[0].send(Opcode.RELEASE, pack_release([lease]), count=1)
        await eventually_async(lambda: rig.server.status()["granted_bytes"] == 525 * KIB)
        assert (await rig.call(clients[4].view, wanted(items[4]))).parts[0].size == 175 * KIB
