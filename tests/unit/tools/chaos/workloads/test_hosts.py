"""From when the workload of host nodes counts a hit of a removed version as a violation."""

import math
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from kvorum.client import StoreResult
from kvorum.tools.chaos.timeline import Outage, Timeline
from kvorum.tools.chaos.workloads.hosts import Deletion, HostWorkload, Overwrite, _Prompt

OUTAGES = [
    Outage(frozenset({"away"}), 100, 130),
    Outage(frozenset({"member"}), 132, 140),
    Outage(frozenset({"away"}), 200),
]


@pytest.mark.parametrize(("unconfirmed", "deadline_s"), [({"away"}, 112), ({"other"}, 102)])
def test_only_a_host_that_a_delete_names_has_a_lease(unconfirmed, deadline_s):
    assert Deletion(102, unconfirmed).deadline_s("away", OUTAGES) == deadline_s


@pytest.mark.parametrize(
    ("end_s", "writer", "is_durable", "deadline_s"),
    [
        pytest.param(50, "away", False, 65, id="long before an outage"),
        pytest.param(101, "connected", True, 116, id="only the reader is away"),
        pytest.param(99, "away", True, 155, id="the writer and then the members are away"),
        pytest.param(99, "away", False, math.inf, id="a writer without drives may lose it"),
        pytest.param(150, "away", False, 165, id="after an outage"),
        pytest.param(201, "away", True, math.inf, id="the writer is still away"),
    ],
)
def test_an_overwrite_applies_a_lease_after_it_can_be_logged(end_s, writer, is_durable, deadline_s):
    overwrite = Overwrite(end_s, frozenset({writer, "member"}), is_durable)
    assert overwrite.deadline_s("away", OUTAGES) == deadline_s


@pytest.mark.parametrize(
    ("version", "at_s", "returned", "wrong"),
    [(0, 14, 0, 0), (0, 15, 1, 0), (1, 15, 0, 0), (2, 15, 0, 1)],
)
async def test_a_read_after_an_overwrite_is_judged_by_its_bytes(version, at_s, returned, wrong):
    prompt, timeline, now_s = _Prompt(0), Timeline(), 0
    client = AsyncMock()
    client.operations.meta.home.name = "host"
    client.store.return_value = StoreResult()
    client.lookup.return_value = SimpleNamespace(blocks=[SimpleNamespace(nodes=("host",))])
    client.fetch.return_value = SimpleNamespace(blocks=[prompt.payload(version, 0)], reason=None)
    factory = SimpleNamespace(client=lambda *_, **__: client)
    workload = HostWorkload(factory, ["host"], timeline, lambda: now_s, 1, has_drives=True)
    await workload._store("host", prompt)
    await workload._store("host", prompt, overwrite=True)
    now_s = at_s
    await workload._read("host", prompt)
    assert (len(workload.returned), timeline.wrong) == (returned, wrong)
