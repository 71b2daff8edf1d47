"""Writes the bundles of a directory of `kvorum init`, from its other files.

    bundles/NAME.bundle   a machine: its member, its host node and the first tenant's engines
    clients/NAME.bundle   the tenant NAME; that of `admin` has the admin and first tenant's tokens

They are written again after every change of the certificates or the tokens.
Like `kvorum.tools.authority`, this module loads `cryptography`.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from kvorum.core import limits
from kvorum.core.config.bundle import Bundle, ClientIdentity, NodeIdentity
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.values import parse_token
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.placement.credentials import initial_host_token
from kvorum.tools.authority import CLIENTS, NODES, Authority, expiry_s, write_files
from kvorum.tools.errors import FileError, NotFoundError, UsageError
from kvorum.tools.inputs import read_file
from kvorum.tools.install import inventory
from kvorum.tools.install.inventory import Inventory, Node

ADMIN: Final = "admin"
_NAMES_SHOWN_MAX: Final = 12
_METRICS_TOKEN: Final = "metrics.token"  # noqa: S105  # a file name


def token_file(principal: str) -> str:
    """Return the file of a tenant's or a role's token, relative to the directory."""
    is_role = principal.startswith("@")
    return f"{principal[1:]}.token" if is_role else f"tenants/{principal}.token"


def find_directory(files: Iterable[Path], operator_token: str | None) -> Path | None:
    """Return the directory of `kvorum init` that has one of `files`, if it has the CA's key.

    It must also have the operator's token, because a CA may sign for several clusters.
    """
    for directory in (parent for file in files for parent in file.absolute().parents[:2]):
        try:
            has_ca = (directory / "ca.key").exists()
            if has_ca and Bundles(directory).has_token(operator_token):
                return directory
        except (OSError, FileError, InvalidArgumentError):
            continue  # it is only a CA, or another user's
    return None


class Bundles:
    """The bundles of a directory that has a cluster file."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cluster_text = self._read("cluster.toml")
        self._cluster = ClusterFile.parse(self._cluster_text)
        self._inventory = Inventory.read(directory)

    def add_host(self, machine: str, name: str, zone: str, lifetime_s: float) -> Node:
        """Add the host node of a machine, with certificates for it and for its engines.

        Adding it again changes nothing. An empty `name` is derived from the machine's.
        """
        hosts = self._inventory.hosts
        known = next((host for host in hosts if host.machine == machine), None)
        if known and name and name != known.name:
            raise UsageError(f"{machine} already has the host node {known.name}", field="--node")
        if known:
            node = replace(known, zone=zone or known.zone)
        else:
            node = self._new_host(machine, name, zone, replaced="")
        self._check_machine(machine)
        self._issue(node, lifetime_s)
        self.add_client(node.name, lifetime_s)
        hosts = tuple(node if host is known else host for host in hosts)
        self._record(replace(self._inventory, hosts=hosts if known else (*hosts, node)))
        return node

    def replace_machine(self, old: str, new: str, lifetime_s: float) -> list[Node]:
        """Move a machine's nodes to `new`, or keep their addresses, and give them new keys.

        A member keeps its name, by which the consensus groups know it.
        """
        nodes, known = self._nodes_on(old), self._inventory
        new = new or nodes[0].machine
        if set(nodes) & set(known.hosts):
            self._check_machine(new)
        if new != nodes[0].machine and any(node.machine == new for node in self._nodes()):
            raise UsageError(f"{new} already has a node", field="NEW")
        moved = {node: node.moved_to(new) for node in nodes}
        for node in set(nodes) & set(known.hosts):
            if node.machine != new:
                moved[node] = self._new_host(new, "", node.zone, replaced=node.name)
        text = self._cluster_text  # it is edited, because it may have the operator's comments
        for node, successor in moved.items():
            text = re.sub(rf"""(["']){re.escape(node.address)}\1""", f'"{successor.address}"', text)
        cluster = ClusterFile.parse(text)

        for node, successor in moved.items():
            self._discard(node)
            self._issue(successor, lifetime_s)
            if node in known.hosts:
                self.add_client(successor.name, lifetime_s)
        if cluster != self._cluster:
            self._cluster, self._cluster_text = cluster, text
            write_files({self._directory / "cluster.toml": text.encode()}, replace=True)
        hosts = tuple(moved.get(node, node) for node in known.hosts)
        self._record(Inventory(hosts, tuple(moved.get(node, node) for node in known.members)))
        return list(moved.values())

    def remove_machine(self, machine: str) -> list[Node]:
        """Forget a machine's nodes, with their certificates and their bundle."""
        nodes, known = self._nodes_on(machine), self._inventory
        for node in set(nodes) - {*known.hosts, *known.members}:
            raise UsageError(
                f"{node.machine} has the founding member {node.name}, which the cluster needs",
                field="MACHINE",
                hint="move it to another machine with `kvorum machines replace`",
            )
        for node in nodes:
            self._discard(node)
        hosts = tuple(node for node in known.hosts if node not in nodes)
        self._record(Inventory(hosts, tuple(node for node in known.members if node not in nodes)))
        return nodes

    def add_member(self, node: Node, lifetime_s: float) -> None:
        """Add a member that is not in the cluster file. Adding it again changes nothing."""
        if node in self._inventory.members:
            return
        if node.name in {other.name for other in self._nodes()}:
            raise UsageError(f"the name {node.name} is already in use", field="--member")
        if node.zone not in (zones := self._cluster.map.zones):
            raise UsageError(f"unknown zone {node.zone}", field="--member", limit=", ".join(zones))
        self._issue(node, lifetime_s)
        self._record(replace(self._inventory, members=(*self._inventory.members, node)))

    def add_client(self, name: str, lifetime_s: float) -> None:
        """Issue a client's certificate, unless it has one."""
        if not (self._directory / CLIENTS / f"{name}.pem").exists():
            Authority(self._directory).issue_client(name, lifetime_s)

    def is_tenant(self, name: str) -> bool:
        """Return whether the directory has the token of such a tenant."""
        return bool(self._token(token_file(name)))

    def has_token(self, token: str | None) -> bool:
        """Return whether `token` is the directory's admin or peer token."""
        in_files = map(self._token, ("admin.token", "peer.token"))
        known = (*in_files, self._cluster.admin_token, self._cluster.peer_token)
        return bool(token) and token in known

    def check_tenant(self, name: str) -> None:
        """Refuse a tenant whose bundle would be that of the operator or of a host's engines."""
        if name in {ADMIN, *(host.name for host in self._inventory.hosts)}:
            owner = "the operator" if name == ADMIN else "a GPU host"
            raise UsageError(f"the name {name} belongs to the bundle of {owner}", field="NAME")

    def check_client(self, name: str) -> None:
        """Refuse a client without a token where that could be, or be taken for, `default`."""
        if self._first_tenant() == DEFAULT_TENANT and not self.is_tenant(name):
            raise UsageError(
                f"{self._directory / token_file(name)} does not exist, so the bundle would have no "
                "token",
                field="--client",
                hint=f"`kvorum tenant add {name}` writes the bundle of a new team. The first team "
                f"uses {CLIENTS}/{DEFAULT_TENANT}.bundle, which `kvorum tenant rotate "
                f"{DEFAULT_TENANT}` writes if it is missing",
            )

    def write(self) -> dict[Path, Bundle]:
        """Write and return all bundles whose certificates and keys are in the directory."""
        if not (self._directory / _METRICS_TOKEN).exists():
            token = f"{secrets.token_hex(24)}\n".encode()
            write_files({self._directory / _METRICS_TOKEN: token}, replace=False)
        base = Bundle(
            cluster=self._cluster.map.cluster,
            endpoints=tuple(member.address for member in self._cluster.map.shard_members(0)),
            ca=self._read("ca.pem"),
        )
        bundles = dict([*self._of_machines(base), *self._of_clients(base)])
        write_files({path: one.render().encode() for path, one in bundles.items()}, replace=True)
        for bundle in bundles.values():
            if bundle.member and bundle.host:  # the member may have had a bundle of its own
                self._machine_path(bundle.member.name).unlink(missing_ok=True)
        return bundles

    def _of_machines(self, base: Bundle) -> Iterator[tuple[Path, Bundle]]:
        cluster, hosts = self._cluster, self._inventory.hosts
        base = replace(base, has_hosts=bool(hosts), metrics_token=self._token(_METRICS_TOKEN))
        host_token = self._token("host.token") or initial_host_token(cluster)
        members = [node for node in self._members() if self._has_key(NODES, node.name)]
        for host in hosts:
            if not self._has_key(NODES, host.name):
                continue
            bundle = replace(base, host=self._node(host, token=host_token))
            if self._has_key(CLIENTS, host.name) and self._first_tenant():
                bundle = replace(bundle, client=self._client(host.name, self._first_token()))
            if member := next((one for one in members if one.machine == host.machine), None):
                members.remove(member)
                bundle = replace(bundle, member=self._member(member))
            yield self._machine_path(host.name), bundle
        for member in members:
            yield self._machine_path(member.name), replace(base, member=self._member(member))

    def _of_clients(self, base: Bundle) -> Iterator[tuple[Path, Bundle]]:
        engines = {host.name for host in self._inventory.hosts}
        for path in sorted((self._directory / CLIENTS).glob("*.pem")):
            name = path.stem
            if name in engines or not self._has_key(CLIENTS, name):
                continue
            client = self._client(name, self._token(token_file(name)))
            if name == ADMIN:
                client = replace(
                    client,
                    token=client.token or self._first_token(),
                    admin_token=self._token("admin.token") or self._cluster.admin_token,
                )
            yield path.with_suffix(".bundle"), replace(base, client=client)

    def _member(self, node: Node) -> NodeIdentity:
        if node in self._inventory.members:
            return self._node(node, token=self._token("peer.token") or self._cluster.peer_token)
        return replace(self._node(node), cluster_file=self._cluster_text)

    def _node(self, node: Node, token: str = "") -> NodeIdentity:
        return NodeIdentity(
            name=node.name,
            address=node.address,
            zone=node.zone,
            shard=node.shard,
            cert=self._read(f"{NODES}/{node.name}.pem"),
            key=self._read(f"{NODES}/{node.name}.key"),
            token=token,
        )

    def _client(self, name: str, token: str) -> ClientIdentity:
        cert, key = (self._read(f"{CLIENTS}/{name}.{suffix}") for suffix in ("pem", "key"))
        expires_s = expiry_s(self._directory / CLIENTS / f"{name}.pem")
        return ClientIdentity(cert=cert, key=key, token=token, expires_s=expires_s)

    def _first_tenant(self) -> str:
        """Return the tenant that the cluster began with; empty if it began with several."""
        names = [tenant.name for tenant in self._cluster.tenants] or [DEFAULT_TENANT]
        return names[0] if len(names) == 1 else ""

    def _first_token(self) -> str:
        name = self._first_tenant()
        return self._token(token_file(name)) if name else ""

    def _new_host(self, machine: str, name: str, zone: str, *, replaced: str) -> Node:
        taken = {ADMIN, *(node.name for node in self._nodes())} - {replaced}
        taken |= {tenant.name for tenant in self._cluster.tenants}
        taken |= {path.stem for path in self._directory.glob("tenants/*.token")}
        name = name or inventory.host_name(machine, taken)
        if name in taken:
            raise UsageError(f"the name {name} is already in use", field="--node")
        return Node(name, inventory.address_of(machine, inventory.HOST_PORT), zone)

    def _check_machine(self, machine: str) -> None:
        if machine in {member.name for member in self._members()}:
            raise UsageError(
                f"{machine} is also the name of a member, so its host node could pose as that",
                field="--gpu-host",
                hint="give the machine's full DNS name",
            )

    def _nodes_on(self, wanted: str) -> list[Node]:
        """Return the nodes of the machine that has this name, or a node of this name."""
        nodes = self._nodes()
        machine = next(
            (x.machine for x in nodes if x.name == wanted), inventory.machine_name(wanted)
        )
        if found := [node for node in nodes if node.machine == machine]:
            return found
        listed = ", ".join(sorted({node.machine for node in nodes})[:_NAMES_SHOWN_MAX])
        raise NotFoundError(f"{self._directory} has no machine {shown(wanted)}, only {listed}")

    def _discard(self, node: Node) -> None:
        authority = Authority(self._directory)
        authority.discard(NODES, node.name)
        if node in self._inventory.hosts:
            authority.discard(CLIENTS, node.name)
        self._machine_path(node.name).unlink(missing_ok=True)

    def _issue(self, node: Node, lifetime_s: float) -> None:
        """Issue a node's certificate, unless it has one for its machine."""
        authority = Authority(self._directory)
        if not authority.covers(node.name, node.machine):
            authority.issue_node(node.name, [node.machine], lifetime_s)

    def _record(self, changed: Inventory) -> None:
        write_files({self._directory / inventory.FILE: changed.render().encode()}, replace=True)
        self._inventory = changed

    def _members(self) -> list[Node]:
        return [*map(Node.of, self._cluster.map.members), *self._inventory.members]

    def _nodes(self) -> list[Node]:
        return [*self._members(), *self._inventory.hosts]

    def _machine_path(self, name: str) -> Path:
        return self._directory / inventory.BUNDLES / f"{name}.bundle"

    def _has_key(self, folder: str, name: str) -> bool:
        return all((self._directory / folder / f"{name}.{end}").exists() for end in ("pem", "key"))

    def _token(self, name: str) -> str:
        exists = (self._directory / name).exists()
        return parse_token(self._read(name), name) if exists else ""

    def _read(self, name: str) -> str:
        return read_file(self._directory / name, "DIRECTORY", limits.PEM_FILE_BYTES_MAX)
