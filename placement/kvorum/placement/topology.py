"""The cluster map: members, and the replicas of each slot.

Member i of every zone serves shard i, so a slot's replicas are always in distinct zones.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown
from kvorum.core.parsing.values import is_loopback_host, split_address
from kvorum.core.validation import check_name
from kvorum.placement import canonical_encoding
from kvorum.placement.slots import SlotMap, check_shard, is_integer

_MAGIC: Final = b"kvorum.cluster-map.v1\0"


@dataclass(frozen=True, slots=True)
class Member:
    """One cache node.

    Attributes:
        name: unique in the cluster, for example "kvorum-a-0".
        zone: availability zone.
        shard: the shard that it serves, from 0.
        address: host:port of its gRPC server.

    Raises:
        InvalidArgumentError: a field is malformed or out of range.
    """

    name: str
    zone: str
    shard: int
    address: str

    def __post_init__(self) -> None:
        check_name(self.name, "member.name")
        check_name(self.zone, "member.zone")
        check_shard(self.shard, "member.shard")
        split_address(self.address)

    @property
    def is_loopback(self) -> bool:
        """Whether only processes on the same machine can reach its address."""
        return is_loopback_host(split_address(self.address)[0])

    def is_among(self, members: Iterable[Member]) -> bool:
        """Return whether it is one of `members`, even if its address has changed."""
        return any(one.name == self.name for one in members)

    def check_exposure(self, *, tls: bool) -> None:
        """Raise `InvalidArgumentError` if it would listen beyond this machine without TLS."""
        if not tls and not self.is_loopback:
            raise InvalidArgumentError(
                f"{self.name} listens on {self.address} without TLS",
                field="members.address",
                limit="loopback addresses only",
                hint="configure TLS to listen on other addresses",
            )


@dataclass(frozen=True)
class ClusterMap:
    """The members and slot owners at one epoch.

    Attributes:
        cluster: the cluster's name.
        epoch: the map's version, from 1.
        members: all members, in any order.
        slots: the owner of every slot.

    Raises:
        InvalidArgumentError: members conflict, or a slot's shard has no member.
        TooLargeError: too many members or zones.
    """

    cluster: str
    epoch: int
    members: tuple[Member, ...]
    slots: SlotMap

    def __post_init__(self) -> None:
        check_name(self.cluster, "cluster.name")
        if not is_integer(self.epoch) or not 1 <= self.epoch <= limits.EPOCH_MAX:
            raise InvalidArgumentError(
                f"epoch is {shown(self.epoch)}",
                field="cluster.epoch",
                limit=f"1 to {limits.EPOCH_MAX}",
            )
        _check_members(self.members)
        for shard in sorted(self.slots.counts()):
            if shard not in self._by_shard:
                raise InvalidArgumentError(
                    f"shard {shard} owns slots and has no member",
                    field="slots",
                    limit="shards that have a member",
                )

    @cached_property
    def _by_name(self) -> dict[str, Member]:
        return {member.name: member for member in self.members}

    @cached_property
    def _by_shard(self) -> dict[int, tuple[Member, ...]]:
        """Members of each shard by zone."""
        shards: dict[int, list[Member]] = {}
        for member in sorted(self.members, key=lambda m: m.zone):
            shards.setdefault(member.shard, []).append(member)
        return {shard: tuple(members) for shard, members in sorted(shards.items())}

    @cached_property
    def zones(self) -> tuple[str, ...]:
        """All zones, sorted."""
        return tuple(sorted({member.zone for member in self.members}))

    @property
    def shards(self) -> tuple[int, ...]:
        """All shards that have a member, sorted; one that was just added owns no slot yet."""
        return tuple(self._by_shard)

    def has_member(self, name: str) -> bool:
        """Return whether a member has that name."""
        return name in self._by_name

    def member(self, name: str) -> Member:
        """Return the member of that name.

        Raises:
            InvalidArgumentError: there is none.
        """
        found = self._by_name.get(name)
        if found is None:
            raise InvalidArgumentError(
                f"{shown(name)} is not a member of {self.cluster}",
                field="name",
                limit="one of " + ", ".join(sorted(self._by_name)[:16]),
            )
        return found

    def shard_of(self, slot: int) -> int:
        """Return the shard that owns `slot`.

        Raises:
            InvalidArgumentError: there is no such slot.
        """
        return self.slots.owner(slot)

    def shard_members(self, shard: int) -> tuple[Member, ...]:
        """Return the members of `shard` by zone; none if the map has no such shard."""
        return self._by_shard.get(shard, ())

    def replicas(self, slot: int, count: int) -> tuple[Member, ...]:
        """Return the members that hold `slot` when it has `count` replicas, in home order.

        Home order is the shard's zones rotated by the slot, so that over many slots every zone is
        the first equally often. At most one member of each zone of the shard.

        Raises:
            InvalidArgumentError: there is no such slot, or `count` is below 1.
        """
        return self.homes(self.shard_of(slot), slot, count)

    def homes(
        self, shard: int, slot: int, count: int, away: Collection[str] = ()
    ) -> tuple[Member, ...]:
        """Return the members of `shard` that would hold `slot` if that shard owned it.

        Members in `away` are replaced by the next ones in home order.

        Raises:
            InvalidArgumentError: `count` is below 1, or the shard has no member.
        """
        if count < 1:
            raise InvalidArgumentError(
                f"invalid replica count {count}", field="replicas", limit="at least 1"
            )
        members = self.shard_members(shard)
        if not members:
            raise InvalidArgumentError(f"shard {shard} has no member", field="shard")
        first = slot % len(members)
        order = members[first:] + members[:first]
        return tuple(member for member in order if member.name not in away)[:count]

    def nearest(self, members: Iterable[Member], zone: str | None) -> tuple[Member, ...]:
        """Return `members` stably sorted with those of `zone` first."""
        return tuple(sorted(members, key=lambda member: member.zone != zone))

    def canonical(self) -> bytes:
        """Return the bytes that are hashed; the order of the members does not change them."""
        out = bytearray(_MAGIC)
        out += canonical_encoding.text(self.cluster) + canonical_encoding.numbers(
            self.epoch, len(self.members)
        )
        for member in sorted(self.members, key=lambda m: m.name):
            out += canonical_encoding.text(member.name) + canonical_encoding.text(member.zone)
            out += canonical_encoding.numbers(member.shard) + canonical_encoding.text(
                member.address
            )
        runs = self.slots.runs()
        out += canonical_encoding.numbers(len(runs))
        for run in runs:
            out += canonical_encoding.numbers(run.count, run.shard)
        return bytes(out)

    def digest(self) -> bytes:
        """Return SHA3-256 of the canonical bytes, 32 bytes."""
        return hashlib.sha3_256(self.canonical()).digest()


def _check_members(members: Sequence[Member]) -> None:
    """Check limits and uniqueness across members."""
    if not members:
        raise InvalidArgumentError("there are no members", field="members", limit="at least 1")
    if len(members) > limits.MEMBERS_MAX:
        raise TooLargeError(
            f"{len(members)} members", field="members", limit=f"{limits.MEMBERS_MAX} members"
        )
    zones = {member.zone for member in members}
    if len(zones) > limits.ZONES_MAX:
        raise TooLargeError(
            f"{len(zones)} zones", field="members.zone", limit=f"{limits.ZONES_MAX} zones"
        )
    seats: dict[tuple[int, str], Member] = {}
    seen: set[tuple[str, str]] = set()
    for index, member in enumerate(members):
        for field in ("name", "address"):
            value = getattr(member, field)
            if (field, value) in seen:
                raise InvalidArgumentError(
                    f"two members have the {field} {value}",
                    field=f"members[{index}].{field}",
                    limit="unique in the cluster",
                )
            seen.add((field, value))
        other = seats.setdefault((member.shard, member.zone), member)
        if other is not member:
            raise InvalidArgumentError(
                f"{other.name} and {member.name} of shard {member.shard} are both in zone "
                f"{member.zone}",
                field=f"members[{index}].zone",
                limit="one member per shard and zone",
            )
