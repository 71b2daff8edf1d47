"""A host's own traffic decides whether it follows level 1."""

from dataclasses import replace
from unittest import mock

from kvorum.core.config.tuning import Tuning
from kvorum.node.host.tuning import BUSY_BYTES_PER_S, QUIET_S, HostTuning
from kvorum.v1.load_pb2 import GetLoadResponse


async def test_a_busy_host_suspends_only_compaction():
    load, driver = GetLoadResponse(), mock.AsyncMock()
    tuning, wanted = (
        HostTuning(driver, lambda: load),
        Tuning(compact=True, eviction="lfu", warm=True),
    )
    await tuning.on_policy(wanted.encode())
    for elapsed_s, rate, compact in (
        (2, 0.5, True),
        (2, 2, False),
        (2, 0, False),
        (QUIET_S, 0, True),
    ):
        load.uptime_s += elapsed_s
        load.counters.sent_bytes += int(rate * BUSY_BYTES_PER_S * elapsed_s)
        await tuning.step()
        assert driver.apply.call_args.args[0].tuning == replace(wanted, compact=compact)
    assert driver.apply.call_count == 3
