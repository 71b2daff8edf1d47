"""Usage reports follow the deliveries, not the time."""

import asyncio
from unittest import mock

from kvorum.client.cluster.usage_meter import UsageMeter
from kvorum.v1 import usage_pb2
from tests.unit.client.virtual import timed
from tests.unit.node.fake_node import OPAQUE


@timed
async def test_an_idle_client_sends_nothing_and_deliveries_share_a_report():
    send = mock.AsyncMock(return_value=usage_pb2.GetHotKeysResponse(version=1))
    meta = mock.Mock(map_digest=b"", namespace="n")
    meter = UsageMeter(mock.Mock(unary_untracked=send), lambda: meta, OPAQUE, enabled=True)
    running = asyncio.create_task(meter.run())
    await asyncio.sleep(3_600)
    send.assert_not_called()
    for tokens in range(1, 101):
        meter.record((), 0, tokens)
    await asyncio.sleep(3_600)
    *hot_pool_reads, report = (call.args[2] for call in send.await_args_list)
    assert (len(hot_pool_reads), len(report.spans)) == (2, 100)
    running.cancel()
