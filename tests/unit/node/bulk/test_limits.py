"""Connection limit per tenant: some connections stay available to other tenants."""

from __future__ import annotations

import hashlib

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.wire.frames.header import Opcode
from kvorum.wire.frames.session import pack_auth
from tests.integration.support.settling import eventually_async
from tests.unit.node.bulk.rig import DIGEST, running

OTHER = b"\5" * 32


async def test_a_tenant_gets_no_more_than_seven_of_eight_connections() -> None:
    async with running(connections_max=8) as rig:
        session_ms = rig.fake_node.driver.clock.now_ms() + 60_000
        rig.sessions.open(hashlib.sha256(OTHER).digest(), "other", session_ms)
        first, *_ = [await rig.client() for _ in range(7)]
        third = await rig.client(opened=False)
        with pytest.raises(OverloadedError) as caught:
            await rig.call(third.open)
        assert caught.value.field == "bulk.connections_max"
        body = pack_auth(OTHER, DIGEST)
        await rig.call(third.round_trip, Opcode.AUTH, body)
        await rig.call(third.round_trip, Opcode.AUTH, body)  # authenticated twice, counted once
        first.close()
        await eventually_async(lambda: rig.server.status()["connections"] == 7)
        await rig.client()
        assert rig.server.status()["errors_overloaded"] == 1
