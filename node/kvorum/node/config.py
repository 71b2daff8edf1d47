"""Node settings: their definition, validation and loading.

A setting has one name everywhere: `drain_s` in TOML, `--drain-s` as a flag and
`KVORUM_NODE_DRAIN_S` in the environment. An unknown name is an error in all three, so that a
misspelled limit does not silently keep its default. Variables that Kubernetes injects for Services
are ignored.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.config.settings import (
    BOOLEAN,
    DURATION,
    INTEGER,
    PRICE,
    SIZE,
    SIZE_PER_S,
    TEXT,
    check_fields,
    choice,
    dotted_fields,
    load,
    require,
    require_order,
    setting,
    unknown_setting,
)
from kvorum.core.config.zone_prices import PRICE_MAX
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.pacing.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S
from kvorum.core.parsing.documents import parse_toml
from kvorum.core.parsing.values import is_loopback_host, parse_addresses, split_address
from kvorum.core.validation import check_name
from kvorum.node.engine.settings import (
    CAPACITY_BYTES_MAX,
    DEFAULT_EVICTION,
    EVICTIONS,
    PAGE_BYTES,
    default_cold_index_bytes,
    default_decode_buffer_bytes,
    default_index_bytes,
    default_read_buffer_bytes,
)
from kvorum.system.local_peers import EVERYONE, Users

_MIB: Final = 1 << 20
_PARTS_MIN: Final = 4
"""The arena must hold this many parts of maximum size: staged writes may use a quarter of it."""

MEMORY_MIN: Final = 1 * _MIB
UNIX_PATH_BYTES_MAX: Final = 107
"""Longest Unix socket path, excluding the terminating NUL of `struct sockaddr_un`."""

_PID_MAX: Final = 2**22

HEARTBEAT_DEADLINE_S: Final = 1.0
DRIVES_MAX: Final = 64

ENVIRONMENT_PREFIX: Final = "KVORUM_NODE_"
AWAIT_READINESS_VARIABLE: Final = "_KVORUM_AWAIT_READINESS"
"""Makes a member report "ready" when it passes its readiness check, not when it starts serving.

`LocalCluster` sets it. It is no setting, because operators have no use for it.
"""
SUPERVISED_VARIABLE: Final = "_KVORUM_SUPERVISED"
"""Keeps a second signal from ending the drain, because the parent kills the node for that.

A logout or a service manager signals every process, and the parent then signals its nodes too.
"""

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
        host_token_file: path of a file that contains the host token, reloaded when it changes. With
            `join`, a host node or an edge needs neither the cluster file nor the peer token.
        state_dir: directory for durable state, such as consensus logs and snapshots; empty for
            NAME.kvorum in the working directory.
        rejoin: start an empty `state_dir` as the replacement of a lost one. Rarely needed: the node
            learns that from its peers.
        auto_readmit: after losing its `state_dir`, the node requests its own readmission to its
            groups. If false, it waits for `kvorum readmit`.
        discard_retired_state: a node that was retired deletes everything in `state_dir` and
            `cold_dir` at its next start, and joins as a new member. If false, it refuses to start.
        consensus: consensus backend: "embedded", or "etcd" to keep the logs in an external etcd
            cluster (needs the package aetcd). Must be the same on all nodes.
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
        allow_users: comma-separated local users whom a node without TLS serves, besides its own
            user and root: names, ids, @GROUP, or * for all. With TLS, they read the HTTP port on
            loopback without a token. See docs/guides/single-host.md.
        resp_port: port for Redis clients on the host of `listen`; "off", or "auto" for the gRPC
            port plus 3000, or a free port if that one is taken. See docs/guides/redis.md.
        resp_connections_max: maximum number of connections to the RESP port.
        log_format: format of the log on stderr: "text" or "json".
        memory: size of the arena, a hard limit; at most 1 TiB.
        memory_limit: memory for the whole node. What the other uses leave of it limits the number
            of clients and the strong tier's state; 0 for no limit. See docs/reference/memory.md.
        part_max: largest part that a store may contain; 0 for a quarter of the arena, at most 64
            MiB.
        index_max: memory outside the arena for block metadata, about 400 bytes per block and 360
            more if it is on disk; 0 for a sixteenth of the arena plus 1/2048 of `cold_max`, each at
            least 48 MiB. The latter is at most a quarter of `memory_limit`.
        directory_max: memory for the locations of host nodes' blocks, 11 bytes each; 0 for as much
            as `index_max`, which a member then hardly uses. If it is set, new namespaces use
            host nodes even before the first one has started. See docs/guides/hosts.md.
        pinned_max: arena bytes that a member keeps for pinned blocks; 0 for half of the arena.
            Further ones are read from its disk, which limits the pins: half of `cold_max`, or
            without `cold_dir` up to 45 % of the file system of `state_dir`. A host keeps no pins.
        eviction: name of the eviction policy.
        compact_raw: whether the autoscaler's level 1 may compress idle blocks of namespaces whose
            codec is `raw`, the default. Turn it off so that no hit waits for decoding.
        bulk: whether to serve the bulk plane, which is faster than gRPC.
        bulk_port: port of the bulk plane on the host of `listen`; 0 picks a free port.
        unix_dir: directory of the bulk plane's Unix socket for local clients; empty for a private
            temporary directory, or one in `state_dir` if there is none.
        share_arena_across_tenants: allow shared memory and `one_sided_transport` even if there are
            several tenants. This is faster, but each such client can read every tenant's blocks.
        writable_arena: whether the local clients of a host node's only tenant may make their
            mapping of the arena writable, as many GPU drivers require for DMA. Turn it off to keep
            the arena read-only; such a GPU then loads hits through a buffer. With
            `share_arena_across_tenants`, it is always read-only.
        one_sided_transport: name of a transport plug-in, such as "nixl", through which clients read
            the arena directly and without TLS, and host nodes each other's; empty for none. See
            docs/guides/transports.md.
        staging_max: shared memory outside the arena in which local clients stage stores; 0 disables
            staging.
        io_threads: most threads that send, receive, encrypt and checksum large transfers. 0
            disables them, and so does having one CPU.
        poll_s: how long the bulk plane busy-polls for the next request before it sleeps, when
            polling is effective; 0 disables polling.
        cold_dir: comma-separated directories of the cold tier, one per drive; empty disables it.
            It keeps a copy of every block, serves those that left memory, and outlasts a restart.
            See docs/guides/disks.md.
        cold_max: size of the cold tier on all drives together; 0 if it is disabled.
        cold_daily_max: bytes that the cold tier may write to all drives in 24 hours, to preserve
            their endurance; 0 for no limit.
        discard_drives: empty the drives of `cold_dir` that have another cluster's blocks. If false,
            the node refuses to start with such a drive. See docs/guides/disks.md.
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
        drain_s: time at shutdown for saving the blocks that only this node's memory holds, to its
            disk or to peers. A host node serves them to other hosts meanwhile.
        cross_zone_price: price of 1 GB between zones, such as 0.02; 0 for that of the cluster
            file. `kvorum prices` overrides both. See docs/design/zones.md.
        auto_replicas: copies of each block in a new namespace with the locality "auto", as engines
            create them. The namespace is then spread over the zones, whatever their price. 0 lets
            the price decide. Must be the same on all nodes.
        auto_host_lease_s: how long host nodes serve a namespace without the members, if it is
            created on them or moved there without a `host_lease_s`, as those of engines are. Must
            be the same on all members.
    """

    name: str
    join: str = ""
    zone: str = ""
    shard: int = setting(0, INTEGER, 0, limits.SHARDS_MAX - 1)
    address: str = ""
    peer_token_file: str = ""
    host_token_file: str = ""
    state_dir: str = ""
    rejoin: bool = setting(False, BOOLEAN)
    auto_readmit: bool = setting(True, BOOLEAN)
    discard_retired_state: bool = setting(False, BOOLEAN)
    consensus: str = choice("embedded", ("embedded", "etcd"))
    etcd_endpoints: str = ""
    etcd_prefix: str = "kvorum"
    etcd_ca: str = ""
    etcd_cert: str = ""
    etcd_key: str = ""
    etcd_username: str = ""
    etcd_password_file: str = ""
    payload_max: int = setting(0, SIZE, 0, 1 << 60)
    listen: str = ""
    http_listen: str = ""
    metrics_token_file: str = ""
    allow_users: str = ""
    resp_port: str = "off"
    resp_connections_max: int = setting(1_024, INTEGER, 1, 65_536)
    log_format: str = choice("text", ("text", "json"))
    memory: int = setting(512 * _MIB, SIZE, MEMORY_MIN, CAPACITY_BYTES_MAX)
    memory_limit: int = setting(0, SIZE, 0, 1 << 50)
    part_max: int = setting(0, SIZE, 0, limits.PART_BYTES_MAX)
    index_max: int = setting(0, SIZE, 0, 1 << 50)
    directory_max: int = setting(0, SIZE, 0, 1 << 36)
    pinned_max: int = setting(0, SIZE, 0, 1 << 50)
    eviction: str = choice(DEFAULT_EVICTION, EVICTIONS)
    compact_raw: bool = setting(True, BOOLEAN)
    bulk: bool = setting(True, BOOLEAN)
    bulk_port: int = setting(0, INTEGER, 0, 65_535)
    unix_dir: str = ""
    share_arena_across_tenants: bool = setting(False, BOOLEAN)
    writable_arena: bool = setting(True, BOOLEAN)
    one_sided_transport: str = setting("", TEXT, 0, limits.OFFLOAD_CHARS_MAX)
    staging_max: int = setting(64 * _MIB, SIZE, 0, 1 << 40)
    io_threads: int = setting(16, INTEGER, 0, 64)
    poll_s: float = setting(SPAN_S_DEFAULT, DURATION, 0, SPAN_S_MAX)
    cold_dir: str = ""
    cold_max: int = setting(0, SIZE, 0, 1 << 60)
    cold_daily_max: int = setting(0, SIZE, 0, 1 << 60)
    discard_drives: bool = setting(False, BOOLEAN)
    cold_store: str = ""
    offload: str = setting("software", TEXT, 1, limits.OFFLOAD_CHARS_MAX)
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    concurrent_calls_max: int = setting(1_024, INTEGER, 1, 65_536)
    concurrent_gets_max: int = setting(32, INTEGER, 1, 65_536)
    concurrent_puts_max: int = setting(32, INTEGER, 1, 65_536)
    call_s_max: float = setting(limits.CALL_S_MAX, DURATION, 0.01, limits.CALL_S_MAX)
    heartbeat_s: float = setting(1.0, DURATION, 0.05, 60)
    down_after_s: float = setting(3.0, DURATION, 0.05, 3_600)
    pipe_bytes_max: int = setting(8_192 * _MIB, SIZE, limits.FRAME_BYTES, 1 << 50)
    pipe_entries_max: int = setting(65_536, INTEGER, 2, 1 << 24)
    window: int = setting(32 * _MIB, SIZE, limits.FRAME_BYTES, 1 << 40)
    pipe_compression: str = choice("auto", ("auto", "on", "off"))
    repair_s: float = setting(10.0, DURATION, 0.05, 3_600)
    repair_max: int = setting(UNLIMITED_BYTES_PER_S, SIZE_PER_S, 0, UNLIMITED_BYTES_PER_S)
    heal_after_s: float = setting(30.0, DURATION, 0, 86_400)
    spread_max: int = setting(32 * _MIB, SIZE_PER_S, 0, 1 << 40)
    scrub_max: int = setting(16 * _MIB, SIZE_PER_S, 0, 1 << 40)
    drain_s: float = setting(10.0, DURATION, 0, 3_600)
    cross_zone_price: float = setting(0.0, PRICE, 0, PRICE_MAX)
    auto_replicas: int = setting(0, INTEGER, 0, limits.REPLICAS_MAX)
    auto_host_lease_s: float = setting(
        limits.HOST_LEASE_S_DEFAULT, DURATION, limits.HOST_LEASE_S_DEFAULT, limits.HOST_LEASE_S_MAX
    )

    def __post_init__(self) -> None:
        self.validate()

    @property
    def tls(self) -> bool:
        """Whether all connections use mutual TLS."""
        return bool(self.tls_cert)

    @property
    def served_users(self) -> str:
        """Internal: the local users whom gRPC, bulk and RESP serve. TLS has other credentials."""
        return EVERYONE if self.tls else self.allow_users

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
        if not self.cold_dir:
            return ()
        given = str(self.cold_dir)  # programs also pass a `Path`
        listed = tuple(filter(None, map(str.strip, given.split(","))))
        # Absolute paths are not looked up, because that could wait for a hung drive.
        if len(listed) > 1 and all(map(os.path.isabs, listed)):
            return listed
        if "," not in given or os.path.isdir(given):  # noqa: PTH112  # never raises
            return (given,)
        return listed

    @property
    def read_buffer_bytes(self) -> int:
        """Size of the cold tier's read buffers, which follow the arena in its memory file."""
        return default_read_buffer_bytes(self.capacity_bytes) if self.cold_dir else 0

    @property
    def decode_buffer_bytes(self) -> int:
        """Internal: size of the buffers that replace those, and are allocated on first use."""
        return 0 if self.cold_dir else default_decode_buffer_bytes(self.capacity_bytes)

    @property
    def index_bytes_max(self) -> int:
        """The effective `index_max`."""
        for_disk = default_cold_index_bytes(self.cold_max, self.memory_limit)
        return self.index_max or default_index_bytes(self.capacity_bytes) + for_disk

    @property
    def pinned_bytes_max(self) -> int:
        """Internal: the effective `pinned_max`."""
        return self.pinned_max or self.capacity_bytes // 2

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
        check_fields(self)
        Users(self.allow_users)
        self._check_listen()
        self._check_resp()
        self._check_tls()
        self._check_consensus()
        self._check_bulk()
        self._check_cold()
        self._check_limits()

    def _check_tls(self) -> None:
        given = [bool(path) for path in (self.tls_cert, self.tls_key, self.tls_ca)]
        if any(given) and not all(given):
            raise InvalidArgumentError(
                "incomplete TLS settings",
                field=("tls_cert", "tls_key", "tls_ca")[given.index(False)],
                hint="set all of tls_cert, tls_key and tls_ca, or none",
            )

    def _check_consensus(self) -> None:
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

    def _check_bulk(self) -> None:
        if self.one_sided_transport and not self.bulk:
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
        limit = f"1 to {DRIVES_MAX} different directories, separated by commas"
        require(self, "cold_dir", is_list or not self.cold_dir, limit)

    def _check_limits(self) -> None:
        require_order(self, "concurrent_gets_max", "concurrent_calls_max")
        require_order(self, "concurrent_puts_max", "concurrent_calls_max")
        holds_parts = self.memory >= _PARTS_MIN * self.part_bytes_max
        require(self, "memory", holds_parts, f"at least {_PARTS_MIN} * part_max")
        capacity = self.capacity_bytes
        require(self, "pinned_max", self.pinned_max <= capacity, f"memory, {capacity} bytes")
        can_respond = self.down_after_s >= self.heartbeat_s + HEARTBEAT_DEADLINE_S
        require(self, "down_after_s", can_respond, f"at least heartbeat_s + {HEARTBEAT_DEADLINE_S}")
        require(self, "pipe_bytes_max", self.pipe_bytes_max >= self.window, "at least window")

    def _check_resp(self) -> None:
        port = self.resp_port
        is_number = re.fullmatch(r"[0-9]{1,5}", str(port)) and 0 < int(port) <= 65_535
        is_valid = is_number or port in ("off", "auto")
        require(self, "resp_port", is_valid, '1 to 65535, "auto" or "off"')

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


def load_config(
    flags: Mapping[str, object],
    environment: Mapping[str, str] | None = None,
    toml_text: str = "",
    defaults: Mapping[str, object] | None = None,
) -> NodeConfig:
    """Build the configuration. Flags override the environment, which overrides the file.

    Args:
        flags: settings by field name; None means not given.
        environment: environment variables; only those with `ENVIRONMENT_PREFIX` are read.
        toml_text: contents of a settings file; empty for none.
        defaults: settings that apply unless one of the others has them.

    Raises:
        InvalidArgumentError: a name is unknown, a value has the wrong type, or validation fails.
    """
    given = dict(defaults or {})
    given |= parse_toml(toml_text, "the settings file", "settings")
    given |= _from_environment(environment or {})
    given |= {name: value for name, value in flags.items() if value is not None}
    # These are text, but a file may also give a number or a list.
    if type(port := given.get("resp_port")) is int:
        given["resp_port"] = str(port)
    for name in ("cold_dir", "allow_users"):
        items = given.get(name)
        if type(items) is list and all(type(item) is str for item in items):
            given[name] = ",".join(items)
    return load(NodeConfig, given)


def _from_environment(environment: Mapping[str, str]) -> dict[str, str]:
    known = dotted_fields(NodeConfig)
    values = {}
    for key, value in environment.items():
        if key.startswith(ENVIRONMENT_PREFIX) and not _SERVICE_LINK.fullmatch(f"{key}={value}"):
            name = key.removeprefix(ENVIRONMENT_PREFIX).lower()
            if name not in known:
                what = f"setting {shown(name)} in the variable {key:.100}"
                raise unknown_setting(name, known, what)
            values[name] = value
    return values


def environment_of(name: str) -> str:
    """Return the environment variable of the setting `name`."""
    return ENVIRONMENT_PREFIX + name.upper()
