"""Outdated metadata and members that are behind confirm no delete, unpin or list."""

import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvorum.client.cluster.hangs import HangDetector
from kvorum.client.config.policy import Consistency
from kvorum.client.ops.blocks import BlockId, BlockOps
from kvorum.client.transport.rpc import RpcClient
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core import limits
from kvorum.core.config.codec_policy import codec_policy_of
from kvorum.core.errors import KvorumError, NotOwnerError, UnavailableError
from kvorum.core.fingerprint import opaque_fingerprint
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap
from kvorum.v1 import cache_pb2, common_pb2, named_pb2
from tests.unit.client.ops.test_blocks import FakeHealthTracker
from tests.unit.client.ops.test_named import MEMBERS, named_ops

BLOCK = BlockId(0, bytes(64), 0)
META = ClusterMetadata(
    map=ClusterMap("c", 1, MEMBERS, SlotMap.even(1)),
    map_digest=bytes(32),
    zone="a",
    namespace="n",
    fingerprint=opaque_fingerprint("test"),
    fingerprint_digest=bytes(64),
    salt=bytes(32),
    replicas=2,
    codec=codec_policy_of(0, "codec"),
    strong=False,
)
FIRST, SECOND, THIRD = (member.name for member in META.map.replicas(BLOCK.slot, 3))
STALE = {"may_be_stale": True}
CURRENT = {"zones": 2}


def block_ops(answers):
    """Return operations on members that each raise an error or respond with the given fields."""

    def link(member):
        def fields():
            if isinstance(answer := answers[member.name], KvorumError):
                raise answer
            return {"answerer": {"node": member.name}} | answer

        async def delete(_request, **_):
            names = [member.name] if "may_be_stale" in fields() else []
            return cache_pb2.DeleteResponse(deleted_blocks=[1], unconfirmed_hosts=names, **fields())

        async def unpin(_request, **_):
            return cache_pb2.UnpinResponse(**{"misses": [0]} | fields())

        return SimpleNamespace(cache=SimpleNamespace(Delete=delete, Unpin=unpin))

    health = FakeHealthTracker(frozenset(), frozenset())
    rpc = RpcClient(SimpleNamespace(link=lambda _: None), health, (), lambda _: None)
    rpc.link = link
    return BlockOps(rpc, HangDetector(rpc, 0.25, lambda _: None))


async def unconfirmed_by(answers):
    names = set()
    assert await block_ops(answers).delete(META, [BLOCK], time.monotonic() + 5.0, names) == 1
    return names


async def unpin(answers):
    deadline = time.monotonic() + 5.0
    return await block_ops(answers).pin(META, [BLOCK], deadline, pinned=False)


async def test_a_delete_is_confirmed_only_with_a_current_replica():
    assert await unconfirmed_by({FIRST: STALE, SECOND: STALE}) == {FIRST, SECOND}
    assert await unconfirmed_by({FIRST: STALE, SECOND: CURRENT}) == set()


async def test_a_delete_reaches_replicas_that_the_client_did_not_know():
    answers = {FIRST: STALE, SECOND: {"zones": 3}, THIRD: UnavailableError("down")}
    assert await unconfirmed_by(answers) == {THIRD}


async def test_a_stale_replica_does_not_hide_that_the_slot_has_moved():
    with pytest.raises(NotOwnerError):
        await unconfirmed_by({FIRST: STALE, SECOND: NotOwnerError("moved")})
    with pytest.raises(NotOwnerError):
        await unpin({FIRST: STALE, SECOND: {"misses": [common_pb2.MISS_REASON_STALE_EPOCH]}})


async def test_an_unpin_needs_a_current_replica():
    assert await unpin({FIRST: STALE, SECOND: CURRENT}) == 1
    with pytest.raises(UnavailableError):
        await unpin({FIRST: STALE, SECOND: STALE})


async def test_a_list_by_an_outdated_slot_map_is_not_complete():
    async def list_named(_request, **_):
        return named_pb2.ListNamedResponse(slots=b"\x0f" * (limits.SLOTS // 8))

    link = SimpleNamespace(named=SimpleNamespace(ListNamed=list_named))
    ops = named_ops(SimpleNamespace(link=lambda _: link, metadata=()))
    meta, deadline = replace(META, strong=True), time.monotonic() + 5.0
    with pytest.raises(NotOwnerError):
        await ops.list(meta, "", Consistency.LINEARIZABLE, deadline, 10)
    assert await ops.list(meta, "", Consistency.REPLICA, deadline, 10) == []
