"""The one real cluster of the quick tests."""

import asyncio

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from tests.integration.support.usage import with_admin


@pytest.fixture(scope="session")
def shared_nodes():
    settings = LocalSettings(hosts=2, resp=True, drain_s=0.1, node_flags={"memory": "256MiB"})
    with LocalCluster(settings) as running:
        yield running


@pytest.fixture
def shared_cluster(shared_nodes):
    """Three zones, and the host nodes "host-0" and "host-1". Tests must not stop a node.

    A test's namespaces are deleted, because each costs the nodes CPU.
    """

    async def delete_namespaces(admin):
        await asyncio.gather(*(admin.delete(one.name) for one in await admin.namespaces()))

    yield shared_nodes
    with_admin(shared_nodes.endpoints, None, delete_namespaces)
