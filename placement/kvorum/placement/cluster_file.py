"""The cluster file: the TOML configuration from which all members bootstrap a cluster.

Its digest identifies the cluster from then on. Its secrets (`key_secret` and the two tokens) appear
in no error message or `repr`.
"""

from __future__ import annotations

import hashlib
import re
import string
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self, TypeVar

import tomli_w
from msgspec import Struct, structs

from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.config.zone_prices import ZonePrices
from kvorum.core.errors import InvalidArgumentError, TooLargeError
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import SECRET_BYTES
from kvorum.placement import canonical_encoding
from kvorum.placement.cluster_file_schema import FORMAT, ClusterDocument, errors_at, parse_document
from kvorum.placement.slots import SlotMap, SlotRun
from kvorum.placement.tenancy import NamespaceSpec, Tenant
from kvorum.placement.topology import ClusterMap, Member

DEFAULT_TENANT: Final = "default"
_RowT = TypeVar("_RowT")
_MAGIC: Final = b"kvorum.cluster-file.v1\0"
_TOKEN: Final = re.compile(r"[!-~]+", re.ASCII)
_HEX_SECRET: Final = re.compile(r"[0-9a-fA-F]{64}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ClusterFile:
    """One cluster's members, secrets, tenants and initial namespaces.

    Attributes:
        map: members and slots.
        key_secret: 32 random bytes from which every tenant's key salt is derived.
        peer_token: authenticates members to each other; 16 to 512 visible ASCII characters.
        admin_token: authenticates operators; must differ from the other tokens.
        tenants: if empty, every caller is the tenant "default" and needs no token.
        namespaces: created at bootstrap.
        cross_zone_price: of 1 GB between zones, until `kvorum prices` sets another.

    Raises:
        InvalidArgumentError: a field is malformed, or two fields conflict.
        TooLargeError: too many tenants or namespaces.
    """

    map: ClusterMap
    key_secret: bytes = field(repr=False)
    peer_token: str = field(repr=False)
    admin_token: str = field(repr=False)
    tenants: tuple[Tenant, ...] = ()
    namespaces: tuple[NamespaceSpec, ...] = ()
    cross_zone_price: float = 0.0

    def __post_init__(self) -> None:
        if not isinstance(self.key_secret, bytes) or len(self.key_secret) != SECRET_BYTES:
            raise InvalidArgumentError(
                "key_secret has the wrong type or length",
                field="secrets.key_secret",
                limit=f"{SECRET_BYTES} bytes",
            )
        _check_token("peer_token", self.peer_token)
        _check_token("admin_token", self.admin_token)
        _check_tokens_differ(self)
        _check_tenants(self.tenants)
        _check_namespaces(self)
        ZonePrices(cross_zone_price=self.cross_zone_price)

    @classmethod
    def local(
        cls,
        zones: int,
        shards: int,
        ports: Sequence[int],
        key_secret: bytes,
        peer_token: str,
        admin_token: str,
    ) -> Self:
        """Describe a loopback cluster without tenants, in zones "a", "b" and so on.

        `ports` has `zones * shards` entries, zone by zone: a-0, a-1, ..., b-0, and so on.

        Raises:
            InvalidArgumentError: a count is out of range, or the number of ports is wrong.
        """
        slots = SlotMap.even(shards)
        if not 1 <= zones <= limits.ZONES_MAX:
            raise InvalidArgumentError(
                f"invalid zone count {zones}", field="zones", limit=f"1 to {limits.ZONES_MAX}"
            )
        if len(ports) != zones * shards:
            raise InvalidArgumentError(
                f"{len(ports)} ports for {zones} zones of {shards} shards",
                field="ports",
                limit=f"exactly {zones * shards}",
            )
        seats = [(zone, i) for zone in string.ascii_lowercase[:zones] for i in range(shards)]
        members = tuple(
            Member(f"kvorum-{zone}-{shard}", zone, shard, f"127.0.0.1:{port}")
            for (zone, shard), port in zip(seats, ports, strict=True)
        )
        return cls(ClusterMap("local", 1, members, slots), key_secret, peer_token, admin_token)

    @property
    def is_open(self) -> bool:
        """Whether the file names no tenant, so that every caller is the tenant "default"."""
        return not self.tenants

    def check_exposure(self, *, tls: bool) -> None:
        """Check that nothing listens beyond this machine without TLS.

        Raises:
            InvalidArgumentError: a member's address is not a loopback address and `tls` is False.
        """
        for member in self.map.members:
            member.check_exposure(tls=tls)

    def digest(self) -> bytes:
        """Return the 32-byte SHA3-256 of everything that members must agree on.

        It includes a hash of the key secret. It excludes the two tokens, which are checked
        separately, the price, and the order of members, tenants and namespaces.
        """
        tenants = sorted(self.tenants, key=lambda tenant: tenant.name)
        namespaces = sorted(self.namespaces, key=lambda spec: (spec.tenant, spec.name))
        out = bytearray(_MAGIC)
        out += self.map.digest() + hashlib.sha3_256(self.key_secret).digest()
        out += canonical_encoding.numbers(len(tenants), len(namespaces))
        out += b"".join(tenant.canonical() for tenant in tenants)
        out += b"".join(spec.canonical() for spec in namespaces)
        return hashlib.sha3_256(out).digest()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a cluster file.

        Raises:
            InvalidArgumentError: invalid TOML, an unknown, missing or mistyped key, or conflicting
                values; `field` names the key.
            TooLargeError: the text or a list is too long.
        """
        document = parse_document(text)
        cluster_map, secrets = _read_map(document), document.secrets
        if not _HEX_SECRET.fullmatch(secrets.key_secret):
            raise InvalidArgumentError(
                f"invalid key_secret of {len(secrets.key_secret)} characters",
                field="secrets.key_secret",
                limit=f"{2 * SECRET_BYTES} hex digits",
            )
        return cls(
            cluster_map,
            bytes.fromhex(secrets.key_secret),
            secrets.peer_token,
            secrets.admin_token,
            _read_rows(Tenant, "tenants", document.tenants),
            _read_namespaces(document, min(limits.REPLICAS_DEFAULT, len(cluster_map.zones))),
            document.cluster.cross_zone_price,
        )

    def render(self) -> str:
        """Return the file's text, which `parse` reads back to an equal value."""
        secrets = {
            "key_secret": self.key_secret.hex(),
            "peer_token": self.peer_token,
            "admin_token": self.admin_token,
        }
        slots = [asdict(run) for run in self.map.slots.runs()]
        cluster = {"name": self.map.cluster, "epoch": self.map.epoch, "slots": slots}
        if self.cross_zone_price:
            cluster["cross_zone_price"] = self.cross_zone_price
        # tomli-w would write short rows as an inline array, to which an operator cannot append.
        return "\n".join(
            [
                tomli_w.dumps({"format": FORMAT, "cluster": cluster, "secrets": secrets}, indent=2),
                *(f"[[members]]\n{tomli_w.dumps(asdict(row))}" for row in self.map.members),
                *(f"[[tenants]]\n{tomli_w.dumps(asdict(row))}" for row in self.tenants),
                *map(_render_namespace, self.namespaces),
            ]
        )


def _read_rows(kind: type[_RowT], name: str, tables: Sequence[Struct]) -> tuple[_RowT, ...]:
    rows = []
    for index, table in enumerate(tables):
        with errors_at(f"{name}[{index}]"):
            rows.append(kind(**structs.asdict(table)))
    return tuple(rows)


def _read_map(document: ClusterDocument) -> ClusterMap:
    cluster, members = document.cluster, _read_rows(Member, "members", document.members)
    if cluster.slots is None:
        slots = SlotMap.even(1 + max((member.shard for member in members), default=0))
    else:
        slots = SlotMap.from_runs(SlotRun(run.count, run.shard) for run in cluster.slots)
    return ClusterMap(cluster.name, cluster.epoch, members, slots)


def _read_namespaces(document: ClusterDocument, default_replicas: int) -> tuple[NamespaceSpec, ...]:
    tables = []
    for index, table in enumerate(document.namespaces):
        with errors_at(f"namespaces[{index}].fingerprint"):
            fingerprint = Fingerprint.from_mapping(table.fingerprint)
        replicas = default_replicas if table.replicas is None else table.replicas
        tables.append(structs.replace(table, fingerprint=fingerprint, replicas=replicas))
    return _read_rows(NamespaceSpec, "namespaces", tables)


def _render_namespace(spec: NamespaceSpec) -> str:
    values: dict[str, Any] = asdict(spec) | {"codec": CodecPolicy(spec.codec).value}
    fingerprint = tomli_w.dumps(values.pop("fingerprint"))
    return f"[[namespaces]]\n{tomli_w.dumps(values)}[namespaces.fingerprint]\n{fingerprint}"


def _check_token(name: str, token: object) -> None:
    low, high = limits.TOKEN_CHARS_MIN, limits.TOKEN_CHARS_MAX
    if not isinstance(token, str) or not low <= len(token) <= high or not _TOKEN.fullmatch(token):
        raise InvalidArgumentError(
            f"{name} is malformed",
            field=f"secrets.{name}",
            limit=f"{low} to {high} visible ASCII characters",
        )


def _check_tokens_differ(file: ClusterFile) -> None:
    """Tokens must be distinct, because a node identifies the caller by the token's digest."""
    digests = [
        hashlib.sha256(file.peer_token.encode()).hexdigest(),
        hashlib.sha256(file.admin_token.encode()).hexdigest(),
        *(tenant.token_sha256 for tenant in file.tenants),
    ]
    if len(set(digests)) != len(digests):
        raise InvalidArgumentError(
            "duplicate token: the peer, admin and tenant tokens must all differ",
            field="secrets.admin_token" if digests[0] == digests[1] else "tenants.token_sha256",
            limit="unique",
        )


def _check_tenants(tenants: Sequence[Tenant]) -> None:
    if len(tenants) > limits.TENANTS_MAX:
        raise TooLargeError(
            f"{len(tenants)} tenants", field="tenants", limit=f"{limits.TENANTS_MAX} tenants"
        )
    _check_unique("tenants", ((tenant.name,) for tenant in tenants))


def _check_namespaces(file: ClusterFile) -> None:
    if len(file.namespaces) > limits.NAMESPACES_MAX:
        raise TooLargeError(
            f"{len(file.namespaces)} namespaces",
            field="namespaces",
            limit=f"{limits.NAMESPACES_MAX} namespaces",
        )
    _check_unique("namespaces", ((spec.tenant, spec.name) for spec in file.namespaces))
    known = {tenant.name for tenant in file.tenants} or {DEFAULT_TENANT}
    zones = len(file.map.zones)
    for index, spec in enumerate(file.namespaces):
        if spec.tenant not in known:
            raise InvalidArgumentError(
                f"namespace {spec.name} belongs to the unknown tenant {spec.tenant}",
                field=f"namespaces[{index}].tenant",
                limit="a tenant of this file" if file.tenants else f'"{DEFAULT_TENANT}"',
            )
        if spec.replicas > zones:
            raise InvalidArgumentError(
                f"namespace {spec.name} has {spec.replicas} replicas in {zones} zones",
                field=f"namespaces[{index}].replicas",
                limit=f"{zones}, one for each zone",
            )


def _check_unique(kind: str, names: Iterable[tuple[str, ...]]) -> None:
    seen = set()
    for index, name in enumerate(names):
        if name in seen:
            raise InvalidArgumentError(
                f"{kind} names {'/'.join(name)} twice",
                field=f"{kind}[{index}].name",
                limit="unique",
            )
        seen.add(name)
