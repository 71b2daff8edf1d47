"""Derives the settings files of a machine's nodes, for `kvorum up` and `kvorum install`.

The files are the only record of a machine's sizes and drives. A value in them stays, also one that
a user has added, unless a flag replaces it or it is part of the node's identity.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

import tomli_w

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import SECRET_BYTES
from kvorum.core.parsing.documents import parse_toml
from kvorum.core.parsing.values import split_list
from kvorum.node.config import NodeConfig, load_config
from kvorum.node.control import memory_budget
from kvorum.node.engine.settings import CAPACITY_BYTES_MAX
from kvorum.node.host.config import host_config
from kvorum.node.tiers.cold.startup import check_share
from kvorum.placement.cluster_file import ClusterFile
from kvorum.system.memory.free_memory import free_memory
from kvorum.tools.errors import UsageError
from kvorum.tools.inputs import read_file
from kvorum.tools.install import drives
from kvorum.tools.text import format_count, format_size

MEMBER: Final = "node"
HOST: Final = "host"
"""The roles, named after the commands that run them."""
CLUSTER_FILE: Final = "cluster.toml"
HOST_TOKEN_FILE: Final = "host.token"  # noqa: S105  # a file name
VLLM_FLAG: Final = (
    """--kv-transfer-config '{"kv_connector": "KvorumConnector", "kv_role": "kv_both"}'"""
)

_MIB: Final = 1 << 20
_GIB: Final = 1 << 30
_ARENA_BYTES_MIN: Final = 256 * _MIB
"""The least that holds parts of any size."""
_BESIDE_ARENA_BYTES: Final = 2 * _GIB
"""What the two nodes of a small machine need beside the arena of its host node."""
_MEMBER_BYTES_MAX: Final = 6 * _GIB
_MEMBER_SHARES: Final = 16
"""A member beside a host node gets this fraction of the host node's arena."""
_DEFAULTS: Final[dict[str, dict[str, str]]] = {
    MEMBER: {"auto_host_lease_s": "1h"},
    HOST: {"drain_s": "4m"},
}
_HEADER: Final = "# Any setting of `kvorum {role}` can be added or changed here.\n"

Values = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Resources:
    """What the flags give to the node that holds the KV; None or empty if they do not say."""

    memory_bytes: int | None = None
    directories: tuple[Path, ...] = ()
    disk_bytes: int | None = None

    @classmethod
    def parse(cls, memory_bytes: int | None, listed: Sequence[str], disk_bytes: int | None) -> Self:
        """Take the values of `--memory`, `--drive` and `--disk`."""
        directories = (drives.cold_directory(one) for text in listed for one in split_list(text))
        return cls(memory_bytes, tuple(dict.fromkeys(directories)), disk_bytes)


@dataclass(slots=True)
class MachineSettings:
    """The settings of a machine's nodes by role, as stored in `directory` and as they will be."""

    directory: Path
    stored: dict[str, Values]
    values: dict[str, Values] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, directory: Path) -> Self:
        """Read the files that exist."""
        settings = cls(directory, {})
        for role in (MEMBER, HOST):
            if (path := settings.path(role)).exists():
                text = read_file(path, "settings")
                settings.stored[role] = parse_toml(text, str(path), "settings")
        return settings

    def path(self, role: str) -> Path:
        """Return a role's settings file."""
        return self.directory / f"{role}.toml"

    @property
    def cache_role(self) -> str:
        """The role that gets the memory and the drives."""
        return HOST if HOST in self.values else MEMBER

    def add(self, role: str, identity: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
        """Add a node, whose stored settings replace `defaults` but not `identity`."""
        self.values[role] = {**identity, **_DEFAULTS[role], **defaults}
        self.values[role] |= {**self.stored.get(role, {}), **identity}

    def admit(self, users: str | None, default: str = "") -> None:
        """Set every node's `allow_users`. With None it stays, or is `default` if it was not set."""
        for values in self.values.values():
            if users is not None:
                values["allow_users"] = users
            elif default:
                values.setdefault("allow_users", default)

    def config(self, role: str) -> NodeConfig:
        """Return what a node makes of its settings; raises `InvalidArgumentError`."""
        return self._load(role, self.values[role])

    def changed_files(self) -> dict[Path, str]:
        """Return the files to write. One whose values stay is left alone, with its comments."""
        return {
            self.path(role): _HEADER.format(role=role) + tomli_w.dumps(values)
            for role, values in self.values.items()
            if values != self.stored.get(role)
        }

    def cold_directories(self) -> list[Path]:
        """Return the directories that the node with the KV has on drives."""
        return [Path(one) for one in self.config(self.cache_role).cold_dirs]

    def describe(self) -> str:
        """Say how much room the KV has."""
        config = self.config(self.cache_role)
        memory = f"{format_size(config.memory)} of memory"
        if not config.cold_dirs:
            return f"{memory} and no drive"
        count = format_count(len(config.cold_dirs), "drive")
        missing = len(config.cold_dirs) - len(self._usable(self.cold_directories()))
        text = f"{memory} and {format_size(config.cold_max)} on {count}"
        return f"{text} ({missing} missing)" if missing else text

    def size(self, wanted: Resources, *, has_hosts: bool) -> None:
        """Set the drives and the sizes, and check that the machine has them.

        Args:
            wanted: the flags.
            has_hosts: whether host nodes hold the KV, on this machine or on others.

        Raises:
            FileError: a new drive is missing.
            UsageError: the machine has too little memory.
            InvalidArgumentError: a setting is invalid.
        """
        memories = list(free_memory())
        total_bytes = min(memory.total_bytes for memory in memories)
        available_bytes = min(memory.available_bytes for memory in memories)
        self._set_drives(wanted)
        cache = self.values[self.cache_role]
        if wanted.memory_bytes is not None and wanted.memory_bytes != self._stored_arena_bytes():
            cache["memory"] = _size_text(wanted.memory_bytes)
            if self.cache_role == MEMBER and has_hosts:
                cache.pop("pinned_max", None)  # it is derived again below
        elif "memory" not in cache:
            arena_bytes = self._default_arena_bytes(total_bytes, available_bytes, has_hosts)
            cache["memory"] = _size_text(_rounded(max(arena_bytes, _ARENA_BYTES_MIN)))
        if has_hosts and MEMBER in self.values:
            self._size_member_of_hosts()
        self._check_memory(total_bytes, available_bytes)

    def _load(self, role: str, values: Values) -> NodeConfig:
        try:
            return (host_config if role == HOST else load_config)({}, {}, tomli_w.dumps(values))
        except InvalidArgumentError as error:
            if role in self.stored:
                where = f"check the flags and {self.path(role)}"
                error.hint = f"{error.hint}; {where}" if error.hint else where
            raise

    def _stored_arena_bytes(self) -> int | None:
        stored = self.stored.get(self.cache_role, {})
        return _arena_bytes(stored) if "memory" in stored else None

    def _check_drives(self, directories: list[Path], known: list[Path], state_dir: Path) -> None:
        """Only a new drive must be present: one that has failed does not keep the node down."""
        for directory in directories:
            if directory.parent == state_dir:
                continue
            problem = drives.defect(directory)
            if problem and directory not in known:
                raise problem
            if problem:
                self.warnings.append(f"{problem.message}, so the node runs without it")
            elif directory not in known and drives.is_on_system_disk(directory):
                self.warnings.append(f"{directory.parent} is on the root file system")
        for directory in known:
            if directory not in directories:
                self.warnings.append(f"{directory} is no longer used: delete it to erase its KV")

    def _set_drives(self, wanted: Resources) -> None:
        cache = self.values[self.cache_role]
        state_dir = self.config(self.cache_role).state_folder
        known = self.cold_directories()
        directories = list(wanted.directories or known)
        if wanted.disk_bytes and not directories:
            directories = [state_dir / "cold"]
        self._check_drives(directories, known, state_dir)
        if wanted.disk_bytes:
            cache["cold_max"] = _size_text(wanted.disk_bytes)
        elif set(directories) != set(known):
            cache["cold_max"] = _size_text(self._disk_bytes_after_change(directories, known))
        if directories != known:
            cache["cold_dir"] = [str(one) for one in directories]
        if directories:
            self._check_disk_size(directories, known)

    def _usable(self, directories: list[Path]) -> list[Path]:
        state_dir = self.config(self.cache_role).state_folder
        return [one for one in directories if one.parent == state_dir or not drives.defect(one)]

    def _disk_bytes_after_change(self, directories: list[Path], known: list[Path]) -> int:
        """The default size follows the drives. One that is clearly lower was chosen, and stays."""
        config = self.config(self.cache_role)
        earlier_bytes = drives.default_size_bytes(self._usable(known), config.state_folder)
        if known and config.cold_max < earlier_bytes * 3 // 4:
            self.warnings.append(
                f"the drives keep their total of {format_size(config.cold_max)}; --disk changes it"
            )
            return config.cold_max
        size_bytes = drives.default_size_bytes(self._usable(directories), config.state_folder)
        return _rounded(max(size_bytes, _MIB))

    def _check_disk_size(self, directories: list[Path], known: list[Path]) -> None:
        size_bytes = self.config(self.cache_role).cold_max
        check_share(size_bytes // len(directories), size_bytes)
        if self._usable(directories) != directories:
            return  # that has its own warning
        if size_bytes > (room_bytes := drives.capacity_bytes(directories, known)):
            self.warnings.append(
                f"the drives have room for only {format_size(room_bytes)} of the KV's "
                f"{format_size(size_bytes)}, so the node will keep less; --disk sets that size"
            )

    def _default_arena_bytes(self, total_bytes: int, available_bytes: int, has_hosts: bool) -> int:
        if self.cache_role == HOST:  # the other half is for the engines and their model files
            free_bytes = min(available_bytes * 3 // 4, available_bytes - _BESIDE_ARENA_BYTES)
            return min(total_bytes // 2, free_bytes, CAPACITY_BYTES_MAX)
        if has_hosts:
            return min(available_bytes * 2 // 3, _MEMBER_BYTES_MAX)
        cold_bytes = self.config(MEMBER).cold_max
        return memory_budget.chart_arena_bytes(available_bytes * 9 // 10, cold_bytes)

    def _size_member_of_hosts(self) -> None:
        """Such a member holds the pins and the directory, and other KV only if no host serves."""
        member = self.values[MEMBER]
        if "memory" not in member:
            share_bytes = self.config(HOST).memory // _MEMBER_SHARES
            arena_bytes = min(max(share_bytes, _ARENA_BYTES_MIN), _MEMBER_BYTES_MAX)
            member["memory"] = _size_text(_rounded(arena_bytes))
        arena_bytes = _arena_bytes(member)
        member.setdefault("pinned_max", _size_text(arena_bytes * 3 // 4))
        directory_bytes = min(arena_bytes, _MEMBER_BYTES_MAX) // 6
        member.setdefault("directory_max", _size_text(_rounded(max(directory_bytes, _MIB))))

    def _check_memory(self, total_bytes: int, available_bytes: int) -> None:
        configs = [self.config(role) for role in self.values]
        needed_bytes = sum(map(memory_budget.fixed_bytes, configs))
        arena = format_size(self.config(self.cache_role).memory)
        need = f"too little memory: with an arena of {arena}, the nodes need"
        if needed_bytes > total_bytes:
            also = ", or --disk, whose index needs memory too" if self.cold_directories() else ""
            raise UsageError(
                f"{need} {format_size(needed_bytes)}, but the machine has "
                f"{format_size(total_bytes)}",
                field="--memory",
                hint=f"lower --memory{also}",
            )
        # Only the growth must be free: the nodes may be running, or their engines may still map
        # the last arena.
        growth_bytes = sum(config.memory for config in configs)
        growth_bytes -= sum(_arena_bytes(one) for one in self.stored.values() if "memory" in one)
        if growth_bytes > available_bytes:
            raise UsageError(
                f"{need} {format_size(growth_bytes)} more, but only "
                f"{format_size(available_bytes)} are available",
                field="--memory",
                hint="lower --memory, or stop other programs",
            )
        if (peak_bytes := sum(map(memory_budget.bound_bytes, configs))) > total_bytes:
            self.warnings.append(
                f"under a peak load the nodes can use {format_size(peak_bytes)} of memory, but "
                f"the machine has {format_size(total_bytes)}: besides --memory, each node has its "
                "index and its transfer buffers"
            )


def add_single_host(
    settings: MachineSettings, state_dir: Path, member_port: int, host_port: int
) -> ClusterFile:
    """Add a member and a host node on loopback, and return the file of a new cluster for them."""
    cluster = ClusterFile.local(
        1,
        1,
        [member_port],
        key_secret=secrets.token_bytes(SECRET_BYTES),
        peer_token=secrets.token_hex(24),
        admin_token=secrets.token_hex(24),
    )
    (member,) = cluster.map.members
    settings.add(
        MEMBER,
        {"name": member.name, "address": member.address, "state_dir": str(state_dir / MEMBER)},
        {},
    )
    host = {
        "name": "host-0",
        "zone": member.zone,
        "address": f"127.0.0.1:{host_port}",
        "state_dir": str(state_dir / HOST),
        "join": member.address,
        "host_token_file": str(settings.directory / HOST_TOKEN_FILE),
    }
    settings.add(HOST, host, {})
    return cluster


def _arena_bytes(values: Values) -> int:
    return load_config({"name": "any", "memory": values["memory"]}).memory


def _rounded(size_bytes: int) -> int:
    unit = _GIB if size_bytes >= 8 * _GIB else _MIB
    return size_bytes // unit * unit


def _size_text(size_bytes: int) -> str | int:
    for name, unit in (("TiB", _GIB << 10), ("GiB", _GIB), ("MiB", _MIB)):
        if size_bytes and size_bytes % unit == 0:
            return f"{size_bytes // unit}{name}"
    return size_bytes
