"""The cluster that a chaos run targets, and the faults that it supports."""

from __future__ import annotations

import asyncio
import enum
import sys
from collections.abc import AsyncIterator, Collection
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final, Self, TypeVar

from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.topology import Member
from kvorum.tools.chaos.faults import disk_full, drives, processes
from kvorum.tools.chaos.faults.clock_skew import ClockOffset
from kvorum.tools.chaos.faults.disk_full import SmallDisk
from kvorum.tools.chaos.faults.drives import LoopDrive
from kvorum.tools.chaos.faults.partition import PartitionProxy
from kvorum.tools.errors import UnsupportedError
from kvorum.tools.local.cluster import LocalCluster, LocalSettings

T = TypeVar("T")

DISK_BYTES: Final = 512 << 20
_DRIVE_SPARE_BYTES: Final = 4 << 30
"""Room on a loop drive for the state, and for the space that a cold tier leaves free."""


class Capability(enum.StrEnum):
    """A kind of control that a scenario needs."""

    SIGNALS = "signals"
    """Pausing and resuming processes."""
    MEMORY = "memory"
    """Writing to a node's memory."""
    CRASHES = "crashes"
    """Keeping nodes killed for a while."""
    RESTARTS = "restarts"
    """Stopping, starting and adding nodes."""
    LINKS = "links"
    """Intercepting traffic between nodes."""
    DISKS = "disks"
    """Giving each node a small disk."""
    DRIVES = "drives"
    """Giving each node a block device for its cold tier."""
    POWER = "power"
    """Keeping each node's state on that device too."""
    CLOCKS = "clocks"
    """Skewing a node's clock."""
    HOSTS = "hosts"
    """Adding a host node in each zone."""


class TargetCluster:
    """A running cluster on this machine.

    Raises:
        UnsupportedError: a node is remote or belongs to another user.
    """

    abilities: frozenset[Capability] = frozenset({Capability.SIGNALS, Capability.MEMORY})

    def __init__(self, file: ClusterFile) -> None:
        self.file, self.map = file, file.map
        for member in self.members:
            if not member.is_loopback:
                raise UnsupportedError(
                    f"{member.name} is at {member.address}", limit="nodes on this machine"
                )
            self.pid(member.name)

    @property
    def members(self) -> tuple[Member, ...]:
        """All nodes."""
        return self.map.members

    @property
    def hosts(self) -> tuple[Member, ...]:
        """The host nodes that a fault can affect, each in a zone of the members."""
        return ()

    def pid(self, name: str) -> int:
        """Return the process of a node."""
        (member,) = (one for one in self.members if one.name == name)
        return processes.server_at(int(member.address.rpartition(":")[2]))

    def crashed(self, names: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Return a context in which some nodes are killed; they are running again after it."""
        raise UnsupportedError(f"cannot kill and restart {', '.join(names)}")

    async def flip(self, name: str, marker: bytes) -> int:
        """Flip a bit of each `marker` in a node's memory; return the count."""
        return await asyncio.to_thread(processes.flip_in_arena, self.pid(name), marker)


class LocalTargetCluster(TargetCluster):
    """A test cluster that is started for the run; a context manager.

    Apart from what `needs` requires, it is like one from `kvorum up`. One node, the victim, gets
    the skewed clock.
    """

    abilities = frozenset(Capability)

    def __init__(self, settings: LocalSettings, needs: frozenset[Capability]) -> None:
        self._needs = needs
        self._stack = ExitStack()
        self._links: PartitionProxy | None = None
        self._disks: dict[str, SmallDisk] = {}
        self._drives: dict[str, LoopDrive] = {}
        self._clock: ClockOffset | None = None
        self._victim = ""
        self.cluster = LocalCluster(replace(settings, wrap=self._wrapped))

    def __enter__(self) -> Self:
        directory = self.cluster.settings.directory
        if directory is None:
            raise UnsupportedError("a test cluster needs a directory")
        with ExitStack() as stack:
            if Capability.LINKS in self._needs:
                self._links = stack.enter_context(PartitionProxy(self._addresses))
            self._disk_stack = stack.enter_context(ExitStack())
            if Capability.CLOCKS in self._needs:
                self._clock = ClockOffset(directory / "clock", create=True)
            stack.enter_context(self.cluster)
            # Added afterwards, so that the members keep their arenas and disks.
            if Capability.HOSTS in self._needs:
                for zone in sorted({member.zone for member in self.cluster.members}):
                    self.cluster.add_host(zone)
            super().__init__(ClusterFile.parse(self.cluster.cluster_file.read_text("utf-8")))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._stack.close()

    @property
    def hosts(self) -> tuple[Member, ...]:
        """See `TargetCluster`."""
        return self.cluster.hosts

    @property
    def victim(self) -> str:
        """The node with the skewed clock."""
        return self._victim

    @property
    def links(self) -> PartitionProxy:
        """The proxies between the nodes."""
        return _require(self._links, Capability.LINKS)

    def disk(self, name: str) -> SmallDisk:
        """Return a node's disk."""
        return _require(self._disks.get(name), Capability.DISKS)

    def drive(self, name: str) -> LoopDrive:
        """Return a node's block device."""
        return _require(self._drives.get(name), Capability.DRIVES)

    @property
    def clock(self) -> ClockOffset:
        """The victim's clock offset."""
        return _require(self._clock, Capability.CLOCKS)

    def pid(self, name: str) -> int:
        """Return the process of a node."""
        pid = self.cluster.process(name).pid
        if pid is None:
            raise UnsupportedError(f"{name} was never started")
        return pid

    @asynccontextmanager
    async def crashed(self, names: Collection[str]) -> AsyncIterator[None]:
        """Kill nodes with SIGKILL, and restart them on exit."""
        await asyncio.gather(*(asyncio.to_thread(self.cluster.kill, name) for name in names))
        yield
        await asyncio.gather(*(asyncio.to_thread(self.cluster.restart, name) for name in names))

    def _addresses(self) -> dict[str, str]:
        return {node.address: node.name for node in (*self.cluster.members, *self.cluster.hosts)}

    def _wrapped(self, name: str, command: list[str]) -> list[str]:
        """Wrap a node's command to enable the required faults."""
        self._victim = self._victim or name
        if self._links is not None:
            command = ["env", *self._links.environment(name), *command]
        if name == self._victim and self._clock is not None:
            runner = [
                sys.executable,
                "-m",
                "kvorum.tools.chaos.faults.clock_skew",
                str(self._clock.path),
            ]
            command = [*runner, *command]
        if Capability.DISKS in self._needs and (directory := self.cluster.settings.directory):
            if name not in self._disks:
                disk = SmallDisk(directory / "disks" / name, DISK_BYTES)
                self._disks[name] = self._disk_stack.enter_context(disk)
            disk = self._disks[name]
            command = [*disk.prefix, *command, f"--state-dir={disk.directory / 'state'}"]
            if self.cluster.settings.disk_bytes:
                command.append(f"--cold-dir={disk.directory / 'cold'}")
        if Capability.DRIVES in self._needs:
            command = self._on_drive(name, command)
        return command

    def _on_drive(self, name: str, command: list[str]) -> list[str]:
        if name not in self._drives:
            size_bytes = 2 * self.cluster.settings.disk_bytes + _DRIVE_SPARE_BYTES
            drive = LoopDrive(self.cluster.directory / "drives" / name, size_bytes)
            self._drives[name] = self._disk_stack.enter_context(drive)
        drive = self._drives[name]
        command = [*drive.prefix, *command, f"--cold-dir={drive.directory / 'cold'}"]
        if Capability.POWER in self._needs:
            command.append(f"--state-dir={drive.directory / 'state'}")
        return command


def _require(thing: T | None, ability: Capability) -> T:
    if thing is None:
        raise UnsupportedError(f"the cluster was started without {ability}")
    return thing


def missing(ability: Capability) -> str:
    """Return why this machine lacks a capability, or "" if it has it."""
    if ability is Capability.DISKS:
        return disk_full.missing()
    if ability is Capability.DRIVES:
        return drives.missing()
    return "" if Path("/proc/self/maps").exists() else "it needs Linux's /proc"
