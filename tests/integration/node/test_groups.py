"""Consensus groups in real nodes: any member coordinates, whichever one leads."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.consensus.machines.control.commands import set_quota
from kvorum.consensus.machines.control.nodes import NodeState
from kvorum.core import errors
from kvorum.node.member.groups import control_client
from kvorum.node.member.groups import groups as groups_module
from kvorum.node.member.server import Node
from kvorum.v1 import cluster_pb2, common_pb2, group_pb2, group_pb2_grpc, namespace_pb2
from tests.integration.node.rig import CALL_S, Caller, local_file, running
from tests.integration.support.settling import eventually_async

pytestmark = pytest.mark.slow

NAMES = ("kvorum-a-0", "kvorum-b-0", "kvorum-c-0")


def leader_of(nodes: list[Node]) -> Node | None:
    led = [node for node in nodes if node._groups.control and node._groups.control.is_leader]
    return led[0] if led else None


async def test_every_member_proposes_and_reads_what_others_wrote() -> None:
    """Goal: a read behind a barrier sees every acknowledged write, wherever it was made."""
    async with running(local_file(3), NAMES) as nodes:
        for number in range(12):
            writer, reader = (nodes[(number + shift) % 3]._groups.control for shift in (0, 1))
            assert writer is not None
            assert reader is not None
            body = set_quota("tenant", number + 1)
            result = await writer.submit(Kind.SET_QUOTA, body, CALL_S)
            assert result.outcome is Outcome.OK
            await reader.barrier(CALL_S)
            assert reader.machine.values.quotas.records()[0].value == (number + 1).to_bytes(
                8, "little"
            )


async def test_commands_in_flight_complete_when_the_leader_stops() -> None:
    """Goal: commands in flight when the leader stops take effect once, and later ones succeed."""
    file = local_file(3)
    async with running(file, NAMES) as nodes:
        await eventually_async(lambda: leader_of(nodes) is not None)
        leader = leader_of(nodes)
        assert leader is not None
        others = [node for node in nodes if node is not leader]
        groups = [node._groups.control for node in others]
        assert groups[0] is not None
        await groups[0].submit(Kind.SET_QUOTA, set_quota("before", 1), CALL_S)
        before = groups[0].machine.revision
        calls = [
            asyncio.ensure_future(group.submit(Kind.SET_QUOTA, set_quota(f"t{number}", 1), CALL_S))
            for number, group in enumerate(groups * 20)
            if group is not None
        ]
        leader.stop()
        results = await asyncio.gather(*calls)
        assert {one.outcome for one in results} == {Outcome.OK}
        await groups[0].barrier(CALL_S)
        quotas = groups[0].machine.values.quotas
        assert sum(quotas.get(f"t{number}".encode()) is not None for number in range(40)) == 40
        # Any other changes are the nodes' reports about themselves and each other.
        assert groups[0].machine.revision >= before + 40


async def test_nodes_register_their_latest_incarnation_and_are_marked_down_on_exit() -> None:
    file = local_file(3)
    async with running(file, NAMES[:2]) as nodes:
        view = nodes[0]._groups.view

        def state(name: str) -> tuple[int, NodeState] | None:
            entry = view.nodes.get(name)
            return None if entry is None else (entry.incarnation, entry.state)

        async with running(file, NAMES[2:]):
            await eventually_async(
                lambda: all(state(name) == (1_000, NodeState.UP) for name in NAMES)
            )
            assert set(view.leaders) <= {0}
            await eventually_async(lambda: 0 in view.leaders)
        await eventually_async(lambda: state(NAMES[2]) == (1_000, NodeState.DOWN))
        async with running(file, NAMES[2:], incarnation=2_000):
            await eventually_async(lambda: state(NAMES[2]) == (2_000, NodeState.UP))


async def test_nodes_outside_the_control_group_follow_and_change_its_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Goal: a namespace is made, invalidated and deleted at a node without a replica of the group.

    Method: two shards; the control group is shard 0's.
    """
    monkeypatch.setattr(control_client, "APPLY_WAIT_S", CALL_S)  # on a machine however slow
    file = local_file(3, 2)
    names = [member.name for member in file.map.members]
    async with running(file, names) as nodes:
        far = next(node for node in nodes if node._groups.control is None)
        near = next(node for node in nodes if node._groups.control is not None)
        async with Caller(far.address) as caller, Caller(near.address) as other:
            made = await caller.create("far", replicas=2)
            assert (made.revision, made.created) == (1, 1)
            assert await other.create("far", replicas=2) == made
            with pytest.raises(errors.NamespaceConflictError):
                await other.create("far", replicas=3)
            answer = await caller.call(
                caller.namespaces.InvalidateNamespace,
                namespace_pb2.InvalidateNamespaceRequest(context=caller.context, name="far"),
            )
            assert (answer.generation, list(answer.behind)) == (2, [])
            known = near._groups.view.namespaces.values()
            [entry] = [one for one in known if one.name == "far"]
            for node in nodes:
                shard = node._groups.shard
                await shard.barrier(CALL_S)
                assert shard.machine.manifests.floors[entry.number] == 2


async def test_isolated_member_refuses_reads_and_writes_within_the_deadline() -> None:
    """Goal: one member of three serves neither a write nor a linearizable read."""
    file = local_file(3)
    async with running(file, NAMES[:1]) as [node]:
        async with running(file, NAMES[1:]) as others:
            await eventually_async(lambda: leader_of([node, *others]) is not None)
        control = node._groups.control
        assert control is not None
        with pytest.raises(errors.UnavailableError) as refused:
            await control.barrier(1.0)
        assert refused.value.retryable
        with pytest.raises((errors.UnavailableError, errors.OutcomeUnknownError)):
            await control.submit(Kind.SET_QUOTA, set_quota("t", 1), 1.0)


@pytest.mark.parametrize("which", ["tenant", "admin"])
async def test_group_calls_require_the_peer_token(which: str) -> None:
    file = local_file()
    token = file.admin_token if which == "admin" else None
    async with running(file) as [node], Caller(node.address, token=token) as caller:
        context = common_pb2.RequestContext(protocol_version=1, map_digest=file.digest())
        groups = group_pb2_grpc.GroupServiceStub(caller.channel)
        for call, request in (
            (groups.Propose, group_pb2.ProposeRequest(context=context, group="control")),
            (groups.Barrier, group_pb2.BarrierRequest(context=context, group="control")),
            (groups.Submit, group_pb2.SubmitRequest(context=context, group="control")),
            (groups.Settle, group_pb2.SettleRequest(context=context)),
        ):
            with pytest.raises(errors.PermissionDeniedError):
                await caller.call(call, request)


async def test_bad_commands_are_refused_before_they_are_proposed() -> None:
    """Goal: no member can halt a group with a command that no replica knows."""
    file = local_file()
    async with running(file) as [node], Caller(node.address, token=file.peer_token) as peer:
        groups = group_pb2_grpc.GroupServiceStub(peer.channel)
        context = common_pb2.RequestContext(protocol_version=1, map_digest=file.digest())
        propose = partial(group_pb2.ProposeRequest, context=context, group="control")
        for command in (b"", b"\x09" + bytes(55), bytes(56), b"\x01" * 300_000):
            with pytest.raises(errors.InvalidArgumentError):
                await peer.call(groups.Propose, propose(command=command))
        request = group_pb2.SubmitRequest(context=context, group="control", kind=999)
        with pytest.raises(errors.InvalidArgumentError) as caught:
            await peer.call(groups.Submit, request)
        assert caught.value.field == "kind"
        with pytest.raises(errors.UnavailableError):
            await peer.call(
                groups.Barrier, group_pb2.BarrierRequest(context=context, group="shard-7")
            )
        await peer.call(groups.Barrier, group_pb2.BarrierRequest(context=context, group="control"))


async def test_drain_transfers_leadership(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: when a drain returns, its node leads no group, so no election timeout is needed."""
    monkeypatch.setattr(groups_module, "TRANSFER_TIMEOUT_S", CALL_S)  # on a machine however slow
    async with running(local_file(3), NAMES) as nodes:
        await eventually_async(lambda: leader_of(nodes) is not None)
        leader = leader_of(nodes)
        assert leader is not None
        led = [group for group in leader._groups.all() if group.is_leader]
        terms = {group.name: group.status().term for group in led}
        await leader.drain()
        await eventually_async(
            lambda: all(group.status().term > terms[group.name] for group in led)
        )
        await eventually_async(lambda: leader_of(nodes) not in (None, leader))


async def groups_of(caller: Caller) -> dict[str, cluster_pb2.GroupStatus]:
    return {group.name: group for group in (await caller.status()).groups}


async def test_a_node_that_lost_its_disk_is_refused_until_it_is_readmitted(
    tmp_path: Path,
) -> None:
    """Goal: the documented procedure, step by step; the new disk comes to hold everything."""
    file = local_file(3)
    lost = NAMES[2]
    async with running(file, NAMES[:2]) as nodes, AsyncExitStack() as stack:
        async with running(file, [lost], state_dir=str(tmp_path / "old")):
            group = nodes[0]._groups.control
            assert group is not None
            await group.submit(Kind.SET_QUOTA, set_quota("kept", 5), CALL_S)
            # Peers refuse a new disk only if they have met the old one.
            groups = [each for node in nodes for each in node._groups.all()]
            await eventually_async(
                lambda: all(each.status().peers[lost].connected for each in groups)
            )
        new = {"state_dir": str(tmp_path / "new"), "rejoin": True, "auto_readmit": False}
        [back] = await stack.enter_async_context(running(file, [lost], incarnation=2_000, **new))
        admins = [
            await stack.enter_async_context(Caller(node.address, token=file.admin_token))
            for node in nodes
        ]
        own = await stack.enter_async_context(Caller(back.address))
        for name in ("control", "shard-0"):
            await readmit(admins, name, lost)

            async def is_voter(name: str = name) -> bool:
                found = (await groups_of(own)).get(name)
                return found is not None and found.is_voter and bool(found.leader)

            await eventually_async(is_voter)
        control = back._groups.control
        assert control is not None
        await control.barrier(CALL_S)
        assert control.machine.values.quotas.get(b"kept") is not None
        refused = admins[0].cluster.ReadmitVoter
        request = cluster_pb2.ReadmitVoterRequest(
            context=own.context, group="control", node="stranger", incarnation=1
        )
        with pytest.raises((errors.InvalidArgumentError, errors.NotLeaderError)):
            await admins[0].call(refused, request)
        with pytest.raises(errors.PermissionDeniedError):
            await own.call(own.cluster.ReadmitVoter, request)


async def readmit(admins: list[Caller], group: str, node: str) -> None:
    """Read the new incarnation from the refusal and readmit it at the leader, as an operator."""
    async with asyncio.timeout(CALL_S):
        while True:
            for admin in admins:
                found = (await groups_of(admin)).get(group)
                why = found.refused.get(node, "") if found is not None else ""
                if found is None or found.role != "leader" or "incarnation" not in why:
                    continue
                incarnation = int(why.partition("incarnation ")[2].split(",")[0])
                await admin.call(
                    admin.cluster.ReadmitVoter,
                    cluster_pb2.ReadmitVoterRequest(
                        context=admin.context, group=group, node=node, incarnation=incarnation
                    ),
                )
                return
            await asyncio.sleep(0.05)
