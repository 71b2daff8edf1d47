"""Groups: opens this node's replicas, and closes them.

Backends: starts a replica on the back end that the node's settings name.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from kvorum.consensus import Consensus
from kvorum.consensus.embedded import backend
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.transport.grpc_streams import PeerConfig, RaftService
from kvorum.consensus.etcd import startup
from kvorum.consensus.etcd.settings import EtcdSettings, EtcdTls
from kvorum.consensus.machines import Change, ControlMachine, Machine, ShardMachine
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.node.cluster.channels import PeerChannels
from kvorum.node.cluster.slot_map import ClusterMapStore, ServedSlots
from kvorum.node.config import NodeConfig
from kvorum.node.driver import AsyncDriver
from kvorum.node.groups.control_view import ControlFeed, ControlUpdate, ControlView
from kvorum.node.groups.group import CONTROL, CONTROL_SHARD, members_of, shard_group
from kvorum.node.groups.peer_client import GroupClient
from kvorum.node.groups.replica import M, ReplicaGroup
from kvorum.placement import ClusterFile, ClusterMap, Member

_LOG: Final = logging.getLogger(__name__)

HAND_OVER_S: Final = 2.0
"""Seconds that handing one group over may take."""


class Backends:
    """Starts replicas of groups.

    Args:
        config: says on which back end, and where etcd is.
        cluster_map: all members.
        channels: opens connections.
        raft: where other replicas' streams come in.
    """

    def __init__(
        self, config: NodeConfig, cluster_map: ClusterMap, channels: PeerChannels, raft: RaftService
    ) -> None:
        self._config = config
        self._map = cluster_map
        self._channels = channels
        self._raft = raft

    async def start(self, group: str, shard: int, folder: Path, machine: Machine) -> Consensus:
        """Let this node's replica of a group take part.

        Args:
            group: name of the group.
            shard: whose members its voters are.
            folder: where its log is, unless that is in etcd.
            machine: a fresh state machine.

        Raises:
            InvalidArgumentError: a setting is out of its bounds, or the extra is not installed.
            InternalError: see `kvorum.consensus.errors`.
        """
        members = members_of(self._map, shard)
        if self._config.consensus == "etcd":
            return await startup.start(self._etcd(group, members), machine)
        settings = EmbeddedSettings(
            cluster=self._map.cluster,
            group=group,
            node=self._config.name,
            voters=tuple(member.name for member in members),
            rejoin=self._config.rejoin,
        )
        addresses = {one.name: one.address for one in members if one.name != self._config.name}
        peers = PeerConfig(addresses, self._channels.credentials, self._channels.metadata)
        return await backend.start(settings, machine, folder, peers, self._raft)

    def _etcd(self, group: str, members: tuple[Member, ...]) -> EtcdSettings:
        config = self._config
        tls = None
        if config.etcd_ca:
            tls = EtcdTls(
                _read(config.etcd_ca, "etcd_ca"),
                _read(config.etcd_cert, "etcd_cert") if config.etcd_cert else b"",
                _read(config.etcd_key, "etcd_key") if config.etcd_key else b"",
            )
        password = b""
        if config.etcd_password_file:
            password = _read(config.etcd_password_file, "etcd_password_file").strip()
        return EtcdSettings(
            cluster=self._map.cluster,
            group=group,
            node=config.name,
            voters=tuple(member.name for member in members),
            endpoints=tuple(word.strip() for word in config.etcd_endpoints.split(",")),
            prefix=config.etcd_prefix,
            tls=tls,
            username=config.etcd_username,
            password=password.decode(),
        )


def _read(path: str, field: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise InvalidArgumentError(
            f"{path} cannot be read: {error.strerror}", field=field, limit="a file that can be read"
        ) from error


class Groups:
    """The groups that this node is a member of.

    Args:
        config: says where their state is.
        cluster: says who their members are.
        channels: opens connections.
        driver: is told of namespaces.
        atlas: is told who owns which slot.
        standing: is told which slots are on their way.

    Attributes:
        raft: where other replicas' streams come in; the node's server serves it.
        calls: speaks with other members about groups.
        view: what the control group decided, as far as this node has heard.
    """

    def __init__(
        self,
        config: NodeConfig,
        cluster: ClusterFile,
        channels: PeerChannels,
        driver: AsyncDriver,
        atlas: ClusterMapStore,
        standing: ServedSlots,
    ) -> None:
        self.raft = RaftService(None if config.tls else cluster.peer_token)
        self.calls = GroupClient(cluster.map.members, channels, cluster.digest())
        self._backends = Backends(config, cluster.map, channels, self.raft)
        self._member = cluster.map.member(config.name)
        self._folder = config.state_folder
        self._shard: ReplicaGroup[ShardMachine] | None = None
        self._control: ReplicaGroup[ControlMachine] | None = None
        self._feeding: ControlFeed | None = None
        self._controllers = [one.name for one in members_of(cluster.map, CONTROL_SHARD)]
        self.view = ControlView(self._steps, driver, atlas.adopt, standing.shift)

    @property
    def shard(self) -> ReplicaGroup[ShardMachine]:
        """The group of this node's shard.

        Raises:
            UnavailableError: the node is starting.
        """
        if self._shard is None:
            raise UnavailableError("the node is starting", field="group", retry_after_s=0.1)
        return self._shard

    @property
    def control(self) -> ReplicaGroup[ControlMachine] | None:
        """The control group; None if this node is no member of it, or is starting."""
        return self._control

    @property
    def feeding(self) -> ControlFeed:
        """What tells followers of the control group's state.

        Raises:
            UnavailableError: no replica of the control group is here.
        """
        if self._feeding is None:
            raise UnavailableError("no replica of the control group is here", field="group")
        return self._feeding

    def _steps(self, revision: int) -> AsyncIterator[ControlUpdate]:
        """Return the steps of the control group's state, from here if it has a replica here."""
        if self._feeding is not None:
            return self._feeding.steps(revision)
        self._controllers.append(self._controllers.pop(0))  # another one each time
        return self._far_steps(self._controllers[0], revision)

    async def _far_steps(self, name: str, revision: int) -> AsyncIterator[ControlUpdate]:
        async for step in self.calls.follow(name, revision):
            changes = tuple(
                Change(one.revision, one.kind, one.name, one.value) for one in step.changes
            )
            yield ControlUpdate(changes, step.revision, step.whole, step.more)

    def all(self) -> tuple[ReplicaGroup[ShardMachine] | ReplicaGroup[ControlMachine], ...]:
        """Return the groups that are open."""
        return tuple(one for one in (self._shard, self._control) if one is not None)

    def named(self, name: str) -> ReplicaGroup[ShardMachine] | ReplicaGroup[ControlMachine]:
        """Return a group by its name.

        Raises:
            UnavailableError: no replica of it is here.
        """
        for group in self.all():
            if group.name == name:
                return group
        raise UnavailableError(f"no replica of {name!r:.140} is here", field="group")

    async def open(self) -> None:
        """Read the replicas back from their folders, and let them take part.

        Raises:
            InvalidArgumentError: the folder cannot be made, or a setting is out of its bounds.
            InternalError: see `kvorum.consensus.errors`.
        """
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise InvalidArgumentError(
                f"{self._folder} cannot be made: {error.strerror}",
                field="state_dir",
                limit="a folder that can be written to",
            ) from error
        shard = self._member.shard
        self._shard = await self._opened(shard_group(shard), shard, "shard", ShardMachine())
        if shard == CONTROL_SHARD:
            self._control = await self._opened(CONTROL, shard, "control", ControlMachine())
            self._feeding = ControlFeed(self._control)

    async def _opened(self, name: str, shard: int, folder: str, machine: M) -> ReplicaGroup[M]:
        consensus = await self._backends.start(name, shard, self._folder / folder, machine)
        _LOG.info("group opened: group=%s applied=%d", name, machine.applied)
        return ReplicaGroup(name, consensus, machine, self.calls)

    async def hand_over(self) -> None:
        """Hand on what this node leads, each group to the peer that has the most of its log."""
        for group in self.all():
            if not group.is_leader:
                continue
            peers = {
                name: peer.match_index
                for name, peer in group.status().peers.items()
                if peer.connected
            }
            if not peers:
                continue
            to = max(sorted(peers), key=peers.__getitem__)
            try:
                await group.transfer(to, HAND_OVER_S)
                _LOG.info("group handed over: group=%s to=%s", group.name, to)
            except KvorumError as error:
                _LOG.warning("group not handed over: group=%s to=%s: %s", group.name, to, error)

    async def close(self) -> None:
        """Stop all replicas."""
        for group in self.all():
            await group.close()
