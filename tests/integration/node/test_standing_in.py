"""Another member stands in for one that stays down, and hands its blocks back when it returns."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import numpy as np
import pytest

from kvorum.client import AsyncClient, NamespacePolicy
from kvorum.core.keys import slot_of
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.node.rig import (
    OPAQUE,
    Caller,
    Part,
    local_file,
    part,
    running,
    with_namespace,
)
from tests.integration.node.test_replication import NAMES, holds
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

SETTINGS: dict[str, Any] = {"repair_s": 0.1, "heal_after_s": 1.0, "heartbeat_s": 0.1}


def homes(file: ClusterFile, one: Part) -> set[str]:
    """Return the members that should hold a block of a namespace with two replicas."""
    return {member.name for member in file.map.homes(0, slot_of(one.key), 2)}


async def has_exactly(caller: Caller, held: list[Part], others: list[Part]) -> bool:
    """Whether a node holds some blocks and none of the others."""
    return await holds(caller, held) and all(one.miss for one in await caller.get_parts(others))


async def test_the_third_zone_takes_copies_until_the_first_is_back() -> None:
    """Method: two of three members run, and one of their copies is all there is at first."""
    file = with_namespace(local_file(3), 2)
    parts = [part(secrets.token_bytes(9_000)) for _ in range(30)]
    own = {name: [one for one in parts if name in homes(file, one)] for name in NAMES}
    foreign = {name: [one for one in parts if name not in homes(file, one)] for name in NAMES}
    async with (
        running(file, NAMES[1:], **SETTINGS) as nodes,
        Caller(nodes[0].address) as second,
        Caller(nodes[1].address) as third,
    ):
        await second.put(own[NAMES[1]])
        await third.put(foreign[NAMES[1]])
        await eventually_async(partial(holds, second, parts))
        await eventually_async(partial(holds, third, parts))
        async with running(file, NAMES[:1], **SETTINGS) as [back], Caller(back.address) as first:
            for caller, name in zip((first, second, third), NAMES, strict=True):
                await eventually_async(partial(has_exactly, caller, own[name], foreign[name]))


async def test_clients_store_and_find_blocks_at_a_stand_in() -> None:
    """Method: one of three members runs; a third of all blocks should lie at the others alone."""
    file = with_namespace(local_file(3), 2)
    prompts = [np.full(16, number, np.uint32) for number in range(12)]
    data = secrets.token_bytes(5_000)
    async with (
        running(file, NAMES[2:], **SETTINGS) as [node],
        AsyncClient(node.address, namespace="ns", fingerprint=OPAQUE, zone="c") as client,
    ):

        async def serves(prompt: Any) -> bool:
            await client.store(prompt, [data], deadline_s=5.0)
            return (await client.lookup(prompt, budget_s=5.0)).tokens == 16

        for prompt in prompts:
            await eventually_async(partial(serves, prompt))


async def test_blocks_that_stay_at_their_writer_are_found_from_everywhere() -> None:
    """Method: store in each zone; no other zone gets a copy, and every client reads all."""
    policy = NamespacePolicy(replicas=1, locality="writer")
    prompts = {zone: np.full(16, number, np.uint32) for number, zone in enumerate("abc")}
    data = secrets.token_bytes(5_000)
    async with running(local_file(3), NAMES, **SETTINGS) as nodes, AsyncExitStack() as stack:
        clients = {
            zone: await stack.enter_async_context(
                AsyncClient(
                    node.address, namespace="ns", fingerprint=OPAQUE, zone=zone, policy=policy
                )
            )
            for node, zone in zip(nodes, "abc", strict=True)
        }
        for zone, client in clients.items():
            await eventually_async(partial(is_stored, client, prompts[zone], data))
        for client in clients.values():
            for prompt in prompts.values():
                assert (await client.lookup(prompt, budget_s=5.0)).tokens == 16
        await asyncio.sleep(5 * SETTINGS["repair_s"])  # nothing moves afterwards either
        for node in nodes:
            async with Caller(node.address) as caller:
                assert [one.blocks for one in (await caller.status()).namespaces] == [1]


async def is_stored(client: AsyncClient, prompt: Any, data: bytes) -> bool:
    """Store a block, and return whether it was taken."""
    return (await client.store(prompt, [data], deadline_s=5.0)).stored == 1
