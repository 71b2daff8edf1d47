"""ChaosCluster: real nodes with mutual TLS, each zone on its own host, each with its own disk."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import trustme

from kvorum.client import Tls
from kvorum.core.keys import SECRET_BYTES
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import initial_host_token
from kvorum.placement.topology import Member
from kvorum.tools.local.node_process import NodeProcess
from tests.chaos.network import Network
from tests.chaos.shim import Shim, compile_shim

ZONES: Final = ("a", "b", "c")
START_S: Final = 60.0
_MIB: Final = 1 << 20
_DISK_BYTES: Final = 512 * _MIB
_PAYLOAD_BYTES: Final = 256 * _MIB
_COLD_BYTES: Final = 384 * _MIB
_HOST_ARENA_BYTES: Final = 4 * _MIB
"""Less than the prompts that are in use, so that hits also come from the drive."""
_LOG_BYTES: Final = 4 * _MIB
_SMALL_RECORDS: Final = Path(__file__).with_name("small_records")
_PORT: Final = 7_411


@dataclass(frozen=True, slots=True)
class Host:
    """One node: its identity, process, disk and fault shim."""

    member: Member
    process: NodeProcess
    disk: Path
    shim: Shim


class ChaosCluster:
    """Three zones, as a context manager.

    Args:
        folder: the directory for all files.
        network: the hosts.
        shards: nodes of each zone.
        host_nodes: names of host nodes, each of which has its own host in `network`.
    """

    def __init__(
        self, folder: Path, network: Network, shards: int = 1, host_nodes: Sequence[str] = ()
    ) -> None:
        self._folder = folder
        self._network = network
        self._file = self._cluster_file(shards)
        authority = trustme.CA()
        authority.cert_pem.write_to_path(folder / "ca.pem")
        self.tls = self._certify(authority, "clients", "clients.example.org")
        library = compile_shim(folder)
        self.hosts = {
            member.name: self._host(member, authority, library) for member in self._file.map.members
        }
        seats = [
            Member(name, ZONES[0], 0, f"{network.address(name)}:{_PORT}") for name in host_nodes
        ]
        self.host_nodes = [self._host(seat, authority, library) for seat in seats]

    @property
    def endpoints(self) -> tuple[str, ...]:
        """host:port of every node."""
        return tuple(host.member.address for host in self.hosts.values())

    @property
    def nodes(self) -> list[Host]:
        """The members, and then the host nodes."""
        return [*self.hosts.values(), *self.host_nodes]

    def of_zone(self, zone: str) -> list[Host]:
        """Return the nodes of a zone."""
        return [host for host in self.hosts.values() if host.member.zone == zone]

    def __enter__(self) -> Self:
        try:
            for host in self.nodes:
                host.disk.mkdir(parents=True)
                _mount(host.disk)
            restart(list(self.hosts.values()))
            restart(self.host_nodes)
        except BaseException:
            self._end()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._end()

    def _end(self) -> None:
        for host in self.nodes:
            host.process.kill()
            if host.disk.is_mount():
                subprocess.run(["umount", str(host.disk)], check=True, timeout=START_S)

    def _cluster_file(self, shards: int) -> ClusterFile:
        file = ClusterFile.local(
            len(ZONES), shards, range(_PORT, _PORT + len(ZONES) * shards),
            key_secret=secrets.token_bytes(SECRET_BYTES),
            peer_token=secrets.token_urlsafe(32), admin_token=secrets.token_urlsafe(32),
        )  # fmt: skip
        members = tuple(
            replace(one, address=f"{self._network.address(one.zone)}:{one.address.split(':')[1]}")
            for one in file.map.members
        )
        return replace(file, map=replace(file.map, members=members))

    def _host(self, member: Member, authority: trustme.CA, library: Path) -> Host:
        disk = self._folder / "disks" / member.name
        shim = Shim(library, self._folder / f"{member.name}.faults")
        self._certify(authority, member.name, member.address.split(":")[0], member.name)
        flags = {
            "name": member.name, "state-dir": disk, "drain-s": 2,
            "parent-pid": os.getpid(), "log-bytes-max": _LOG_BYTES,
            "tls-ca": self._folder / "ca.pem",
            "tls-cert": self._folder / f"{member.name}.pem",
            "tls-key": self._folder / f"{member.name}.key",
        }  # fmt: skip
        if self._file.map.has_member(member.name):
            kind, machine = "node", member.zone
            flags |= self._member_flags()
        else:
            kind, machine = "host", member.name
            flags |= self._host_node_flags(member, disk)
        command = [*self._network.command(machine), "env", *shim.environment]
        command += [f"PYTHONPATH={_SMALL_RECORDS}", sys.executable, "-m", "kvorum.cli.main", kind]
        command += [f"--{name}={value}" for name, value in flags.items()]
        log = self._folder / f"{member.name}.log"
        return Host(member, NodeProcess(member.name, command, log), disk, shim)

    def _member_flags(self) -> dict[str, object]:
        path = self._folder / "cluster.toml"
        path.write_text(self._file.render(), encoding="utf-8")
        return {"cluster": path, "memory": 64 * _MIB, "payload-max": _PAYLOAD_BYTES}

    def _host_node_flags(self, seat: Member, disk: Path) -> dict[str, object]:
        path = self._folder / "host.token"
        path.write_text(initial_host_token(self._file), encoding="utf-8")
        return {
            "join": ",".join(self.endpoints), "host-token-file": path,
            "zone": seat.zone, "address": seat.address, "memory": _HOST_ARENA_BYTES,
            "cold-dir": disk / "cold", "cold-max": _COLD_BYTES,
        }  # fmt: skip

    def _certify(self, authority: trustme.CA, name: str, *identities: str) -> Tls:
        leaf = authority.issue_cert(*identities)
        chain = b"".join(blob.bytes() for blob in leaf.cert_chain_pems)
        (self._folder / f"{name}.pem").write_bytes(chain)
        leaf.private_key_pem.write_to_path(self._folder / f"{name}.key")
        ca = authority.cert_pem.bytes()
        return Tls(ca=ca, cert=chain, key=leaf.private_key_pem.bytes())


def restart(hosts: Sequence[Host]) -> None:
    """Start the nodes that are down, and wait until all of them serve."""
    for host in hosts:
        if not host.process.running:
            host.process.start()
    for host in hosts:
        host.process.wait_ready(time.monotonic() + START_S)


def _mount(folder: Path) -> None:
    command = ["mount", "-t", "tmpfs", "-o", f"size={_DISK_BYTES}", "kvorum", str(folder)]
    subprocess.run(command, check=True, timeout=START_S)
