"""The nodes that a directory of `kvorum init` has beside those of its cluster file."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, Self

import msgspec
import tomli_w

from kvorum.core import limits
from kvorum.core.config.bundle import Bundle
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.documents import parse_toml
from kvorum.core.parsing.values import parse_host, split_address, split_list
from kvorum.core.validation import check_name
from kvorum.placement.topology import Member
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.inputs import read_file

FILE: Final = "machines.toml"
BUNDLES: Final = "bundles"
HOST_PORT: Final = 7421
"""Of a host node. It is clear of the ports of a member on the same machine."""


class Node(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A host node or a member. A host node's zone is optional."""

    name: str
    address: str
    zone: str = ""
    shard: int = 0

    def __post_init__(self) -> None:
        check_name(self.name, "name")
        split_address(self.address, "address")

    @classmethod
    def of(cls, member: Member) -> Self:
        """Describe a member."""
        return cls(member.name, member.address, member.zone, member.shard)

    @property
    def machine(self) -> str:
        """Its DNS name or IP address."""
        return machine_name(split_address(self.address)[0])

    def moved_to(self, machine: str) -> Self:
        """Return the node with the same port on another machine."""
        address = address_of(machine, split_address(self.address)[1])
        return msgspec.structs.replace(self, address=address)


class Inventory(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The host nodes, and the members that join the cluster later."""

    hosts: tuple[Node, ...] = ()
    members: tuple[Node, ...] = ()

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read a directory's inventory. Without its file, the bundles give it.

        Raises:
            FileError: it is invalid, or lacks a node that has a bundle.
        """
        path, bundled = directory / FILE, cls._in_bundles(directory)
        if not path.exists():
            return bundled
        values = parse_toml(read_file(path, "DIRECTORY"), str(path), "DIRECTORY")
        try:
            inventory = msgspec.convert(values, cls)
        except (msgspec.ValidationError, InvalidArgumentError) as error:
            raise FileError(f"{path} is invalid: {error}", field="DIRECTORY") from error
        listed = {node.name for node in (*inventory.hosts, *inventory.members)}
        if lost := [x.name for x in (*bundled.hosts, *bundled.members) if x.name not in listed]:
            raise FileError(
                f"{path} lacks {', '.join(lost)}, although {directory / BUNDLES} has them",
                field="DIRECTORY",
                hint="delete the file to have it rebuilt from the bundles; `kvorum machines "
                "remove` removes a machine",
            )
        return inventory

    @classmethod
    def _in_bundles(cls, directory: Path) -> Self:
        hosts, members = [], []
        for path in sorted((directory / BUNDLES).glob("*.bundle")):
            try:
                text = read_file(path, "DIRECTORY", limits.PEM_FILE_BYTES_MAX)
                bundle = Bundle.parse(text.encode(), "DIRECTORY")
            except (FileError, InvalidArgumentError):
                continue  # it is about to be written again
            if host := bundle.host:
                hosts.append(Node(host.name, host.address, host.zone))
            if (member := bundle.member) and not member.cluster_file:
                members.append(Node(member.name, member.address, member.zone, member.shard))
        return cls(tuple(hosts), tuple(members))

    def render(self) -> str:
        """Return the text of its file."""
        return tomli_w.dumps(msgspec.to_builtins(self))


def parse_member(text: str) -> Member:
    """Parse the value of `--member`."""
    match split_list(text):
        case (name, zone, shard, address) if shard.isdecimal() and len(shard) < 10:
            return Member(name, zone, int(shard), address)
        case _:
            raise UsageError(
                f"invalid member {shown(text)}", field="--member", limit="NAME,ZONE,SHARD,HOST:PORT"
            )


def parse_gpu_hosts(texts: Sequence[str]) -> tuple[str, ...]:
    """Return the distinct machines that `--gpu-host` lists."""
    hosts = (parse_host(host, "--gpu-host") for text in texts for host in split_list(text))
    return tuple(dict.fromkeys(map(machine_name, hosts)))


def machine_name(host: str) -> str:
    """Return the one spelling of a DNS name or an IP address that is compared."""
    return host.lower().removesuffix(".")


def address_of(machine: str, port: int | str) -> str:
    """Return host:port, with brackets around an IPv6 address."""
    return f"[{machine}]:{port}" if ":" in machine else f"{machine}:{port}"


def host_name(machine: str, taken: Collection[str]) -> str:
    """Return a name for a machine's host node: the first label of its DNS name, if that is free."""
    whole = "host-" + machine.replace(".", "-").replace(":", "-")
    try:
        ipaddress.ip_address(machine)
    except ValueError:
        label = machine.partition(".")[0]
        return whole if label in taken else label
    return whole
