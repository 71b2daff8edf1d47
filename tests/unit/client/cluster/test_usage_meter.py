"""Usage reports follow the deliveries, not the time."""

import asyncio
from unittest import mock

from kvorum.client.cluster.usage_meter import UsageMeter
from kvorum.core.audit.ledger import ACTIVE_S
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


@timed
async def test_an_idle_engine_repeats_its_buffer_reason_before_the_members_forget_it():
    send = mock.AsyncMock(return_value=usage_pb2.GetHotKeysResponse(version=1))
    meta = mock.Mock(map_digest=b"", namespace="n")
    meter = UsageMeter(mock.Mock(unary_untracked=send), lambda: meta, OPAQUE, enabled=True)

    async def reasons_within(seconds):
        send.reset_mock()
        await asyncio.sleep(seconds)
        requests = (call.args[2] for call in send.await_args_list)
        return [one.engine.buffer_reason for one in requests if hasattr(one, "engine")]

    running = asyncio.create_task(meter.run())
    meter.set_buffer_reason("why")
    meter.describe_engine(usage_pb2.EngineReport(id=1))
    for _ in range(3):
        assert set(await reasons_within(ACTIVE_S / 2)) == {"why"}
    meter.set_buffer_reason("")
    assert await reasons_within(3_600) == [""]
    running.cancel()
