"""The settings that the control process sends to the data process at startup."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, kw_only=True)
class DataSettings:
    """The data process's part of `NodeConfig`, already validated.

    Attributes:
        name: this node's member name.
        zone: its zone.
        shard: its shard.
        has_peers: whether the cluster has other members to replicate to.
        incarnation: identifies this start of the node.
        map_digest: the 32-byte digest of the cluster file.
        slots: slot owners as (slot count, shard) runs, starting at slot 0.
        capacity_bytes: size of the arena.
        part_bytes_max: size of the largest part that may be written.
        index_bytes_max: memory for block metadata; 0 for the engine's default.
        pinned_bytes_max: arena bytes that pins may hold; 0 for the engine's default.
        eviction: name of the eviction policy.
        bulk: whether to run the bulk plane.
        bulk_host: its listen address.
        bulk_port: its TCP port; 0 lets the system choose.
        unix_dir: directory of its Unix socket; empty for a private temporary one.
        staging_bytes_max: total size of local clients' staging buffers.
        tls_cert: path of the certificate chain; empty disables TLS.
        tls_key: path of the private key.
        tls_ca: path of the CA that must have signed client certificates.
        tenants: names of the cluster's tenants.
        share_arena_across_tenants: whether clients may read an arena of several tenants directly.
        writable_arena: the setting; see `clients_may_write`.
        poll_s: seconds that the bulk plane busy-polls after a request.
        io_threads: most threads for large transfers.
        state_dir: directory of the node's persistent state.
        cold_dirs: the cold tier's directories, one per drive; none disables it.
        cold_bytes_max: disk quota of the cold tier.
        cold_daily_bytes: bytes that the cold tier may write per day; 0 for no limit.
        discard_drives: whether drives of another cluster are emptied instead of refused.
        read_buffer_bytes: size of the read buffers, which follow the arena in its memory file.
        cold_store: URL of the remote store; empty for none.
        offload: name of the offload engine.
        scrub_bytes_per_s: scrub rate; 0 disables scrubbing.
        log_level: minimum level that is logged.
        json_logs: whether the log is JSON.
        compact_raw: whether compaction includes `raw` namespaces.
        decode_buffer_bytes: size of further read buffers, which are allocated on first use.
        is_edge: whether this is an edge node.
        is_host: whether this is a host node.
        one_sided_transport: name of the transport plug-in for one-sided reads; empty for none.
        served_users: the local users who may connect, besides the node's own and root.
    """

    name: str
    zone: str
    shard: int
    has_peers: bool
    incarnation: int
    map_digest: bytes
    slots: tuple[tuple[int, int], ...]
    capacity_bytes: int
    part_bytes_max: int
    index_bytes_max: int
    pinned_bytes_max: int
    eviction: str
    bulk: bool
    bulk_host: str
    bulk_port: int
    unix_dir: str
    staging_bytes_max: int
    tls_cert: str
    tls_key: str
    tls_ca: str
    tenants: tuple[str, ...]
    share_arena_across_tenants: bool
    writable_arena: bool = False
    poll_s: float
    io_threads: int = 0
    state_dir: str
    cold_dirs: tuple[str, ...]
    cold_bytes_max: int
    cold_daily_bytes: int
    discard_drives: bool = False
    read_buffer_bytes: int
    cold_store: str
    offload: str
    scrub_bytes_per_s: int
    log_level: int
    json_logs: bool = False
    is_edge: bool = False
    is_host: bool = False
    compact_raw: bool = True
    decode_buffer_bytes: int = 0
    one_sided_transport: str = ""
    served_users: str = ""

    @property
    def copies_only_pins(self) -> bool:
        """Whether this is a member without drives, which writes pinned blocks to `state_dir`."""
        return not (self.cold_dirs or self.is_edge or self.is_host)

    @property
    def clients_may_write(self) -> bool:
        """Whether the clients that get the arena can make their mappings writable.

        Write access cannot be revoked, so this does not depend on the current tenants. Without
        `share_arena_across_tenants`, clients only ever get a file that has one tenant's blocks.
        Members keep the seal: they hold the copies that all hosts rely on, and parse some of them.
        """
        return self.writable_arena and self.is_host and not self.share_arena_across_tenants


@dataclass(frozen=True, slots=True)
class Endpoints:
    """Addresses of the bulk plane; `port` is 0 without TCP, `unix_path` empty without a socket."""

    port: int = 0
    unix_path: str = ""
    tls: bool = False


@dataclass(frozen=True, slots=True)
class OneSidedAccess:
    """What clients need to read the arena through `transport`; see `bulk.proto`."""

    transport: str
    connection_data: bytes = field(repr=False)
    arena_bytes: int
    board_slots: int
