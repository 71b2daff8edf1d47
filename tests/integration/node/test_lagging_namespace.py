"""A client can use a new namespace before the node in its zone has applied the creation."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import pytest

from kvorum.client import AsyncClient, AsyncNamedValues, ClientSettings, NamespacePolicy
from kvorum.node.control.cluster.control_view import ControlView
from tests.integration.node.rig import OPAQUE, local_file, running
from tests.integration.node.test_replication import NAMES
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

LAG_S = 0.3


@asynccontextmanager
async def lagging_client(tier):
    """Yield a client in zone b, whose node applies the namespace `LAG_S` after it connects."""
    resumed, apply, views = asyncio.Event(), ControlView._apply_namespace, []
    run = ControlView.run

    async def record_and_run(view):
        views.append(view)  # in the order of NAMES
        await run(view)

    async def apply_late_in_b(view, entry):
        if view is views[1]:
            await resumed.wait()
        await apply(view, entry)

    options = {
        "namespace": "new",
        "fingerprint": OPAQUE,
        "policy": NamespacePolicy(tier=tier),
        "settings": ClientSettings(call_deadline_s=30.0),
    }
    with patch.multiple(ControlView, run=record_and_run, _apply_namespace=apply_late_in_b):
        async with running(local_file(3), NAMES) as nodes, AsyncExitStack() as stack:
            await eventually_async(lambda: sum(view.revision > 0 for view in views) == 3)
            for zone in "ab":
                client = AsyncClient(nodes[0].address, zone=zone, **options)
                await stack.enter_async_context(client)
                await client.connect(30.0)
            asyncio.get_running_loop().call_later(LAG_S, resumed.set)
            yield client


@pytest.mark.parametrize("tier", ["strong", "eventual"])
async def test_a_named_put_waits_for_the_namespace(tier):
    async with lagging_client(tier) as client:
        values = AsyncNamedValues(client)
        assert (await values.put("name", b"value")).applied
        assert (await values.get("name")).value == b"value"


async def test_a_watch_waits_for_the_namespace():
    async with lagging_client("strong") as client:
        values = AsyncNamedValues(client)
        change = asyncio.ensure_future(anext(values.watch()))

        async def is_reported():
            await values.put("name", b"value")
            return change.done()

        await eventually_async(is_reported)
        assert change.result().name == "name"
