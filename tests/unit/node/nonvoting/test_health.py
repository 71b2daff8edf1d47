"""The health service evaluates the checks only for its callers."""

import asyncio
from unittest import mock

from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from kvorum.node.control.health.checks import Checks
from kvorum.node.nonvoting.health import HealthService
from tests.unit.client.virtual import timed

READINESS = HealthCheckRequest(service="readiness")
READY, NOT_READY = Checks((), (), ()), Checks((), ("no lease",), ())
SERVING, NOT_SERVING = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING


@timed
async def test_a_check_gets_the_current_status():
    service = HealthService(mock.Mock(side_effect=[READY, NOT_READY]))
    assert (await service.check(READINESS, None)).status == SERVING
    assert (await service.check(READINESS, None)).status == NOT_SERVING


@timed
async def test_a_watcher_gets_changes_and_nothing_runs_once_it_has_left():
    checks, context = mock.Mock(return_value=READY), mock.AsyncMock()
    service = HealthService(checks)
    running = asyncio.create_task(service.run())
    watching = asyncio.create_task(service.watch(READINESS, context))
    await asyncio.sleep(1)
    checks.return_value = NOT_READY
    await asyncio.sleep(1)
    assert [call.args[0].status for call in context.write.mock_calls] == [SERVING, NOT_SERVING]
    watching.cancel()
    await asyncio.sleep(1)
    checks.reset_mock()
    await asyncio.sleep(3_600)
    checks.assert_not_called()
    running.cancel()


@timed
async def test_a_stalled_watcher_does_not_hold_up_a_check():
    async def never_written(_):
        await asyncio.Event().wait()

    checks = mock.Mock(return_value=READY)
    service = HealthService(checks)
    watching = asyncio.create_task(service.watch(READINESS, mock.Mock(write=never_written)))
    await asyncio.sleep(1)
    checks.return_value = NOT_READY
    assert (await service.check(READINESS, None)).status == NOT_SERVING
    watching.cancel()
