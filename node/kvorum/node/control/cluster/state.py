"""A node's stored copy of the cluster's configuration, and its check against the cluster file.

The file that bootstrapped a cluster is kept unchanged, because its digest identifies the cluster.
Everything that has changed since comes from the control group.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from kvorum.consensus.errors import check_level
from kvorum.consensus.machines.control.commands import decode_slots
from kvorum.consensus.machines.encoding import MalformedError
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import tenant_salt
from kvorum.node.runtime.storage.state_ballast import state_ballast
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.credentials import HOST, Credential, RedactedFile, effective
from kvorum.placement.slots import SlotMap, SlotRun
from kvorum.placement.topology import ClusterMap, Member
from kvorum.system.files import read_checksummed, write_checksummed

_LOG: Final = logging.getLogger(__name__)

FILE: Final = "cluster"
"""File name in the state directory."""
_MAGIC: Final = b"KVC1"
_SLOTS_FILE: Final = "slots"
_SLOTS_MAGIC: Final = b"KVS1"
_DIFFERENCES_SHOWN: Final = 5


class _Encoded(msgspec.Struct):
    bootstrap: str
    epoch: int
    members: tuple[Member, ...]
    slots: tuple[SlotRun, ...]
    credentials: tuple[Credential, ...]
    revision: int
    retired: bool
    incarnation: int = 0
    host_credentials: tuple[Credential, ...] = ()
    """Those of `HOST`, which `credentials` never has."""


class _Leveled(msgspec.Struct):
    """The stored form above level 0. A release without levels finds no `bootstrap`, and exits."""

    protocol_level: int = 0
    state: msgspec.Raw = msgspec.Raw()


class _EncodedRedacted(msgspec.Struct):
    bootstrap: RedactedFile
    cluster: str
    epoch: int
    members: tuple[Member, ...]
    slots: tuple[SlotRun, ...]
    credentials: tuple[Credential, ...]
    incarnation: int
    salts: Mapping[str, bytes]


@dataclass(frozen=True, slots=True)
class RedactedState:
    """A `ClusterState` for a host or an edge. The tenants' key `salts` replace the secrets."""

    bootstrap: RedactedFile
    map: ClusterMap
    credentials: tuple[Credential, ...]
    incarnation: int
    salts: Mapping[str, bytes] = field(repr=False)

    @property
    def identity(self) -> tuple[bytes, int]:
        """The digest and the incarnation, of which one differs in a rebuilt cluster."""
        return self.bootstrap.digest(), self.incarnation

    def encode(self) -> bytes:
        """Encode the state."""
        return msgspec.json.encode(
            _EncodedRedacted(
                self.bootstrap,
                self.map.cluster,
                self.map.epoch,
                self.map.members,
                tuple(self.map.slots.runs()),
                self.credentials,
                self.incarnation,
                self.salts,
            )
        )

    @classmethod
    def decode(cls, data: bytes) -> RedactedState:
        """Decode the result of `encode`, or raise `InvalidArgumentError`."""
        try:
            found = msgspec.json.decode(data, type=_EncodedRedacted)
        except msgspec.MsgspecError as error:
            raise InvalidArgumentError(f"invalid cluster state: {error}") from error
        slots = SlotMap.from_runs(found.slots)
        cluster_map = ClusterMap(found.cluster, found.epoch, found.members, slots)
        return cls(found.bootstrap, cluster_map, found.credentials, found.incarnation, found.salts)


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The configuration of a cluster as one node knows it.

    Attributes:
        bootstrap: the file that bootstrapped the cluster, with this node's peer and admin tokens.
        map: the newest members and slots.
        credentials: those that have changed since bootstrap.
        revision: the control revision of `credentials`; 0 until the first sync.
        retired: whether this node has been removed from the cluster.
        incarnation: that of the cluster whose control group issued `map`; 0 if it is unknown.
        protocol_level: that of the cluster. It is stored, but not part of `encode`.
    """

    bootstrap: ClusterFile
    map: ClusterMap
    credentials: tuple[Credential, ...] = ()
    revision: int = 0
    retired: bool = False
    incarnation: int = 0
    protocol_level: int = 0

    def encode(self) -> bytes:
        """Encode the state. The result contains the cluster's secrets."""
        return msgspec.json.encode(
            _Encoded(
                self.bootstrap.render(),
                self.map.epoch,
                self.map.members,
                tuple(self.map.slots.runs()),
                tuple(one for one in self.credentials if one.principal != HOST),
                self.revision,
                self.retired,
                self.incarnation,
                tuple(one for one in self.credentials if one.principal == HOST),
            )
        )

    @classmethod
    def decode(cls, data: bytes) -> ClusterState:
        """Decode the result of `encode`, or raise `InvalidArgumentError`."""
        try:
            found = msgspec.json.decode(data, type=_Encoded)
        except msgspec.MsgspecError as error:
            raise InvalidArgumentError(f"invalid cluster state: {error}") from error
        file, slots = ClusterFile.parse(found.bootstrap), SlotMap.from_runs(found.slots)
        cluster_map = ClusterMap(file.map.cluster, found.epoch, found.members, slots)
        credentials = found.credentials + found.host_credentials
        return cls(file, cluster_map, credentials, found.revision, found.retired, found.incarnation)

    def redacted(self) -> RedactedState:
        """Return the state without the tokens and `key_secret`."""
        file = self.bootstrap
        tenants = (name for name, one in effective(file, self.credentials).items() if one.is_tenant)
        return RedactedState(
            RedactedFile(file.digest(), tuple(effective(file).values())),
            self.map,
            self.credentials,
            self.incarnation,
            {name: tenant_salt(file.key_secret, name) for name in tenants},
        )

    def save(self, directory: Path) -> None:
        """Durably write the state to a file that only its owner can read."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        data = self.encode()
        if self.protocol_level:
            data = msgspec.json.encode(_Leveled(self.protocol_level, msgspec.Raw(data)))
        write = partial(write_checksummed, directory / FILE, _MAGIC, data, mode=0o600)
        state_ballast(directory).with_room(write)

    @classmethod
    def load(cls, directory: Path) -> ClusterState | None:
        """Return the stored state, or None if it is missing or corrupt.

        Raises:
            UnknownCommandError: its protocol level is above this release's.
        """
        data = _read(directory / FILE, _MAGIC)
        if data is None:
            return None
        try:
            stored = msgspec.json.decode(data, type=_Leveled)
        except msgspec.MsgspecError as error:
            raise InvalidArgumentError(f"invalid cluster state: {error}") from error
        check_level(stored.protocol_level, str(directory / FILE))
        state = cls.decode(bytes(stored.state) or data)
        return replace(state, protocol_level=stored.protocol_level)

    @classmethod
    def initial(cls, file: ClusterFile, directory: Path) -> ClusterState:
        """Return the state of a node that has not stored one, with any slot map of 0.1.0."""
        data, digest = _read(directory / _SLOTS_FILE, _SLOTS_MAGIC), file.digest()
        if data is not None and data.startswith(digest):
            try:
                epoch, slots = decode_slots(data[len(digest) :])
                if epoch > file.map.epoch:
                    return cls(file, replace(file.map, epoch=epoch, slots=slots))
            except (MalformedError, InvalidArgumentError) as error:
                _LOG.warning("ignoring the stored slot map: %s", error)
        return cls(file, file.map)

    def with_file(self, file: ClusterFile) -> ClusterState:
        """Return the state with the peer and admin tokens of `file`.

        Raises:
            InvalidArgumentError: the file contradicts the state.
        """
        if differences := list(self._differences(file)):
            raise contradiction(differences)
        tokens = replace(self.bootstrap, peer_token=file.peer_token, admin_token=file.admin_token)
        return replace(self, bootstrap=tokens)

    def is_fixed(self, shard: int) -> bool:
        """Return whether a shard's Raft group may have started, so that no member can be added."""
        listed, current = (
            {one.name for one in cluster_map.shard_members(shard)}
            for cluster_map in (self.bootstrap.map, self.map)
        )
        return shard in self.map.slots.counts() or (bool(current) and current == listed)

    def moved_addresses(self, file: ClusterFile) -> dict[str, str]:
        """Return the addresses that were edited in `file` after bootstrap, by member name."""
        initial = set(self.bootstrap.map.members)
        return {one.name: one.address for one in file.map.members if one not in initial}

    def _differences(self, file: ClusterFile) -> Iterator[str]:
        """Yield what `file` states that was neither true at bootstrap nor is true now.

        Further members and other addresses are no contradiction: each node registers itself.
        """
        initial = self.bootstrap
        if file.map.cluster != self.map.cluster:
            yield f"the cluster is named {self.map.cluster}, not {file.map.cluster}"
        if file.key_secret != initial.key_secret:
            yield "key_secret has changed"
        if file.map.epoch != initial.map.epoch and file.map.epoch > self.map.epoch:
            yield f"the epoch is {self.map.epoch}, not {file.map.epoch}"
        if file.map.slots not in (initial.map.slots, self.map.slots):
            yield slot_difference(file.map.slots, self.map.slots)
        listed, founded, current = (_seats(one) for one in (file.map, initial.map, self.map))
        for name, seat in current.items():
            if name not in listed and name in founded:
                yield f"member {name} is missing"
            elif listed.get(name, seat) not in (seat, founded.get(name)):
                yield f"member {name} is in zone {seat[0]} and shard {seat[1]}"
        yield from self._tenant_differences(file)
        for spec in set(file.namespaces) - set(initial.namespaces):
            yield f"namespace {spec.tenant}/{spec.name} is new or changed"

    def _tenant_differences(self, file: ClusterFile) -> Iterator[str]:
        listed, founded, current = (
            {
                name: {token.sha256 for token in one.tokens}
                for name, one in found.items()
                if one.is_tenant
            }
            for found in (
                effective(file),
                effective(self.bootstrap),
                effective(self.bootstrap, self.credentials),
            )
        )
        for name in sorted((founded.keys() & current.keys()) - listed.keys()):
            yield f"tenant {name} is missing"
        for name, digests in listed.items():
            known = founded.get(name, set()) | current.get(name, set())
            if not digests <= known:
                yield f"tenant {name} has another token" if known else f"tenant {name} is unknown"


def slot_difference(in_file: SlotMap, actual: SlotMap) -> str:
    """Describe how the slot map of a cluster file differs from the actual one."""
    pairs = enumerate(zip(in_file.owners, actual.owners, strict=True))
    wrong = [(slot, listed, owner) for slot, (listed, owner) in pairs if listed != owner]
    slot, listed, owner = wrong[0]
    return f"{len(wrong)} slots have another owner (slot {slot}: shard {owner}, not {listed})"


def contradiction(differences: list[str]) -> InvalidArgumentError:
    """Return the error for a cluster file that contradicts the cluster's state."""
    more = len(differences) - _DIFFERENCES_SHOWN
    text = "; ".join(differences[:_DIFFERENCES_SHOWN]) + (f"; and {more} more" if more > 0 else "")
    return InvalidArgumentError(
        f"the cluster file contradicts the cluster's state: {text}",
        field="cluster",
        hint="restore the original file, and use `kvorum shards` or `kvorum tenant` for changes",
    )


def _seats(cluster_map: ClusterMap) -> dict[str, tuple[str, int]]:
    return {one.name: (one.zone, one.shard) for one in cluster_map.members}


def _read(path: Path, magic: bytes) -> bytes | None:
    try:
        data = read_checksummed(path, magic)
    except OSError as error:
        _LOG.warning("cannot read %s: %s", path, error.strerror)
        return None
    if data is None and path.exists():
        _LOG.warning("ignoring corrupt file %s", path)
    return data
