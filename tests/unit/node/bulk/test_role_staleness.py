"""Goal: a bulk lookup reports its replica's staleness, as a gRPC lookup does.

Method: set the lag on the server's role, as the control process would.
"""

from __future__ import annotations

import pytest

from kvorum.wire.frames.header import DESCRIBE, Opcode
from kvorum.wire.frames.lookups import pack_lookup
from tests.unit.node.bulk.rig import Client, running
from tests.unit.wire.packing import parse_found


def staleness_ms(client: Client) -> int:
    body = pack_lookup([bytes(64)], 0)
    reply = client.round_trip(Opcode.LOOKUP, body, count=1, flags=DESCRIBE)
    parse_found(reply.header, reply.body)
    return reply.header.deadline_ms


@pytest.mark.parametrize(
    ("lag_ms", "expected_ms"), [(0, 0), (700, 700), (-700_000, 0), (1 << 41, -1)]
)
async def test_lookup_reports_replica_staleness(lag_ms: int, expected_ms: int) -> None:
    async with running() as rig:
        client = await rig.client()
        now_ms = rig.fake_node.driver.clock.now_ms()
        rig.role.behind_since_ms = max(now_ms - lag_ms, 1) if lag_ms else 0
        reported = await rig.call(staleness_ms, client)
        if expected_ms < 0:
            assert reported == 2**32 - 1
        else:
            assert reported >= expected_ms
            assert bool(reported) is bool(expected_ms)
