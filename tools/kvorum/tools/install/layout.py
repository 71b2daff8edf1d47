"""The files and settings that a bundle, or a single host, has on a machine.

Nothing here changes the machine. Each function refuses what does not belong on it.
"""

from __future__ import annotations

import ipaddress
import socket
import ssl
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from kvorum.client.config.environment import LOCAL_PORT
from kvorum.core import limits
from kvorum.core.config.bundle import Bundle, NodeIdentity
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import split_address
from kvorum.node.http.listener import PORT_OFFSET
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import initial_host_token
from kvorum.system import machine_paths
from kvorum.system.local_peers import SOCKET_DIRECTORY
from kvorum.system.machine_paths import ENGINE_DIRECTORY
from kvorum.system.tls_files import TlsMaterial
from kvorum.tools.errors import FileError, UsageError
from kvorum.tools.inputs import read_cluster_file, read_file
from kvorum.tools.install.inventory import HOST_PORT, address_of
from kvorum.tools.install.node_settings import (
    CLUSTER_FILE,
    HOST,
    HOST_TOKEN_FILE,
    MEMBER,
    MachineSettings,
    add_single_host,
)
from kvorum.tools.install.steps import File
from kvorum.tools.install.systemd import USER, installed_unit

CONFIG: Final = machine_paths.CONFIG
ENGINE_BUNDLE: Final = machine_paths.ENGINE_BUNDLE
STATE: Final = Path("/var/lib/kvorum")
CA: Final = CONFIG / "ca.pem"
TMPFILES: Final = Path("/etc/tmpfiles.d/kvorum.conf")
TMPFILES_TEXT: Final = f"d {SOCKET_DIRECTORY} 0755 {USER} {USER}\n"
ENGINE_BUNDLE_COPY: Final = ENGINE_DIRECTORY / ENGINE_BUNDLE.name
ENGINE_TMPFILES: Final = File(
    TMPFILES.with_name("kvorum-engine.conf"),
    f"d {ENGINE_DIRECTORY} 0755 {USER} {USER}\nC {ENGINE_BUNDLE_COPY} - - - - {ENGINE_BUNDLE}\n",
)
NEEDRESTART: Final = File(
    Path("/etc/needrestart/conf.d/kvorum.conf"),
    "# An unattended upgrade would restart all hosts, and lose the KV in their memory.\n"
    "$nrconf{override_rc}{qr(^kvorum\\@)} = 0;\n",
)
METRICS_TOKEN: Final = CONFIG / "metrics.token"
TOKENS: Final = {MEMBER: CONFIG / "peer.token", HOST: CONFIG / HOST_TOKEN_FILE}

_PROBE_S: Final = 2.0
_FOREIGN_ISSUER: Final = frozenset({2, 7, 18, 19, 20, 21})
"""OpenSSL's verification errors for a certificate that no trusted CA has signed."""
_START_AGAIN: Final = (
    f"to reuse the machine, run `kvorum uninstall`, and delete {CONFIG} and {STATE} with their data"
)


@dataclass(slots=True)
class Layout:
    """A machine's nodes, before their sizes are set.

    Attributes:
        files: the credentials.
        has_cluster_file: whether the member starts from the cluster file.
    """

    settings: MachineSettings
    has_hosts: bool
    has_cluster_file: bool
    files: list[File] = field(default_factory=list)


def has_own_tmpfiles() -> bool:
    """Return whether the file that creates the sockets' directory is as it was installed."""
    return TMPFILES.is_file() and TMPFILES.read_bytes() == TMPFILES_TEXT.encode()


def started_path(role: str) -> Path:
    """Return the file with the digest of what a node was last started with."""
    return CONFIG / f".{role}.started"


def is_single_host() -> bool:
    """Return whether `--single` has installed this machine."""
    return not CA.exists() and installed_unit(HOST) is not None


def of_machine(engine_user: str) -> Layout:
    """Return the nodes that a bundle has installed, with the credentials that they have."""
    settings = MachineSettings.read(CONFIG)
    units = {role: text for role in (MEMBER, HOST) if (text := installed_unit(role))}
    if not units:
        raise UsageError("nothing is installed: pass a BUNDLE or --single", field="BUNDLE")
    for role in units:
        if "name" not in settings.stored.get(role, {}):
            raise FileError(
                f"{settings.path(role)} has lost its settings", hint="pass this machine's bundle"
            )
        settings.add(role, {}, {})
    has_hosts = HOST in units or "directory_max" in settings.values[MEMBER]
    layout = Layout(settings, has_hosts, has_cluster_file="--cluster=" in units.get(MEMBER, ""))
    if HOST in units and has_engine_bundle(settings.values[HOST]["name"]):
        text = read_file(ENGINE_BUNDLE, "BUNDLE", limits.PEM_FILE_BYTES_MAX)
        layout.files += _engine_files(text, engine_user)
    return layout


def _engine_files(text: str, user: str) -> list[File]:
    return [File(path, text, user) for path in (ENGINE_BUNDLE, ENGINE_BUNDLE_COPY)]


def of_single_host() -> Layout:
    """Return a member and a host node on loopback, with the secrets that they already have."""
    if CA.exists():
        raise UsageError("this machine belongs to a cluster", field="--single", hint=_START_AGAIN)
    settings = MachineSettings.read(CONFIG)
    stored = [settings.stored.get(role, {}).get("address") for role in (MEMBER, HOST)]
    ports = [split_address(one)[1] for one in stored] if all(stored) else [LOCAL_PORT, HOST_PORT]
    cluster = add_single_host(settings, STATE, *ports)
    for role, values in settings.stored.items():
        for key in ("name", "state_dir"):
            if values.get(key) not in (None, settings.values[role][key]):
                raise UsageError(
                    f"{settings.path(role)} is not that of a single host: its {key} differs",
                    field="--single",
                    hint=_START_AGAIN,
                )
    for role, port in zip((MEMBER, HOST), ports, strict=True):
        # Without this setting a node avoids a taken port, and its readiness could not be probed.
        settings.values[role].setdefault("http_listen", f"127.0.0.1:{port + PORT_OFFSET}")
    settings.values[HOST].setdefault("unix_dir", str(SOCKET_DIRECTORY))
    layout = Layout(settings, has_hosts=True, has_cluster_file=True)
    if (path := CONFIG / CLUSTER_FILE).exists():
        cluster = read_cluster_file(path)
    elif _has_files(STATE / MEMBER):
        raise FileError(f"{STATE} has a member's state, but {path} is missing", hint=_START_AGAIN)
    else:
        layout.files.append(File(path, cluster.render(), USER))
    if not TOKENS[HOST].exists():
        layout.files.append(File(TOKENS[HOST], f"{initial_host_token(cluster)}\n", USER))
    return layout


def of_bundle(bundle: Bundle, engine_user: str, *, checks_address: bool) -> Layout:
    """Return the nodes of a bundle.

    Raises:
        UsageError: it has expired, or is for a client, another cluster or another machine.
    """
    nodes = {role: node for role, node in ((MEMBER, bundle.member), (HOST, bundle.host)) if node}
    if not nodes:
        raise UsageError(
            "this is the bundle of a client, which has nothing to install",
            field="BUNDLE",
            hint="name it in KVORUM_BUNDLE; those of machines are in bundles/",
        )
    settings = MachineSettings.read(CONFIG)
    _check_cluster(bundle)
    _check_names(nodes, settings)
    has_cluster_file = bool(bundle.member and bundle.member.cluster_file)
    layout = Layout(settings, bundle.has_hosts, has_cluster_file)
    # The CA comes first, because a node adopts a new certificate only if that verifies.
    layout.files += [File(CA, bundle.ca), File(METRICS_TOKEN, f"{bundle.metrics_token}\n", USER)]
    for role, node in nodes.items():
        _check_certificate(bundle, node)
        if checks_address and "name" not in settings.stored.get(role, {}):
            _check_address(node)
        _add_node(layout, role, node, bundle)
    if checks_address and not CA.exists():
        _check_members(bundle)
    if bundle.client:
        host = bundle.host.name if bundle.host else ""
        layout.files += _engine_files(bundle.for_client().render(), engine_user)
        if ENGINE_BUNDLE.exists() and not has_engine_bundle(host):
            raise FileError(
                f"{ENGINE_BUNDLE} exists, and is not this machine's", hint="move it away"
            )
    if not CA.exists():
        _check_unused(layout.files)
    return layout


def has_engine_bundle(host: str) -> bool:
    """Return whether the engines' bundle is that of a host, and not one that a user put there."""
    from cryptography import x509  # noqa: PLC0415  # slow to load

    try:
        client = Bundle.parse(ENGINE_BUNDLE.read_bytes(), "BUNDLE").client
        certificate = x509.load_pem_x509_certificate(client.cert.encode() if client else b"")
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (FileNotFoundError, InvalidArgumentError, ValueError, x509.ExtensionNotFound):
        return False
    return x509.UniformResourceIdentifier(f"urn:kvorum:client:{host}") in names


def _check_unused(files: list[File]) -> None:
    """Without a CA to compare, credentials that exist may be those of another cluster."""
    for file in files:
        if file.path.exists() and file.path.read_bytes() != file.text.encode():
            raise FileError(
                f"{file.path} exists, and may be of another cluster",
                hint=f"if it is of the same one, copy its ca.pem to {CA}; {_START_AGAIN}",
            )


def _add_node(layout: Layout, role: str, node: NodeIdentity, bundle: Bundle) -> None:
    cert, key = CONFIG / f"{role}.pem", CONFIG / f"{role}.key"
    layout.files += [File(key, node.key, USER), File(cert, node.cert)]
    machine, port = split_address(node.address)
    stored = layout.settings.stored.get(role, {})
    if role == HOST and "address" in stored:  # one that was set up by hand has another port
        port = split_address(stored["address"], "address")[1]
    identity: dict[str, Any] = {
        "name": node.name,
        "address": address_of(machine, port),
        "tls_ca": str(CA),
        "tls_cert": str(cert),
        "tls_key": str(key),
        "metrics_token_file": str(METRICS_TOKEN),
    }
    if node.cluster_file:
        layout.files.append(File(CONFIG / CLUSTER_FILE, node.cluster_file, USER))
    else:
        layout.files.append(File(TOKENS[role], f"{node.token}\n", USER))
        identity["join"] = ",".join(bundle.endpoints)
        identity["host_token_file" if role == HOST else "peer_token_file"] = str(TOKENS[role])
        if node.zone:
            identity["zone"] = node.zone
        if role == MEMBER:
            identity["shard"] = node.shard
    anywhere = _any_address(machine)
    defaults: dict[str, Any] = {
        "listen": address_of(anywhere, port),
        "bulk_port": port + 1,
        "http_listen": address_of(anywhere, port + PORT_OFFSET),
        "state_dir": str(STATE / role),
    }
    if role == HOST:
        defaults["unix_dir"] = str(SOCKET_DIRECTORY)
    layout.settings.add(role, identity, defaults)


def _check_cluster(bundle: Bundle) -> None:
    """A cluster is identified by its CA. While that is replaced, `ca.pem` has both."""
    from cryptography import x509  # noqa: PLC0415  # slow to load

    cluster_path = CONFIG / CLUSTER_FILE
    if not CA.exists():
        if cluster_path.exists():
            raise UsageError("this machine is a single host", field="BUNDLE", hint=_START_AGAIN)
        return
    try:
        text = read_file(CA, "BUNDLE", limits.PEM_FILE_BYTES_MAX)
        installed = x509.load_pem_x509_certificates(text.encode())
    except ValueError:
        hint = "delete it, if the bundle is from the same cluster"
        raise FileError(f"{CA} is not a PEM certificate", hint=hint) from None
    if set(installed).isdisjoint(x509.load_pem_x509_certificates(bundle.ca.encode())):
        raise UsageError(
            f"the bundle is from another cluster: it has no CA of {CA}",
            field="BUNDLE",
            hint=f"if only the CA was replaced, copy its ca.pem there first; {_START_AGAIN}",
        )
    if bundle.member and bundle.member.cluster_file and cluster_path.exists():
        new, old = ClusterFile.parse(bundle.member.cluster_file), read_cluster_file(cluster_path)
        if new.key_secret != old.key_secret:
            raise UsageError(
                f"the bundle is from another cluster: {cluster_path} has another key_secret",
                field="BUNDLE",
                hint=_START_AGAIN,
            )
        if new.map.epoch != old.map.epoch and _has_files(STATE / MEMBER):
            raise UsageError(
                "the bundle is from another cluster, which a recovery has created or replaced",
                field="BUNDLE",
                hint=f"to join it, stop kvorum@{MEMBER} and move {STATE / MEMBER} away",
            )


def _check_members(bundle: Bundle) -> None:
    """A new machine has no CA to compare, but members that already run show theirs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=bundle.ca)
    context.check_hostname = False  # only the issuer matters here
    context.set_alpn_protocols(["h2"])
    for endpoint in bundle.endpoints:
        try:
            with socket.create_connection(split_address(endpoint), _PROBE_S) as connection:
                context.wrap_socket(connection).close()
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in _FOREIGN_ISSUER:
                raise UsageError(
                    f"the bundle is from another cluster than the member that runs at {endpoint}",
                    field="BUNDLE",
                    hint="install a bundle of that cluster, or uninstall its members first",
                ) from None
        except OSError:
            continue  # machines are installed in any order


def _check_names(nodes: dict[str, NodeIdentity], settings: MachineSettings) -> None:
    names = " and ".join(node.name for node in nodes.values())
    for role, stored in settings.stored.items():
        name = stored.get("name")
        if name and (role not in nodes or nodes[role].name != name):
            raise UsageError(
                f"the bundle is for {names}, but this machine has {name}",
                field="BUNDLE",
                hint=f"install this machine's bundle; {_START_AGAIN}",
            )


def _check_certificate(bundle: Bundle, node: NodeIdentity) -> None:
    from cryptography import x509  # noqa: PLC0415  # slow to load

    material = TlsMaterial(bundle.ca.encode(), node.cert.encode(), node.key.encode())
    if defect := material.defect():
        raise UsageError(f"the bundle is damaged: {defect}", field="BUNDLE")
    certificate = x509.load_pem_x509_certificates(node.cert.encode())[0]
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if datetime.now(UTC) >= end:
        raise UsageError(
            f"the bundle has expired: the certificate of {node.name} ended at {end:%F %R} UTC",
            field="BUNDLE",
            hint="run `kvorum certs renew`, and install the new bundle",
        )
    if datetime.now(UTC) < start:
        raise UsageError(
            f"the certificate of {node.name} is not valid before {start:%F %R} UTC",
            field="BUNDLE",
            hint="check this machine's clock",
        )


def _check_address(node: NodeIdentity) -> None:
    """Only an address of this machine can be bound."""
    machine, _ = split_address(node.address)
    addresses = _resolve(machine)
    for address in addresses:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            with socket.socket(family) as probe:
                probe.bind((address, 0))
        except OSError:
            continue
        return
    reason = f"has no address {', '.join(addresses)}" if addresses else "cannot resolve that name"
    raise UsageError(
        f"the bundle is for {machine}, but this machine {reason}",
        field="BUNDLE",
        hint="install this machine's bundle; behind NAT, pass --skip-address-check",
    )


def _resolve(machine: str) -> list[str]:
    try:
        found = socket.getaddrinfo(machine, None, type=socket.SOCK_STREAM)
    except OSError:
        return []
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


def _any_address(machine: str) -> str:
    """Return the address on which a node accepts connections to its machine."""
    addresses = [ipaddress.ip_address(one) for one in _resolve(machine)]
    has_only_ipv6 = addresses and all(one.version == 6 for one in addresses)
    return "::" if has_only_ipv6 else "0.0.0.0"  # noqa: S104  # all connections use mutual TLS


def _has_files(directory: Path) -> bool:
    return directory.is_dir() and any(directory.iterdir())
