"""NodeConfig: every setting of a node, checked as a whole before anything is built.

A setting has one name everywhere: `drain_s` in a TOML file, `--drain-s` as a flag,
`KVORUM_NODE_DRAIN_S` in the environment. `kvorum.node.config` reads those three.

Settings: reads a `NodeConfig` from flags, the environment and a TOML file, in that order.

All three use the names of `NodeConfig`'s fields, and in all three an unknown name is an error: a
misspelt limit must not silently be the default.
"""

from __future__ import annotations

import ipaddress
import os
import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.validation import check_name
from kvorum.node.engine.settings import DEFAULT_EVICTION, EVICTIONS, PAGE_BYTES
from kvorum.placement import split_address

_MIB: Final = 1 << 20
_PARTS_MIN: Final = 4
"""Parts of the largest size that must fit in: what arrives may fill a quarter of the arena."""

MEMORY_MIN: Final = 1 * _MIB
UNIX_PATH_BYTES_MAX: Final = 107
"""Bytes of a Unix socket's path; `struct sockaddr_un` has one more, for the end."""

_PID_MAX: Final = 2**22

COMPRESSIONS: Final = ("auto", "on", "off")
BACK_ENDS: Final = ("embedded", "etcd")
HEARTBEAT_DEADLINE_S: Final = 1.0
"""Seconds that one heartbeat may take."""


_RANGES: Final[dict[str, tuple[float, float]]] = {
    "memory": (MEMORY_MIN, 1 << 50),
    "part_max": (0, limits.PART_BYTES_MAX),
    "index_max": (0, 1 << 50),
    "pinned_max": (0, 1 << 50),
    "bulk_port": (0, 65_535),
    "staging_max": (0, 1 << 40),
    "poll_s": (0.0, SPAN_S_MAX),
    "cold_max": (0, 1 << 60),
    "payload_max": (0, 1 << 60),
    "concurrent_calls_max": (1, 65_536),
    "concurrent_gets_max": (1, 65_536),
    "concurrent_puts_max": (1, 65_536),
    "call_s_max": (0.01, limits.CALL_S_MAX),
    "heartbeat_s": (0.05, 60.0),
    "down_after_s": (0.05, 3_600.0),
    "pipe_bytes_max": (limits.FRAME_BYTES, 1 << 50),
    "pipe_entries_max": (2, 1 << 24),
    "window": (limits.FRAME_BYTES, 1 << 40),
    "repair_s": (0.05, 3_600.0),
    "repair_max": (0, 1 << 40),
    "heal_after_s": (0.0, 86_400.0),
    "spread_max": (0, 1 << 40),
    "scrub_max": (0, 1 << 40),
    "drain_s": (0.0, 3_600.0),
}

ENVIRONMENT_PREFIX: Final = "KVORUM_NODE_"

SIZES: Final = frozenset(
    {
        "cold_max",
        "index_max",
        "memory",
        "part_max",
        "payload_max",
        "pinned_max",
        "pipe_bytes_max",
        "repair_max",
        "scrub_max",
        "staging_max",
        "window",
    }
)
"""Settings that take a size such as "512MiB"."""

_UNITS: Final = {"": 1, "b": 1} | {
    prefix + suffix: base**power
    for suffix, base in (("b", 1000), ("ib", 1024))
    for power, prefix in enumerate("kmgt", start=1)
}
_SIZE: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]*)", re.ASCII)


_FLAGS: Final = {"true": True, "on": True, "1": True, "false": False, "off": False, "0": False}


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """Settings of one node. Sizes are in bytes; a name that ends in `_s` is in seconds.

    Attributes:
        name: the member of the cluster file that this node is.
        state_dir: folder of what must outlive the node: logs and snapshots of its consensus groups;
            empty for NAME.kvorum in the working directory.
        rejoin: whether the node lost its `state_dir` and waits to be readmitted; see
            docs/consensus.md.
        consensus: back end of the groups: "embedded", or "etcd" to keep their logs in an etcd that
            somebody else runs, which needs the extra `etcd`. All nodes of a cluster have the same.
        etcd_endpoints: host:port of the members of one etcd cluster, with commas between.
        etcd_prefix: what all keys in etcd begin with, as a path without a slash at its ends.
        etcd_ca: path of the authority of etcd's certificates, PEM; empty on loopback only.
        etcd_cert: path of the certificate chain for etcd, PEM; with `etcd_key` or not at all.
        etcd_key: path of its private key.
        etcd_username: for etcd's own authentication; with `etcd_password_file` or not at all.
        etcd_password_file: path of a file with the password.
        payload_max: bytes on disk that the strong tier's payloads may take; 0 for half of what is
            free at the start.
        listen: host:port to serve on; empty for the member's address.
        memory: size of the arena, a hard limit.
        part_max: the largest part that a store may bring; 0 for a quarter of the arena, at most
            64 MiB.
        index_max: memory, besides the arena, for what describes blocks: about 400 bytes each; 0 for
            a sixteenth of the arena, but 48 MiB at least.
        pinned_max: bytes of the arena that pins may hold; 0 for half of it.
        eviction: name of the eviction policy.
        bulk: whether clients may take the bulk plane, which is faster than gRPC.
        bulk_port: port of the bulk plane, on the host of `listen`; 0 draws one.
        unix_dir: folder of the bulk plane's Unix socket, for clients on this machine; empty for a
            private temporary one.
        share_arena_across_tenants: whether clients on this machine may map the arena although
            there are several tenants. Faster, but each can then read the blocks of all tenants.
        staging_max: memory, besides the arena, in which clients on this machine prepare stores;
            0 keeps them from it.
        poll_s: for how long the bulk plane looks for the next request before it sleeps, where that
            pays; 0 to sleep at once.
        cold_dir: folder of the cold tier, which keeps evicted blocks on disk; empty for none.
        cold_max: size of the cold tier; 0 without one.
        cold_store: URL of a store behind the cold tier, s3://... or redis://...; empty for none.
        offload: name of the offload engine that compresses; see docs/offload.md.
        tls_cert: path of the certificate chain, PEM; with `tls_key` and `tls_ca` or not at all.
        tls_key: path of its private key.
        tls_ca: path of the authority whose certificates clients and peers must show.
        concurrent_calls_max: calls served at once.
        concurrent_gets_max: reads of payload served at once; each takes up to 3 MB of memory
            besides the arena.
        concurrent_puts_max: stores served at once; the same holds.
        call_s_max: what a call may take when its caller sets no earlier deadline.
        heartbeat_s: between two heartbeats to every other member.
        down_after_s: without an answer, after which a member counts as down.
        pipe_bytes_max: payload queued for one peer; the oldest is let go beyond.
        pipe_entries_max: entries queued for one peer.
        window: payload sent to one peer and not acknowledged yet.
        pipe_compression: whether raw blocks are compressed on their way to peers: "auto" for peers
            in other zones and on other machines, "on" or "off"; see docs/architecture.md.
        repair_s: between two comparisons with the other members of the shard.
        repair_max: payload a second that bringing them what they lack may take; 0 for no repair.
        heal_after_s: without an answer of a member of the shard, after which others hold copies in
            its place until it is back; 0 for never, as without repair.
        spread_max: bytes a second of blocks in hot slots that may come from other zones because
            they are read here, though fewer copies would do; 0 for none.
        scrub_max: bytes a second that are looked at though nobody reads them, to find damage before
            it is needed: one pass in half an hour at most; 0 for none.
        drain_s: what passing on to the peers may take at the end.
    """

    name: str
    state_dir: str = ""
    rejoin: bool = False
    consensus: str = "embedded"
    etcd_endpoints: str = ""
    etcd_prefix: str = "kvorum"
    etcd_ca: str = ""
    etcd_cert: str = ""
    etcd_key: str = ""
    etcd_username: str = ""
    etcd_password_file: str = ""
    payload_max: int = 0
    listen: str = ""
    memory: int = 512 * _MIB
    part_max: int = 0
    index_max: int = 0
    pinned_max: int = 0
    eviction: str = DEFAULT_EVICTION
    bulk: bool = True
    bulk_port: int = 0
    unix_dir: str = ""
    share_arena_across_tenants: bool = False
    staging_max: int = 64 * _MIB
    poll_s: float = SPAN_S_DEFAULT
    cold_dir: str = ""
    cold_max: int = 0
    cold_store: str = ""
    offload: str = "software"
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    concurrent_calls_max: int = 1_024
    concurrent_gets_max: int = 32
    concurrent_puts_max: int = 32
    call_s_max: float = limits.CALL_S_MAX
    heartbeat_s: float = 1.0
    down_after_s: float = 3.0
    pipe_bytes_max: int = 256 * _MIB
    pipe_entries_max: int = 65_536
    window: int = 32 * _MIB
    pipe_compression: str = "auto"
    repair_s: float = 10.0
    repair_max: int = 64 * _MIB
    heal_after_s: float = 30.0
    spread_max: int = 32 * _MIB
    scrub_max: int = 16 * _MIB
    drain_s: float = 10.0

    def __post_init__(self) -> None:
        self.validate()

    @property
    def tls(self) -> bool:
        """Whether both sides of every connection show certificates."""
        return bool(self.tls_cert)

    @property
    def state_folder(self) -> Path:
        """The folder of what must outlive the node."""
        return Path(self.state_dir or f"{self.name}.kvorum")

    @property
    def capacity_bytes(self) -> int:
        """Bytes of the arena: `memory`, rounded down to what it is divided into."""
        return self.memory - self.memory % PAGE_BYTES

    @property
    def part_bytes_max(self) -> int:
        """Bytes of the largest part that a store may bring."""
        return self.part_max or min(self.memory // 4, limits.PART_BYTES_MAX)

    def validate(self) -> None:
        """Check every setting, and what holds between settings.

        Raises:
            InvalidArgumentError: a setting is out of range or contradicts another; `field` is the
                setting's name.
        """
        check_name(self.name, "name")
        self._check_ranges()
        self._check_listen()
        if self.eviction not in EVICTIONS:
            raise InvalidArgumentError(
                f"eviction is {shown(self.eviction)}",
                field="eviction",
                limit="one of " + ", ".join(sorted(EVICTIONS)),
            )
        if self.pipe_compression not in COMPRESSIONS:
            raise InvalidArgumentError(
                f"pipe_compression is {shown(self.pipe_compression)}",
                field="pipe_compression",
                limit="one of " + ", ".join(COMPRESSIONS),
            )
        self._check_tls()
        self._check_consensus()
        self._check_flags()
        self._check_bulk()
        self._check_cold()
        self._check_offload()
        _check(self.concurrent_gets_max <= self.concurrent_calls_max, self, "concurrent_gets_max")
        _check(self.concurrent_puts_max <= self.concurrent_calls_max, self, "concurrent_puts_max")
        self._check_sizes()

    def _check_tls(self) -> None:
        given = [bool(path) for path in (self.tls_cert, self.tls_key, self.tls_ca)]
        if any(given) and not all(given):
            raise InvalidArgumentError(
                "TLS needs a certificate, its key and an authority",
                field=("tls_cert", "tls_key", "tls_ca")[given.index(False)],
                limit="all of tls_cert, tls_key and tls_ca, or none",
            )

    def _check_consensus(self) -> None:
        if self.consensus not in BACK_ENDS:
            raise InvalidArgumentError(
                f"consensus is {shown(self.consensus)}",
                field="consensus",
                limit="one of " + ", ".join(BACK_ENDS),
            )
        if (self.consensus == "etcd") != bool(self.etcd_endpoints):
            raise InvalidArgumentError(
                "etcd's endpoints go with the back end etcd",
                field="etcd_endpoints" if self.consensus == "etcd" else "consensus",
                limit='etcd_endpoints with consensus = "etcd", and not without',
            )
        for one, other in (("etcd_cert", "etcd_key"), ("etcd_username", "etcd_password_file")):
            if bool(getattr(self, one)) != bool(getattr(self, other)):
                missing = other if getattr(self, one) else one
                raise InvalidArgumentError(
                    f"{missing} is missing", field=missing, limit=f"both of {one} and {other}"
                )
        if self.rejoin and self.consensus == "etcd":
            raise InvalidArgumentError(
                "nothing of a log in etcd is lost with a node's disk", field="rejoin", limit="false"
            )

    def _check_flags(self) -> None:
        for name in ("bulk", "rejoin", "share_arena_across_tenants"):
            value = getattr(self, name)
            if not isinstance(value, bool):
                raise InvalidArgumentError(
                    f"{name} is {shown(value)}", field=name, limit="true or false"
                )

    def _check_bulk(self) -> None:
        room = UNIX_PATH_BYTES_MAX - len(f"/{self.name[:40]}-{_PID_MAX}.sock")
        if len(os.fsencode(self.unix_dir)) > room:
            raise InvalidArgumentError(
                f"unix_dir has {len(os.fsencode(self.unix_dir))} bytes",
                field="unix_dir",
                limit=f"{room} bytes: a socket's whole path has at most {UNIX_PATH_BYTES_MAX}",
            )

    def _check_cold(self) -> None:
        if bool(self.cold_dir) != bool(self.cold_max):
            raise InvalidArgumentError(
                "a cold tier needs a folder and a size",
                field="cold_max" if self.cold_dir else "cold_dir",
                limit="both of cold_dir and cold_max, or none",
            )
        if self.cold_store and not self.cold_dir:
            raise InvalidArgumentError(
                "a store stands behind a cold tier", field="cold_store", limit="with cold_dir only"
            )

    def _check_offload(self) -> None:
        is_name = isinstance(self.offload, str)
        if not is_name or not 0 < len(self.offload) <= limits.OFFLOAD_CHARS_MAX:
            raise InvalidArgumentError(
                f"offload is {shown(self.offload)}",
                field="offload",
                limit=f"1 to {limits.OFFLOAD_CHARS_MAX} characters",
            )

    def _check_sizes(self) -> None:
        if self.memory < _PARTS_MIN * self.part_bytes_max:
            raise InvalidArgumentError(
                f"memory is {self.memory} bytes",
                field="memory",
                limit=f"at least {_PARTS_MIN} * part_max",
            )
        if self.pinned_max > self.capacity_bytes:
            raise InvalidArgumentError(
                f"pinned_max is {self.pinned_max} bytes",
                field="pinned_max",
                limit=f"memory, {self.capacity_bytes} bytes",
            )
        if self.down_after_s < self.heartbeat_s + HEARTBEAT_DEADLINE_S:
            raise InvalidArgumentError(
                f"down_after_s is {self.down_after_s}",
                field="down_after_s",
                limit=f"at least heartbeat_s + {HEARTBEAT_DEADLINE_S}: one heartbeat may be lost",
            )
        if self.pipe_bytes_max < self.window:
            raise InvalidArgumentError(
                f"pipe_bytes_max is {self.pipe_bytes_max}",
                field="pipe_bytes_max",
                limit="at least window",
            )

    def _check_ranges(self) -> None:
        for name, (low, high) in _RANGES.items():
            value = getattr(self, name)
            if isinstance(value, bool) or not low <= value <= high:
                raise InvalidArgumentError(
                    f"{name} is {value!r}", field=name, limit=f"{low} to {high}"
                )

    def _check_listen(self) -> None:
        if not self.listen:
            return
        host, _ = split_address(self.listen)
        if not self.tls and not _is_loopback(host):
            raise InvalidArgumentError(
                f"{self.listen} can be reached from other machines",
                field="listen",
                limit="a loopback address, or TLS",
            )


def _check(holds: bool, config: NodeConfig, name: str) -> None:
    if not holds:
        raise InvalidArgumentError(
            f"{name} is {getattr(config, name)}", field=name, limit="at most concurrent_calls_max"
        )


def _is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False  # a host name may resolve to anything


def parse_size(text: str, field: str = "size") -> int:
    """Return the bytes that `text` names: "512MiB", "1.5 GB", "65536".

    Raises:
        InvalidArgumentError: not a number with one of the units B, kB, MB, GB, TB, KiB, MiB, GiB,
            TiB, or not a whole number of bytes.
    """
    match = _SIZE.fullmatch(text.strip())
    unit = _UNITS.get(match[2].lower()) if match else None
    if match is None or unit is None:
        raise InvalidArgumentError(
            f"{text!r:.100} is no size", field=field, limit="a number with B, kB, KiB, MiB, GiB ..."
        )
    size = float(match[1]) * unit if "." in match[1] else int(match[1]) * unit
    if size != int(size):
        raise InvalidArgumentError(
            f"{text!r} is not a whole number of bytes", field=field, limit="whole bytes"
        )
    return int(size)


def load_config(
    flags: Mapping[str, object],
    environment: Mapping[str, str] | None = None,
    toml_text: str = "",
) -> NodeConfig:
    """Return the configuration: a flag goes before the environment, that before the file.

    Args:
        flags: settings by field name; those that are None were not given.
        environment: all environment variables; only those with `ENVIRONMENT_PREFIX` count.
        toml_text: text of a settings file; empty for none.

    Raises:
        InvalidArgumentError: a name is unknown, a value is of another type, or see
            `NodeConfig.validate`.
    """
    given = {name: value for name, value in flags.items() if value is not None}
    merged = _known(_table(toml_text)) | _known(_named(environment or {})) | _known(given)
    missing = [f.name for f in fields(NodeConfig) if f.default is MISSING and f.name not in merged]
    for name in missing:
        raise InvalidArgumentError(f"{name} is not set", field=name, limit="required")
    values = {name: _parse(name, value) for name, value in merged.items()}
    return NodeConfig(**values)  # type: ignore[arg-type]  # each parser returns its field's type


def _table(toml_text: str) -> Mapping[str, object]:
    try:
        return tomllib.loads(toml_text)
    except tomllib.TOMLDecodeError as error:
        raise InvalidArgumentError(
            f"the settings file is not TOML: {error}", field="settings", limit="TOML 1.0"
        ) from error


def _named(environment: Mapping[str, str]) -> Mapping[str, object]:
    return {
        key.removeprefix(ENVIRONMENT_PREFIX).lower(): value
        for key, value in environment.items()
        if key.startswith(ENVIRONMENT_PREFIX)
    }


def _known(values: Mapping[str, object]) -> dict[str, object]:
    names = {field.name for field in fields(NodeConfig)}
    for name in values:
        if name not in names:
            raise InvalidArgumentError(
                f"there is no setting {name!r:.100}", field=name[:100], limit=", ".join(names)
            )
    return dict(values)


def _parse(name: str, value: object) -> object:
    types = {field.name: str(field.type) for field in fields(NodeConfig)}
    kind = "size" if name in SIZES else types[name]
    if isinstance(value, str):
        return _FROM_TEXT[kind](name, value)
    wanted: dict[str, type | tuple[type, ...]] = {
        "size": int,
        "int": int,
        "float": (int, float),
        "bool": bool,
    }
    is_flag = isinstance(value, bool) == (kind == "bool")
    if not is_flag or kind not in wanted or not isinstance(value, wanted[kind]):
        raise _wrong(name, kind)
    return value


def _number(name: str, text: str, parse: Callable[[str], object], kind: str) -> object:
    try:
        return parse(text)
    except ValueError:
        raise _wrong(name, kind) from None


def _flag(name: str, text: str) -> bool:
    found = _FLAGS.get(text.strip().lower())
    if found is None:
        raise _wrong(name, "bool")
    return found


_FROM_TEXT: Final[Mapping[str, Callable[[str, str], object]]] = {
    "size": lambda name, text: parse_size(text, name),
    "int": lambda name, text: _number(name, text, int, "int"),
    "float": lambda name, text: _number(name, text, float, "float"),
    "bool": _flag,
    "str": lambda _, text: text,
}


def _wrong(name: str, kind: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{name} is of another type",
        field=name,
        limit={
            "str": "text",
            "int": "an integer",
            "float": "a number",
            "size": "a size",
            "bool": "true or false",
        }[kind],
    )
