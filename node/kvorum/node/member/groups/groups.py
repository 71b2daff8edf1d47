"""Opens and closes this node's consensus replicas on the configured backend."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

from kvorum.consensus.embedded import backend
from kvorum.consensus.embedded.settings import EmbeddedSettings
from kvorum.consensus.embedded.ticker import Ticker
from kvorum.consensus.embedded.transport.grpc_streams import PeerConfig, RaftService
from kvorum.consensus.errors import CorruptLogError, CorruptSnapshotError, IdentityError
from kvorum.consensus.etcd import startup
from kvorum.consensus.etcd.settings import EtcdSettings
from kvorum.consensus.interface import Consensus, LeaderChanged
from kvorum.consensus.machines.base import Machine
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.core import error_fields
from kvorum.core.errors import InvalidArgumentError, KvorumError, UnavailableError
from kvorum.core.limits import SETTINGS_FILE_BYTES_MAX
from kvorum.core.parsing.values import parse_addresses
from kvorum.node.config import NodeConfig
from kvorum.node.control.certificates import setting_file_errors
from kvorum.node.control.cluster.channels import PeerChannels
from kvorum.node.control.cluster.control_view import ControlFeed, ControlUpdate, ControlView
from kvorum.node.control.cluster.group import (
    CONTROL,
    CONTROL_SHARD,
    require_control,
    shard_group,
)
from kvorum.node.control.cluster.slot_map import ClusterMapStore, ServedSlots
from kvorum.node.member.groups.elections import ElectionLogger
from kvorum.node.member.groups.peer_client import GroupClient
from kvorum.node.member.groups.replica import M, ReplicaGroup
from kvorum.node.runtime.driver import EngineClient
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system.files import read_text
from kvorum.system.tls_files import TlsFiles

_LOG: Final = logging.getLogger(__name__)

TRANSFER_TIMEOUT_S: Final = 2.0
"""Timeout for one leadership transfer."""
BALLAST_BYTES: Final = 20 << 20
"""Disk space per group in which commands that add no data are logged while the disk is full."""
_DISK_RESERVE_BYTES: Final = 256 << 10


class _Addresses(Mapping[str, str]):
    """A live view of the addresses of a group's other voters."""

    def __init__(self, names: Sequence[str], channels: PeerChannels) -> None:
        self._names = names
        self._channels = channels

    def __getitem__(self, name: str) -> str:
        if name not in self._names:
            raise KeyError(name)
        return self._channels.addresses[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


class Backends:
    """Starts replicas on the embedded or the etcd backend."""

    def __init__(
        self, config: NodeConfig, cluster_map: ClusterMap, channels: PeerChannels, raft: RaftService
    ) -> None:
        self._config = config
        self._map = cluster_map
        self._channels = channels
        self._raft = raft

    @cached_property
    def _ticker(self) -> Ticker:
        return Ticker(backend.LoopClock(asyncio.get_running_loop()))

    async def start(self, group: str, shard: int, folder: Path, machine: Machine) -> Consensus:
        """Start the local replica of a group.

        Args:
            group: the group's name.
            shard: the shard whose members are the voters.
            folder: directory of the log; unused with etcd.
            machine: an empty state machine.

        Raises:
            InvalidArgumentError: a setting is invalid, or the `etcd` extra is not installed.
            InternalError: see `kvorum.consensus.errors`.
        """
        members = self._map.shard_members(shard)
        if self._config.consensus == "etcd":
            return await startup.start(self._etcd(group, members), machine)
        settings = EmbeddedSettings(
            cluster=self._map.cluster,
            group=group,
            node=self._config.name,
            voters=tuple(member.name for member in members),
            rejoin=self._config.rejoin,
            disk_reserve_bytes=_DISK_RESERVE_BYTES,
            ballast_bytes=BALLAST_BYTES,
        )
        addresses = _Addresses(settings.peers, self._channels)
        peers = PeerConfig(addresses, self._channels.credentials, self._channels.metadata)
        return await backend.start(settings, machine, folder, peers, self._raft, self._ticker)

    def _etcd(self, group: str, members: tuple[Member, ...]) -> EtcdSettings:
        config = self._config
        tls, password = None, ""
        with setting_file_errors(config, "etcd_ca", "etcd_cert", "etcd_key", "etcd_password_file"):
            if config.etcd_ca:
                tls = TlsFiles(
                    {"ca": config.etcd_ca, "cert": config.etcd_cert, "key": config.etcd_key}
                )
            if config.etcd_password_file:
                path = Path(config.etcd_password_file)
                password = read_text(path, SETTINGS_FILE_BYTES_MAX, "etcd_password_file").strip()
        return EtcdSettings(
            cluster=self._map.cluster,
            group=group,
            node=config.name,
            voters=tuple(member.name for member in members),
            endpoints=parse_addresses(config.etcd_endpoints, "etcd_endpoints"),
            prefix=config.etcd_prefix,
            tls=tls,
            username=config.etcd_username,
            password=password,
        )


class Groups:
    """The consensus groups that this node is a member of.

    `map_store` and `served_slots` receive slot maps and migration state.

    Attributes:
        raft: accepts streams from other replicas; registered on the node's gRPC server.
        map_store: the current members and slots.
        client: calls the groups on other members.
        view: this node's copy of the control state.
    """

    def __init__(  # noqa: PLR0913  # its collaborators
        self,
        config: NodeConfig,
        cluster: ClusterFile,
        channels: PeerChannels,
        driver: EngineClient,
        map_store: ClusterMapStore,
        served_slots: ServedSlots,
        *,
        is_peer_token: Callable[[str], bool],
    ) -> None:
        self.raft = RaftService(None if config.tls else cluster.peer_token, is_peer_token)
        self.map_store = map_store
        self.client = GroupClient(map_store, channels, cluster.digest())
        self._backends = Backends(config, map_store.map, channels, self.raft)
        self._member = map_store.member
        self._folder = config.state_folder
        self._shard: ReplicaGroup[ShardMachine] | None = None
        self._control: ReplicaGroup[ControlMachine] | None = None
        self._feed: ControlFeed | None = None
        self._controllers = [one.name for one in map_store.map.shard_members(CONTROL_SHARD)]
        self.view = ControlView(self._updates, driver, map_store, served_slots.update_move)

    @property
    def shard(self) -> ReplicaGroup[ShardMachine]:
        """The group of this node's shard."""
        if self._shard is None:
            raise UnavailableError(
                "the node is starting", field=error_fields.GROUP, retry_after_s=0.1
            )
        return self._shard

    @property
    def control(self) -> ReplicaGroup[ControlMachine] | None:
        """The control group; None if this node is not a member or is starting."""
        return self._control

    async def read_control(self, deadline_s: float) -> ControlMachine:
        """Return the control group's state after a read barrier."""
        control = require_control(self._control)
        await control.barrier(deadline_s)
        return control.machine

    @property
    def feeding(self) -> ControlFeed:
        """The feed of control updates for other nodes."""
        if self._feed is None:
            raise UnavailableError(
                "this node is not a member of the control group", field=error_fields.GROUP
            )
        return self._feed

    def _updates(self, revision: int) -> AsyncIterator[ControlUpdate]:
        """Return control updates from the local replica if there is one, else from a member."""
        if self._feed is not None:
            return self._feed.updates(revision)
        self._controllers.append(self._controllers.pop(0))  # rotate on each attempt
        return self.client.follow(self._controllers[0], revision)

    def all(self) -> tuple[ReplicaGroup[ShardMachine] | ReplicaGroup[ControlMachine], ...]:
        """Return the groups that are open."""
        return tuple(one for one in (self._shard, self._control) if one is not None)

    def named(self, name: str) -> ReplicaGroup[ShardMachine] | ReplicaGroup[ControlMachine]:
        """Return a group by name."""
        for group in self.all():
            if group.name == name:
                return group
        raise UnavailableError(
            f"this node has no replica of group {name!r:.140}", field=error_fields.GROUP
        )

    async def open(self) -> None:
        """Recover the replicas from disk and start them.

        Raises:
            InvalidArgumentError: the directory cannot be created, or a setting is invalid.
            InternalError: see `kvorum.consensus.errors`.
        """
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise InvalidArgumentError(
                f"cannot create {self._folder}: {error.strerror}",
                field="state_dir",
                hint="choose a writable directory",
            ) from error
        shard = self._member.shard
        self._shard = await self._open_group(shard_group(shard), shard, "shard", ShardMachine())
        if shard == CONTROL_SHARD:
            self._control = await self._open_group(CONTROL, shard, "control", ControlMachine())
            self._feed = ControlFeed(self._control)

    async def _open_group(self, name: str, shard: int, folder: str, machine: M) -> ReplicaGroup[M]:
        path = self._folder / folder
        try:
            consensus = await self._backends.start(name, shard, path, machine)
        except (CorruptLogError, CorruptSnapshotError, IdentityError) as error:
            raise type(error)(
                f"cannot open group {name} in {path}: {error.message}",
                field=error.field,
                limit=error.limit,
                hint=f"if the other members of the shard are ready, move {path} away and start "
                "the node again, which copies the group from them; otherwise restore a "
                "backup into a new cluster, such as one from `kvorum backup --from-survivors`",
            ) from error
        _LOG.info("group opened: group=%s applied=%d", name, machine.applied)
        elections = ElectionLogger(name, self._member.name)
        # The replica may have learned of a leader while it started.
        elections.on_event(LeaderChanged(consensus.leader(), consensus.status().term))
        consensus.subscribe(elections.on_event)
        return ReplicaGroup(name, consensus, machine, self.client)

    async def hand_over(self, candidates: Collection[str] | None = None) -> None:
        """Transfer leadership of each group that this node leads to its most up-to-date peer.

        `candidates` limits the choice of peers.
        """
        for group in self.all():
            if not group.is_leader:
                continue
            peers = {
                name: peer.match_index
                for name, peer in group.status().peers.items()
                if peer.connected and (candidates is None or name in candidates)
            }
            if not peers:
                continue
            to = max(sorted(peers), key=peers.__getitem__)
            try:
                await group.transfer(to, TRANSFER_TIMEOUT_S)
                _LOG.info("leadership transferred: group=%s to=%s", group.name, to)
            except KvorumError as error:
                _LOG.warning(
                    "leadership transfer failed: group=%s to=%s: %s", group.name, to, error
                )

    async def close(self) -> None:
        """Stop all replicas."""
        for group in self.all():
            await group.close()
