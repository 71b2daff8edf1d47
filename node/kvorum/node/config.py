"""Node settings: their definition, validation and loading.

A setting has one name everywhere: `drain_s` in TOML, `--drain-s` as a flag and
`KVORUM_NODE_DRAIN_S` in the environment. An unknown name is an error in all three, so that a
misspelled limit does not silently keep its default. Variables that Kubernetes injects for Services
are ignored.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.pacing.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S
from kvorum.core.parsing.documents import parse_toml
from kvorum.core.parsing.values import (
    is_loopback_host,
    parse_addresses,
    parse_boolean,
    parse_duration,
    parse_size,
    parse_unit_price,
    split_address,
)
from kvorum.core.validation import check_name
from kvorum.core.zone_prices import PRICE_MAX
from kvorum.node.engine.settings import (
    CAPACITY_BYTES_MAX,
    DEFAULT_EVICTION,
    EVICTIONS,
    PAGE_BYTES,
    default_cold_index_bytes,
    default_index_bytes,
    default_read_buffer_bytes,
)

_MIB: Final = 1 << 20
_PARTS_MIN: Final = 4
"""The arena must hold this many parts of maximum size: staged writes may use a quarter of it."""

MEMORY_MIN: Final = 1 * _MIB
UNIX_PATH_BYTES_MAX: Final = 107
"""Longest Unix socket path, excluding the terminating NUL of `struct sockaddr_un`."""

_PID_MAX: Final = 2**22

COMPRESSIONS: Final = ("auto", "on", "off")
LOG_FORMATS: Final = ("text", "json")
BACKENDS: Final = ("embedded", "etcd")
HEARTBEAT_DEADLINE_S: Final = 1.0
DRIVES_MAX: Final = 64


_RANGES: Final[dict[str, tuple[float, float]]] = {
    "memory": (MEMORY_MIN, CAPACITY_BYTES_MAX),
    "memory_limit": (0, 1 << 50),
    "part_max": (0, limits.PART_BYTES_MAX),
    "index_max": (0, 1 << 50),
    "pinned_max": (0, 1 << 50),
    "shard": (0, limits.SHARDS_MAX - 1),
    "bulk_port": (0, 65_535),
    "resp_connections_max": (1, 65_536),
    "staging_max": (0, 1 << 40),
    "poll_s": (0.0, SPAN_S_MAX),
    "io_threads": (0, 64),
    "cold_max": (0, 1 << 60),
    "cold_daily_max": (0, 1 << 60),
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
    "repair_max": (0, UNLIMITED_BYTES_PER_S),
    "heal_after_s": (0.0, 86_400.0),
    "spread_max": (0, 1 << 40),
    "scrub_max": (0, 1 << 40),
    "drain_s": (0.0, 3_600.0),
    "cross_zone_price": (0.0, PRICE_MAX),
    "auto_replicas": (0, limits.REPLICAS_MAX),
}

ENVIRONMENT_PREFIX: Final = "KVORUM_NODE_"
AWAIT_READINESS_VARIABLE: Final = "_KVORUM_AWAIT_READINESS"
"""Makes a member report "ready" when it passes its readiness check, not when it starts serving.

`LocalCluster` sets it. It is no setting, because a node of an earlier release would reject that.
"""

SIZES: Final = frozenset(
    {
        "cold_daily_max",
        "cold_max",
        "index_max",
        "memory",
        "memory_limit",
        "part_max",
        "payload_max",
        "pinned_max",
        "pipe_bytes_max",
        "repair_max",
        "scrub_max",
        "spread_max",
        "staging_max",
        "window",
    }
)
"""Settings that take a size such as "512MiB"."""

_SERVICE_LINK: Final = re.compile(
    r"\w*_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)=.*"
    r"|\w*_PORT=(tcp|udp|sctp)://.*"
)
"""NAME=VALUE as Kubernetes sets it in every pod for a Service named kvorum-node[-*]."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """Settings of one node. Sizes are in bytes; names that end in `_s` are in seconds.

    Attributes:
        name: this node's member name.
        join: comma-separated host:port addresses of running members through which a new node joins;
            empty for the members of the cluster file.
        zone: availability zone of a new member.
        shard: shard of a new member; 0 for a member that the cluster already knows.
        address: host:port at which peers and clients reach this node; empty for the address that
            the cluster knows, or for `listen` if the member is new.
        peer_token_file: path of a file that contains the peer token, reloaded when it changes;
            empty for the token in the cluster file.
        state_dir: directory for durable state, such as consensus logs and snapshots; empty for
            NAME.kvorum in the working directory.
        rejoin: start an empty `state_dir` as the replacement of a lost one. Rarely needed: the node
            learns that from its peers.
        auto_readmit: after losing its `state_dir`, the node requests its own readmission to its
            groups. If false, it waits for `kvorum readmit`.
        discard_retired_state: a node that was retired deletes everything in `state_dir` and
            `cold_dir` at its next start, and joins as a new member. If false, it refuses to start.
        consensus: consensus backend: "embedded", or "etcd" to keep the logs in an external etcd
            cluster (needs the `etcd` extra). Must be the same on all nodes.
        etcd_endpoints: comma-separated host:port addresses of one etcd cluster.
        etcd_prefix: prefix of all etcd keys, as a path without a leading or trailing slash.
        etcd_ca: path of the PEM CA certificate for etcd; may be empty only for loopback endpoints.
        etcd_cert: path of the PEM client certificate chain for etcd; requires `etcd_key`.
        etcd_key: path of the private key for `etcd_cert`.
        etcd_username: user for etcd authentication; requires `etcd_password_file`.
        etcd_password_file: path of a file that contains the etcd password.
        payload_max: disk space for strong-tier payloads; 0 for half of what they use and what is
            free at startup.
        listen: host:port to listen on; empty for the member's address.
        http_listen: host:port of the HTTP server for probes, metrics and the status page, or "off";
            empty for the gRPC port plus 2000, or a free port if that one is taken.
        metrics_token_file: path of a file with a token that gives access to /metrics only.
        resp_port: port for Redis clients on the host of `listen`; "off", or "auto" for the gRPC
            port plus 3000, or a free port if that one is taken. See docs/guides/redis.md.
        resp_connections_max: maximum number of connections to the RESP port.
        log_format: format of the log on stderr: "text" or "json".
        memory: size of the arena, a hard limit; at most 1 TiB.
        memory_limit: memory for the whole node. What the other uses leave of it limits the number
            of clients and the strong tier's state; 0 for no limit. See docs/guides/operations.md.
        part_max: largest part that a store may contain; 0 for a quarter of the arena, at most 64
            MiB.
        index_max: memory outside the arena for block metadata, about 400 bytes per block and 360
            more if it is on disk; 0 for a sixteenth of the arena plus 1/2048 of `cold_max`, each at
            least 48 MiB. The latter is at most a quarter of `memory_limit`.
        pinned_max: arena bytes that pinned blocks may occupy; 0 for half of the arena.
        eviction: name of the eviction policy.
        compact_raw: whether the autoscaler's level 1 may compress idle blocks of namespaces whose
            codec is `raw`, the default. Turn it off to keep every view zero-copy.
        bulk: whether to serve the bulk plane, which is faster than gRPC.
        bulk_port: port of the bulk plane on the host of `listen`; 0 picks a free port.
        unix_dir: directory of the bulk plane's Unix socket for local clients; empty for a private
            temporary directory, or one in `state_dir` if there is none.
        share_arena_across_tenants: allow shared memory and `one_sided_transport` even if there are
            several tenants. This is faster, but each such client can read every tenant's blocks.
        one_sided_transport: name of a transport plug-in, such as "nixl", through which clients read
            the arena directly and without TLS; empty for none. See docs/guides/transports.md.
        staging_max: shared memory outside the arena in which local clients stage stores; 0 disables
            staging.
        io_threads: most threads that send, receive, encrypt and checksum large transfers. 0
            disables them, and so does having one CPU.
        poll_s: how long the bulk plane busy-polls for the next request before it sleeps, when
            polling is effective; 0 disables polling.
        cold_dir: comma-separated directories of the cold tier, one per drive; empty disables it.
            It keeps a copy of every block, serves those that left memory, and outlasts a restart.
        cold_max: size of the cold tier on all drives together; 0 if it is disabled.
        cold_daily_max: bytes that the cold tier may write to all drives in 24 hours, to preserve
            their endurance; 0 for no limit.
        cold_store: URL of a remote store behind the cold tier, s3://... or redis://...; empty for
            none.
        offload: name of the engine that takes over checksum, compression and decompression work.
            See docs/guides/offload.md.
        tls_cert: path of the PEM certificate chain; requires `tls_key` and `tls_ca`.
        tls_key: path of the private key for `tls_cert`.
        tls_ca: path of the CA certificate that client and peer certificates must chain to.
        concurrent_calls_max: maximum number of concurrent RPCs.
        concurrent_gets_max: maximum number of concurrent payload reads; each uses up to 3 MB
            outside the arena.
        concurrent_puts_max: maximum number of concurrent stores; each uses up to 3 MB outside the
            arena.
        call_s_max: RPC timeout that applies unless the caller sets an earlier deadline.
        heartbeat_s: interval between heartbeats to each other member.
        down_after_s: time without a heartbeat response after which a member is marked down.
        pipe_bytes_max: payload in the replication queue of one peer; beyond it the oldest entries
            are dropped.
        pipe_entries_max: entries in the replication queue of one peer.
        window: unacknowledged payload in flight to one peer; four times that if the peer pulls.
        pipe_compression: compression of raw blocks during replication: "on", "off", or "auto" for
            peers that are in another zone and on another machine. See docs/design/replication.md.
        repair_s: interval between anti-entropy rounds with the other members of the shard.
        repair_max: most bytes per second for repair and refill; 0 disables both. Below it, the rate
            rises until clients are delayed. See docs/design/replication.md.
        heal_after_s: time without a heartbeat response after which other members of the shard hold
            a member's copies until it returns; 0 disables this, as does disabling repair.
        spread_max: bytes per second for fetching extra copies of blocks in hot slots from
            other zones, and as much again from other shards; 0 disables extra copies.
        scrub_max: bytes per second for background checksum verification, with at most one pass per
            half hour; 0 disables scrubbing.
        drain_s: time at shutdown for giving peers copies of the blocks that only this node holds.
        cross_zone_price: price of 1 GB between zones, such as 0.02; 0 for that of the cluster
            file. `kvorum prices` overrides both. See docs/design/zones.md.
        auto_replicas: copies of each block in a new namespace with the locality "auto", as engines
            create them. The namespace is then spread over the zones, whatever their price. 0 lets
            the price decide. Must be the same on all nodes.
    """

    name: str
    join: str = ""
    zone: str = ""
    shard: int = 0
    address: str = ""
    peer_token_file: str = ""
    state_dir: str = ""
    rejoin: bool = False
    auto_readmit: bool = True
    discard_retired_state: bool = False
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
    http_listen: str = ""
    metrics_token_file: str = ""
    resp_port: str = "off"
    resp_connections_max: int = 1_024
    log_format: str = "text"
    memory: int = 512 * _MIB
    memory_limit: int = 0
    part_max: int = 0
    index_max: int = 0
    pinned_max: int = 0
    eviction: str = DEFAULT_EVICTION
    compact_raw: bool = True
    bulk: bool = True
    bulk_port: int = 0
    unix_dir: str = ""
    share_arena_across_tenants: bool = False
    one_sided_transport: str = ""
    staging_max: int = 64 * _MIB
    io_threads: int = 16
    poll_s: float = SPAN_S_DEFAULT
    cold_dir: str = ""
    cold_max: int = 0
    cold_daily_max: int = 0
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
    pipe_bytes_max: int = 8_192 * _MIB
    pipe_entries_max: int = 65_536
    window: int = 32 * _MIB
    pipe_compression: str = "auto"
    repair_s: float = 10.0
    repair_max: int = UNLIMITED_BYTES_PER_S
    heal_after_s: float = 30.0
    spread_max: int = 32 * _MIB
    scrub_max: int = 16 * _MIB
    drain_s: float = 10.0
    cross_zone_price: float = 0.0
    auto_replicas: int = 0

    def __post_init__(self) -> None:
        self.validate()

    @property
    def tls(self) -> bool:
        """Whether all connections use mutual TLS."""
        return bool(self.tls_cert)

    @property
    def seeds(self) -> tuple[str, ...]:
        """The addresses in `join`."""
        return parse_addresses(self.join, "join") if self.join else ()

    @property
    def state_folder(self) -> Path:
        """The directory for durable state."""
        return Path(self.state_dir or f"{self.name}.kvorum")

    @property
    def capacity_bytes(self) -> int:
        """Size of the arena: `memory` rounded down to whole allocator pages."""
        return self.memory - self.memory % PAGE_BYTES

    @property
    def cold_dirs(self) -> tuple[str, ...]:
        """The directories in `cold_dir`. An existing directory whose name has a comma is one."""
        if "," not in self.cold_dir or os.path.isdir(self.cold_dir):  # noqa: PTH112  # never raises
            return (self.cold_dir,) if self.cold_dir else ()
        return tuple(filter(None, map(str.strip, self.cold_dir.split(","))))

    @property
    def read_buffer_bytes(self) -> int:
        """Size of the cold tier's read buffers, which follow the arena in its memory file."""
        return default_read_buffer_bytes(self.capacity_bytes) if self.cold_dir else 0

    @property
    def index_bytes_max(self) -> int:
        """The effective `index_max`."""
        for_disk = default_cold_index_bytes(self.cold_max, self.memory_limit)
        return self.index_max or default_index_bytes(self.capacity_bytes) + for_disk

    @property
    def part_bytes_max(self) -> int:
        """The effective `part_max`."""
        return self.part_max or min(self.memory // 4, limits.PART_BYTES_MAX)

    def validate(self) -> None:
        """Check each setting and the constraints between settings.

        Raises:
            InvalidArgumentError: a setting is invalid; `field` is its name.
        """
        check_name(self.name, "name")
        if self.zone:
            check_name(self.zone, "zone")
        for field, addresses in (("join", self.seeds), ("address", filter(None, [self.address]))):
            for address in addresses:
                if not is_loopback_host(split_address(address, field)[0]) and not self.tls:
                    raise InvalidArgumentError(
                        f"{address} is not loopback and TLS is off",
                        field=field,
                        hint="use a loopback address or enable TLS",
                    )
        self._check_ranges()
        self._check_listen()
        self._check_resp()
        if self.eviction not in EVICTIONS:
            raise InvalidArgumentError(
                f"unknown eviction policy {shown(self.eviction)}",
                field="eviction",
                limit="one of " + ", ".join(sorted(EVICTIONS)),
            )
        if self.log_format not in LOG_FORMATS:
            raise InvalidArgumentError(
                f"invalid log_format {shown(self.log_format)}",
                field="log_format",
                limit="one of " + ", ".join(LOG_FORMATS),
            )
        if self.pipe_compression not in COMPRESSIONS:
            raise InvalidArgumentError(
                f"invalid pipe_compression {shown(self.pipe_compression)}",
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
                "incomplete TLS settings",
                field=("tls_cert", "tls_key", "tls_ca")[given.index(False)],
                hint="set all of tls_cert, tls_key and tls_ca, or none",
            )

    def _check_consensus(self) -> None:
        if self.consensus not in BACKENDS:
            raise InvalidArgumentError(
                f"unknown consensus backend {shown(self.consensus)}",
                field="consensus",
                limit="one of " + ", ".join(BACKENDS),
            )
        if (self.consensus == "etcd") != bool(self.etcd_endpoints):
            raise InvalidArgumentError(
                f"consensus is {self.consensus!r}, but etcd_endpoints is "
                f"{shown(self.etcd_endpoints)}",
                field="etcd_endpoints" if self.consensus == "etcd" else "consensus",
                hint="set etcd_endpoints if and only if consensus is 'etcd'",
            )
        if self.etcd_endpoints:
            parse_addresses(self.etcd_endpoints, "etcd_endpoints")
        for one, other in (("etcd_cert", "etcd_key"), ("etcd_username", "etcd_password_file")):
            if bool(getattr(self, one)) != bool(getattr(self, other)):
                missing = other if getattr(self, one) else one
                raise InvalidArgumentError(
                    f"{missing} is missing", field=missing, hint=f"set both {one} and {other}"
                )
        if self.rejoin and self.consensus == "etcd":
            raise InvalidArgumentError(
                "rejoin does not apply to the etcd backend, which keeps no log on the node's disk",
                field="rejoin",
                hint="unset rejoin",
            )

    def _check_flags(self) -> None:
        for name in (
            "auto_readmit",
            "bulk",
            "compact_raw",
            "discard_retired_state",
            "rejoin",
            "share_arena_across_tenants",
        ):
            value = getattr(self, name)
            if not isinstance(value, bool):
                raise InvalidArgumentError(
                    f"{name} is {shown(value)}", field=name, limit="true or false"
                )

    def _check_bulk(self) -> None:
        transport = self.one_sided_transport
        if not isinstance(transport, str) or len(transport) > limits.OFFLOAD_CHARS_MAX:
            raise InvalidArgumentError(
                f"one_sided_transport is {shown(transport)}",
                field="one_sided_transport",
                limit=f"a name of at most {limits.OFFLOAD_CHARS_MAX} characters",
            )
        if transport and not self.bulk:
            raise InvalidArgumentError(
                "one_sided_transport requires the bulk plane",
                field="one_sided_transport",
                hint="set bulk, or unset one_sided_transport",
            )
        room = UNIX_PATH_BYTES_MAX - len(f"/{self.name[:40]}-{_PID_MAX}.sock")
        if len(os.fsencode(self.unix_dir)) > room:
            raise InvalidArgumentError(
                f"unix_dir is {len(os.fsencode(self.unix_dir))} bytes long",
                field="unix_dir",
                limit=f"{room} bytes",
                hint=f"a socket path is limited to {UNIX_PATH_BYTES_MAX} bytes",
            )

    def _check_cold(self) -> None:
        if bool(self.cold_dir) != bool(self.cold_max):
            raise InvalidArgumentError(
                "incomplete cold tier settings",
                field="cold_max" if self.cold_dir else "cold_dir",
                hint="set both cold_dir and cold_max, or neither",
            )
        for name in ("cold_store", "cold_daily_max"):
            if getattr(self, name) and not self.cold_dir:
                raise InvalidArgumentError(
                    f"{name} requires a cold tier", field=name, hint="set cold_dir and cold_max"
                )
        distinct = set(map(os.path.normpath, self.cold_dirs))
        is_list = 0 < len(distinct) == len(self.cold_dirs) <= DRIVES_MAX
        if self.cold_dir and not is_list:
            raise InvalidArgumentError(
                f"invalid cold_dir {shown(self.cold_dir)}",
                field="cold_dir",
                limit=f"1 to {DRIVES_MAX} different directories, separated by commas",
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
                limit=f"at least heartbeat_s + {HEARTBEAT_DEADLINE_S}",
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

    def _check_resp(self) -> None:
        port = self.resp_port
        is_number = re.fullmatch(r"[0-9]{1,5}", str(port)) and 0 < int(port) <= 65_535
        if port not in ("off", "auto") and not is_number:
            raise InvalidArgumentError(
                f"invalid resp_port {shown(port)}",
                field="resp_port",
                limit='1 to 65535, "auto" or "off"',
            )

    def _check_listen(self) -> None:
        if self.http_listen not in ("", "off"):
            try:
                split_address(self.http_listen)
            except InvalidArgumentError as error:
                raise InvalidArgumentError(
                    f"invalid http_listen {shown(self.http_listen)}",
                    field="http_listen",
                    limit='host:port or "off"',
                ) from error
        if not self.listen:
            return
        host, _ = split_address(self.listen, "listen")
        if not self.tls and not is_loopback_host(host):
            raise InvalidArgumentError(
                f"listen address {self.listen} is not loopback and TLS is off",
                field="listen",
                hint="use a loopback address or enable TLS",
            )


def _check(holds: bool, config: NodeConfig, name: str) -> None:
    if not holds:
        raise InvalidArgumentError(
            f"{name} is {getattr(config, name)}", field=name, limit="at most concurrent_calls_max"
        )


def load_config(
    flags: Mapping[str, object], environment: Mapping[str, str] | None = None, toml_text: str = ""
) -> NodeConfig:
    """Build the configuration. Flags override the environment, which overrides the file.

    Args:
        flags: settings by field name; None means not given.
        environment: environment variables; only those with `ENVIRONMENT_PREFIX` are read.
        toml_text: contents of a settings file; empty for none.

    Raises:
        InvalidArgumentError: a name is unknown, a value has the wrong type, or validation fails.
    """
    given = {name: value for name, value in flags.items() if value is not None}
    merged = (
        _check_names(parse_toml(toml_text, "the settings file", "settings"))
        | _from_environment(environment or {})
        | _check_names(given)
    )
    missing = [f.name for f in fields(NodeConfig) if f.default is MISSING and f.name not in merged]
    for name in missing:
        raise InvalidArgumentError(
            f"{name} is not set", field=name, hint="this setting is required"
        )
    values = {name: _parse(name, value) for name, value in merged.items()}
    return NodeConfig(**values)  # type: ignore[arg-type]  # each parser returns its field's type


def _from_environment(environment: Mapping[str, str]) -> dict[str, object]:
    values: dict[str, object] = {}
    for key, value in environment.items():
        if key.startswith(ENVIRONMENT_PREFIX) and not _SERVICE_LINK.fullmatch(f"{key}={value}"):
            name = key.removeprefix(ENVIRONMENT_PREFIX).lower()
            values |= _check_names({name: value}, f" in the variable {key:.100}")
    return values


def _check_names(values: Mapping[str, object], source: str = "") -> dict[str, object]:
    names = {field.name for field in fields(NodeConfig)}
    for name in values:
        if name not in names:
            raise InvalidArgumentError(
                f"unknown setting {name!r:.100}{source}",
                field=name[:100],
                hint="known settings: " + ", ".join(sorted(names)),
            )
    return dict(values)


def _parse(name: str, value: object) -> object:
    types = {field.name: str(field.type) for field in fields(NodeConfig)}
    kind = "size" if name in SIZES else "price" if name.endswith("_price") else types[name]
    if name == "resp_port" and type(value) is int:
        value = str(value)
    if name == "cold_dir" and type(value) is list and all(type(one) is str for one in value):
        value = ",".join(value)
    if isinstance(value, str):
        return _FROM_TEXT[kind](value, name)
    wanted: dict[str, type | tuple[type, ...]] = {
        "size": int,
        "int": int,
        "float": (int, float),
        "price": (int, float),
        "bool": bool,
    }
    is_flag = isinstance(value, bool) == (kind == "bool")
    if not is_flag or kind not in wanted or not isinstance(value, wanted[kind]):
        raise _type_error(name, kind)
    return value


def _parse_integer(text: str, name: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise _type_error(name, "int") from None


_FROM_TEXT: Final[Mapping[str, Callable[[str, str], object]]] = {
    "size": parse_size,
    "int": _parse_integer,
    "float": parse_duration,
    "price": parse_unit_price,
    "bool": parse_boolean,
    "str": lambda text, _: text.strip("\r\n"),  # a variable filled from a file ends in a newline
}


def _type_error(name: str, kind: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{name} has the wrong type",
        field=name,
        limit={
            "str": "text",
            "int": "an integer",
            "float": "a duration",
            "price": "a number",
            "size": "a size",
            "bool": "true or false",
        }[kind],
    )
