"""Membership changes under lag, crashes and broken streams, with the production components.

One log of random joins, moves, retirements, migrations and token changes is applied by three
replicas of `ControlMachine` at their own pace. Nodes follow any replica through `ControlFeed` and
`ControlView` into a `ClusterMapStore` on disk. Raft itself is simulated by the other modules here.
"""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from itertools import pairwise
from types import SimpleNamespace

from kvorum.consensus.interface import AppliedThrough
from kvorum.consensus.machines.command import NO_SESSION, Kind, Outcome, Result
from kvorum.consensus.machines.control import commands
from kvorum.consensus.machines.control.credentials import set_credential
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.control.migrations import PlanMoves, StepMove
from kvorum.core.errors import UnavailableError
from kvorum.node.config import NodeConfig
from kvorum.node.control.cluster.control_view import ControlFeed, ControlView
from kvorum.node.control.cluster.slot_map import ClusterMapStore
from kvorum.node.control.cluster.state import ClusterState
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import Credential, Token
from kvorum.placement.moves import Batch, MoveStep
from kvorum.placement.topology import Member
from tests.unit.consensus.machines.proposing import restored

FILE = ClusterFile.local(3, 1, (7001, 7002, 7003), bytes(32), "p" * 16, "a" * 16)
SHARDS = 3
NEXT_STEP = dict(pairwise(list(MoveStep)[:7]))


class Replica:
    """A replica of the control group, as `ControlFeed` uses it."""

    def __init__(self, log):
        self.machine = ControlMachine()
        self._log = log
        self._callbacks = []

    def subscribe(self, callback):
        self._callbacks.append(callback)
        return lambda: self._callbacks.remove(callback)

    def apply_through(self, index):
        while self.machine.applied < index:
            self.machine.apply(self.machine.applied + 1, self._log[self.machine.applied])
        for callback in list(self._callbacks):
            callback(AppliedThrough(self.machine.applied))


class Node:
    """A member that follows the control group, and checks each state that it adopts."""

    def __init__(self, world, name, directory):
        self.world, self.name = world, name
        self.config = NodeConfig(name=name, state_dir=str(directory))
        self.epoch, self.revision = 1, 0
        self.is_retired = False
        self._task = None

    def start(self):
        self.store = ClusterMapStore(FILE, self.config)
        self.store.listeners.append(self)
        assert self.store.state.map.epoch >= self.epoch, "the epoch went back in a restart"
        assert self.store.state.revision >= self.revision, "the tokens went back in a restart"
        driver = SimpleNamespace(apply=self._ignore)
        self.view = ControlView(self._updates, driver, self.store, self._ignore)
        self._task = asyncio.create_task(self.view.run())

    async def stop(self):
        await self.world.settle()  # a disk write cannot be cancelled
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task

    def check(self):
        if self._task.done() and not self._task.cancelled():
            self._task.result()
        state = self.store.state
        assert state.map.epoch >= self.epoch
        assert state.revision >= self.revision
        if state.map.epoch > self.epoch:
            assert state.map == self.world.maps[state.map.epoch]
        self.epoch, self.revision = state.map.epoch, state.revision
        assert set(state.credentials) == self.world.credentials[self.revision], self.name

    async def on_map(self, cluster_map):
        assert cluster_map.has_member(self.name)

    async def on_credentials(self, _changed):
        pass

    def on_removed(self, error):
        assert error is None
        assert self not in self.world.nodes.values(), "a current member was reported as retired"
        self.is_retired = True
        self._task.cancel()

    async def _updates(self, revision):
        rng = self.world.rng
        async for update in ControlFeed(rng.choice(self.world.replicas)).updates(revision):
            if self.world.is_faulty and rng.random() < 0.2:
                self.world.counts["broken streams"] += 1
                raise UnavailableError("the stream broke")
            yield update

    async def _ignore(self, *_):
        pass


class World:
    """The log, its replicas and the nodes. `settle` lets the nodes run until they are idle."""

    def __init__(self, seed, directory, settle):
        self.rng = random.Random(seed)
        self.settle = settle
        self.counts = Counter()
        self.is_faulty = True
        self.log = []
        self.leader = ControlMachine()
        self.replicas = [Replica(self.log) for _ in range(3)]
        self.maps, self.credentials = {}, {0: set()}
        self.nodes, self.retired = {}, []
        self._tenants = {}
        self._directory = directory
        cluster = FILE.map
        body = commands.Bootstrap(cluster.cluster, 1, cluster.slots, cluster.members).encode()
        self._submit(Kind.BOOTSTRAP, body)
        for member in cluster.members:
            self._start(member.name)

    async def run(self, steps):
        actions = (self._join, self._join, self._retire, self._migrate, self._migrate, self._token)
        try:
            for _ in range(steps):
                self.rng.choice(actions)()
                await self._disturb()
                await self.settle()
                for node in (*self.nodes.values(), *self.retired):
                    node.check()
            self.is_faulty = False
            for replica in self.replicas:
                replica.apply_through(len(self.log))
            await self.settle()
            for node in self.nodes.values():
                node.check()
                assert node.epoch == self.leader.epoch
                assert set(node.store.state.credentials) == set(self._tenants.values())
            for node in self.retired:
                assert node.is_retired or self.leader.cluster_map().has_member(node.name)
        finally:
            for node in (*self.nodes.values(), *self.retired):
                await node.stop()

    def _submit(self, kind, body):
        self.log.append(NO_SESSION.command(kind, body))
        outcome = Result.decode(self.leader.apply(len(self.log), self.log[-1])).outcome
        cluster_map = self.leader.cluster_map()
        assert self.maps.setdefault(cluster_map.epoch, cluster_map) == cluster_map
        for shard in self.leader.moves.shards_in_use(cluster_map.slots):
            assert len(cluster_map.shard_members(shard)) == 3, "a shard in use lacks a zone"
        if kind is Kind.SET_POLICY:
            assert outcome in (Outcome.OK, Outcome.NOT_FOUND)
        for revision in range(len(self.credentials), self.leader.revision + 1):
            self.credentials[revision] = set(self._tenants.values())
        self.counts[kind.name] += outcome is Outcome.OK
        return outcome is Outcome.OK

    def _start(self, name, state=None):
        node = self.nodes[name] = Node(self, name, self._directory / f"{name}-{len(self.log)}")
        if state is not None:
            state.save(node.config.state_folder)
        node.start()

    def _join(self):
        """Add a member, or give one a new address."""
        zone, shard = self.rng.choice("abc"), self.rng.randrange(SHARDS)
        member = Member(f"kvorum-{zone}-{shard}", zone, shard, f"127.0.0.1:{8000 + len(self.log)}")
        assert self._submit(Kind.JOIN_NODE, commands.join_node(member, len(self.log)))
        if member.name not in self.nodes:
            tokens, revision = tuple(self._tenants.values()), self.leader.revision
            self._start(
                member.name, ClusterState(FILE, self.leader.cluster_map(), tokens, revision)
            )

    def _retire(self):
        shard = self.rng.randrange(SHARDS)
        members = self.leader.cluster_map().shard_members(shard)
        if self.rng.random() < 0.4 and self._submit(
            Kind.RETIRE_SHARD, commands.retire_shard(shard)
        ):
            self.retired += [self.nodes.pop(member.name) for member in members]

    def _migrate(self):
        """Take the next steps of a migration, or plan one for slot 0."""
        for _ in range(self.rng.randrange(1, 5)):
            if entry := next(self.leader.moves.active(), None):
                step = StepMove(entry.number, entry.step, NEXT_STEP[entry.step])
                assert self._submit(Kind.STEP_MOVE, step.encode())
            elif (target := self.rng.randrange(SHARDS)) != (source := self.leader.slots.owners[0]):
                plan = PlanMoves(self.leader.epoch, (Batch(source, target, (0,)),))
                self._submit(Kind.PLAN_MOVES, plan.encode())

    def _token(self):
        name = self.rng.choice(("red", "blue"))
        tokens = (Token(f"{len(self.log):064}"),) if self.rng.random() < 0.7 else ()
        self._tenants.pop(name, None)
        if tokens:
            self._tenants[name] = Credential(name, tokens)
        body = set_credential(Credential(name, tokens), commands.ANY_REVISION, in_file=False)
        self._submit(Kind.SET_POLICY, body)

    async def _disturb(self):
        replica = self.rng.choice(self.replicas)
        if self.rng.random() < 0.1:  # a snapshot leaves no history, so followers get all the state
            replica.machine = restored(replica.machine)
        replica.apply_through(self.rng.randint(replica.machine.applied, len(self.log)))
        if self.rng.random() < 0.3:
            node = self.rng.choice(list(self.nodes.values()))
            await node.stop()
            node.check()
            node.start()
            self.counts["restarts"] += 1
