"""Namespace storage policy and read consistency."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, fields, replace
from typing import Any, Final, Self, TypeVar

from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy, codec_policy_of
from kvorum.core.config.settings import DURATION, INTEGER, check_fields, require, setting
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.validation import check_adaptive, check_at_writer
from kvorum.v1 import common_pb2, namespace_pb2

OneT = TypeVar("OneT", bound=enum.StrEnum)


class Tier(enum.StrEnum):
    """The guarantee of an acknowledged store."""

    EVENTUAL = "eventual"
    """One zone holds the block; the others receive it asynchronously."""
    STRONG = "strong"
    """At least two zones hold it durably."""


class Locality(enum.StrEnum):
    """Which nodes hold a block."""

    SPREAD = "spread"
    """The zones that its slot maps to, so all zones hold equal shares."""
    WRITER = "writer"
    """Only the writer's zone; no bytes cross zones until another zone reads the block."""
    LOCAL = "local"
    """Each zone that uses it. Another zone's copy is read only if that beats recomputing."""
    AUTO = "auto"
    """HOST with host nodes; LOCAL with a cross-zone price and no `auto_replicas`; else SPREAD."""
    HOST = "host"
    """The host node of each GPU host that uses it; see docs/design/hosts.md."""


_AT_WRITER: Final = (Locality.WRITER, Locality.LOCAL)
_WRITER: Final = namespace_pb2.LOCALITY_WRITER
_TIERS: Final = {
    Tier.EVENTUAL: common_pb2.TIER_EVENTUAL,
    Tier.STRONG: common_pb2.TIER_STRONG,
}


class _Arguments:
    """Records which fields of a dataclass were passed, since a default value does not show that."""

    __slots__ = ("stated",)
    stated: frozenset[str]

    def __new__(cls, **given: object) -> Self:
        self = super().__new__(cls)
        defaults = {field.name: field.default for field in fields(cls)}  # type: ignore[arg-type]  # a subclass
        stated = frozenset(given)
        if stated >= defaults.keys():  # a copy, as from `dataclasses.replace`
            stated = frozenset(name for name in defaults if given[name] != defaults[name])
        object.__setattr__(self, "stated", stated)
        return self

    def __getnewargs_ex__(self) -> tuple[tuple[()], dict[str, object]]:
        return (), {name: getattr(self, name) for name in self.stated}


@dataclass(frozen=True, slots=True, kw_only=True)
class NamespacePolicy(_Arguments):
    """Storage policy. A client creates its namespace with it, or checks an existing one against it.

    Only the arguments that were passed are compared; see docs/guides/client.md.

    Attributes:
        replicas: zones that hold each block, 1 to 3; 0 selects two, or one in a single-zone
            cluster. With the locality "auto", 0 selects the nodes' `auto_replicas` if that is set.
        ttl_s: seconds after its store at which a block expires; 0 for never.
        idle_ttl_s: seconds after its last use at which a block expires; 0 for never.
        quota_bytes: size limit of the namespace on each node; 0 for the whole arena.
        codec: block encoding: "raw", "lossless", "auto", "int8", "mixed" or "fp8". The last three
            require a fingerprint whose `codec_class` names them.
        tier: "eventual" or "strong". Strong stores are acknowledged once durable in two zones, and
            strong reads are linearizable. The tier cannot be changed later.
        adaptive_ttl: whether nodes choose the idle lifetime of a block from the reuse of similar
            blocks, between `idle_ttl_s` and `ttl_s`.
        locality: "spread", "local", "writer", "host" or "auto"; see docs/design/zones.md. "local"
            and "writer" keep blocks in the zone that stored them, and need one replica on the
            eventual tier. "host" keeps them on host nodes. "auto" selects "host" if the cluster
            has those, or else "local" if it has a cross-zone price. With None, a new namespace
            with a tensor layout gets "host" in a cluster with host nodes, and an update keeps
            "host". Otherwise None means "spread".
        prefer_latency: with "local" or "host", fetch hits from other zones even if recomputing is
            cheaper.
        host_lease_s: seconds for which a host node serves the namespace without the members, and so
            may serve a deleted block; 10 s to 24 h. 0 selects the members' `auto_host_lease_s`,
            and in an update keeps the current value.

    Raises:
        InvalidArgumentError: a value is out of range, `adaptive_ttl` lacks one of the two TTLs, or
            "local" or "writer" is combined with more replicas or the strong tier.
    """

    replicas: int = setting(0, INTEGER, 0, limits.REPLICAS_MAX)
    ttl_s: float = setting(0.0, DURATION, 0, 2**40)
    idle_ttl_s: float = setting(0.0, DURATION, 0, 2**40)
    quota_bytes: int = setting(0, INTEGER, 0, 2**63 - 1)
    codec: CodecPolicy | str = CodecPolicy.RAW
    adaptive_ttl: bool = False
    tier: Tier | str = "eventual"
    locality: Locality | str | None = None
    prefer_latency: bool = False
    host_lease_s: float = setting(0.0, DURATION, 0, limits.HOST_LEASE_S_MAX)

    def __post_init__(self) -> None:
        object.__setattr__(self, "tier", _one_of(Tier, self.tier, "policy.tier"))
        if self.locality is not None:
            locality = _one_of(Locality, self.locality, "policy.locality")
            object.__setattr__(self, "locality", locality)
        object.__setattr__(self, "codec", codec_policy_of(self.codec, "policy.codec"))
        check_fields(self, "policy.")
        if self.host_lease_s:
            least_s = limits.HOST_LEASE_S_DEFAULT
            limit = f"0, or at least {least_s:g} s"
            require(self, "policy.host_lease_s", self.host_lease_s >= least_s, limit)
        if self.adaptive_ttl:
            check_adaptive(self.ttl_s, self.idle_ttl_s, "policy.adaptive_ttl")
        if self.locality in _AT_WRITER:
            replicas = self.replicas or int(self.locality is Locality.LOCAL)
            check_at_writer(replicas, is_strong=self.tier is Tier.STRONG, field="policy.locality")

    @property
    def names_locality(self) -> bool:
        """Internal: whether it sets the locality, instead of leaving that to the cluster."""
        return self.locality is not None

    def with_defaults(self, **defaults: Any) -> Self:  # noqa: ANN401  # those of the fields
        """Internal: return a policy whose unstated fields have these values in a new namespace."""
        unstated = {name: value for name, value in defaults.items() if name not in self.stated}
        policy = replace(self, **unstated)
        object.__setattr__(policy, "stated", self.stated)
        return policy

    def to_message(self) -> namespace_pb2.NamespacePolicy:
        """Convert to the protobuf message."""
        codec = codec_policy_of(self.codec, "policy.codec")
        locality = _WRITER if self.locality in _AT_WRITER else namespace_pb2.LOCALITY_SPREAD
        return namespace_pb2.NamespacePolicy(
            tier=_TIERS[Tier(self.tier)],
            replicas=1 if self.locality in _AT_WRITER else self.replicas,
            ttl_ms=math.ceil(self.ttl_s * 1000),
            idle_ttl_ms=math.ceil(self.idle_ttl_s * 1000),
            quota_bytes=self.quota_bytes,
            codec=namespace_pb2.CodecPolicy.Value(f"CODEC_POLICY_{codec.name}"),
            adaptive_ttl=self.adaptive_ttl,
            locality=locality if self.names_locality else namespace_pb2.LOCALITY_UNSPECIFIED,
            local=self.locality is Locality.LOCAL,
            prefer_latency=self.prefer_latency,
            auto_locality=self.locality is Locality.AUTO,
            on_hosts=self.locality is Locality.HOST,
            host_lease_ms=round(self.host_lease_s * 1000),
        )

    @classmethod
    def from_message(cls, message: namespace_pb2.NamespacePolicy) -> Self:
        """Convert from the protobuf message."""
        return cls(
            tier=Tier.STRONG if message.tier == common_pb2.TIER_STRONG else Tier.EVENTUAL,
            replicas=message.replicas,
            ttl_s=message.ttl_ms / 1000,
            idle_ttl_s=message.idle_ttl_ms / 1000,
            quota_bytes=message.quota_bytes,
            codec=codec_policy_of(message.codec, "policy.codec"),
            adaptive_ttl=message.adaptive_ttl,
            locality=locality_of(message),
            prefer_latency=message.prefer_latency,
            host_lease_s=message.host_lease_ms / 1000,
        )


def locality_of(message: namespace_pb2.NamespacePolicy) -> Locality:
    """Internal: return the locality of a policy that a node has sent."""
    if message.locality == _WRITER:
        return Locality.LOCAL if message.local else Locality.WRITER
    return Locality.HOST if message.on_hosts else Locality.SPREAD


def _one_of(kind: type[OneT], value: str, field: str) -> OneT:
    try:
        return kind(value)
    except ValueError as error:
        raise InvalidArgumentError(
            f"{field.rpartition('.')[2]} is {shown(value)}",
            field=field,
            limit=" or ".join(one.value for one in kind),
        ) from error


class Consistency(enum.StrEnum):
    """Read consistency on the strong tier. The eventual tier ignores it."""

    LINEARIZABLE = "linearizable"
    """Sees every write acknowledged before the read began."""
    REPLICA = "replica"
    """Sees the responding replica's state, with a staleness bound; needs no quorum."""

    @property
    def number(self) -> common_pb2.ReadConsistency.ValueType:
        """The wire value."""
        return _NUMBERS[self]


_NUMBERS: Final = {
    # Unspecified means linearizable, takes no bytes, and is also valid on the eventual tier.
    Consistency.LINEARIZABLE: common_pb2.READ_CONSISTENCY_UNSPECIFIED,
    Consistency.REPLICA: common_pb2.READ_CONSISTENCY_REPLICA,
}


_USUAL: Final = Consistency.LINEARIZABLE


def check_consistency(value: Consistency | str) -> Consistency:
    """Parse a consistency; raises `InvalidArgumentError` for an unknown one."""
    if value is _USUAL:  # saves the 0.3 us of an enum call
        return _USUAL
    return _one_of(Consistency, value, "consistency")
