"""Named values of the eventual tier: the latest write wins in every zone."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import pytest

from kvorum.client import AsyncClient, AsyncNamedValues
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.member.server import Node
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.node.rig import OPAQUE, local_file, running, with_namespace
from tests.integration.node.test_replication import NAMES
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow


@asynccontextmanager
async def values_at(node: Node, zone: str) -> AsyncIterator[AsyncNamedValues]:
    """Values as a client sees them whose own zone is the node's."""
    async with AsyncClient(node.address, namespace="ns", fingerprint=OPAQUE, zone=zone) as client:
        yield AsyncNamedValues(client)


async def reads(values: AsyncNamedValues, name: str, wanted: bytes | None) -> bool:
    found = await values.get(name)
    return (None if found is None else found.value) == wanted


def file_of_three() -> ClusterFile:
    return with_namespace(local_file(3), 3)


async def test_a_value_is_read_in_every_zone_and_the_latest_write_stays() -> None:
    """Method: one zone has an older write when the others begin, and one of those a later one."""
    file = file_of_three()
    async with running(file, NAMES[:1]) as [node], values_at(node, "a") as values:
        first = await values.put("head", b"old")
        assert first.applied
        assert await reads(values, "head", b"old")
        async with running(file, NAMES[1:]) as others:
            async with values_at(others[0], "b") as there:
                later = await there.put("head", b"new")
                assert later.version > first.version
                assert (await there.put("empty", b"")).applied
            for one, zone in zip((node, *others), "abc", strict=True):
                async with values_at(one, zone) as seen:
                    await eventually_async(partial(reads, seen, "head", b"new"))
                    await eventually_async(partial(reads, seen, "empty", b""))
            assert (await values.delete("head")).applied
            for one, zone in zip((node, *others), "abc", strict=True):
                async with values_at(one, zone) as seen:
                    await eventually_async(partial(reads, seen, "head", None))


async def test_operations_that_need_consensus_are_refused() -> None:
    async with running(file_of_three(), NAMES[:1]) as [node], values_at(node, "a") as values:
        for refused in (
            partial(values.put, "a", b"x", if_absent=True),
            partial(values.put, "a", b"x", if_version=3),
            partial(values.put, "a", b"x", ttl_s=5.0),
            partial(values.delete, "a", if_version=3),
            partial(values.list, "a"),
        ):
            with pytest.raises(InvalidArgumentError):
                await refused()
        assert await values.get("a") is None
