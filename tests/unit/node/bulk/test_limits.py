"""A tenant cannot take the last connections.

The test counts connections, so it uses the private Unix socket. A TCP port may get connections from
other tests' clients, which keep retrying the ports of servers that have stopped.
"""

from __future__ import annotations

import hashlib

import pytest

from kvorum.core.errors import OverloadedError
from kvorum.v1 import bulk
from tests.unit.node.bulk.rig import DIGEST, running

OTHER = b"\5" * 32


async def test_a_tenant_gets_no_more_than_seven_of_eight_connections() -> None:
    async with running(connections_max=8, host="") as rig:
        session_ms = rig.stand.driver.clock.now_ms() + 60_000
        rig.sessions.open(hashlib.sha256(OTHER).digest(), "other", session_ms)
        first, *_ = [await rig.client("unix") for _ in range(7)]
        third = await rig.client("unix", opened=False)
        with pytest.raises(OverloadedError) as caught:
            await rig.call(third.open)
        assert caught.value.field == "bulk.connections_max"
        body = bulk.pack_auth(OTHER, DIGEST)
        await rig.call(third.ask, bulk.Opcode.AUTH, body)
        await rig.call(third.ask, bulk.Opcode.AUTH, body)  # shown again, and counted once
        first.close()
        await rig.until(lambda: rig.server.status()["connections"] == 7)
        await rig.client("unix")
        assert rig.server.status()["errors_overloaded"] == 1
