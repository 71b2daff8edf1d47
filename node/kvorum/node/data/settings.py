"""DataSettings: what the data process is told at its start, in the first message of the port."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class DataSettings:
    """What the data process is told at its start; checked already, see `NodeConfig`.

    Attributes:
        name: the member that this node is.
        zone: its zone.
        shard: its shard.
        has_peers: whether the cluster has other members, who may have to hear of stores.
        incarnation: the node's birth number.
        map_digest: digest of the cluster file, 32 bytes.
        slots: who owns the slots, from the first on: runs of (slots, shard).
        capacity_bytes: bytes of the arena.
        part_bytes_max: bytes of the largest part that a store may bring.
        index_bytes_max: bytes for what describes blocks; 0 for the engine's default.
        pinned_bytes_max: arena bytes that pins may hold; 0 for the engine's default.
        eviction: name of the eviction policy.
        bulk: whether there is a bulk plane.
        bulk_host: host to serve it on.
        bulk_port: its port; 0 draws one.
        unix_dir: folder of its Unix socket; empty for a private temporary one.
        staging_bytes_max: bytes of all staging areas of local clients together.
        tls_cert: path of the certificate chain; empty for no TLS.
        tls_key: path of its private key.
        tls_ca: path of the authority whose certificates clients must show.
        tenants: names of the cluster's tenants.
        share_arena_across_tenants: whether local clients may map an arena of several tenants.
        poll_s: for how long the bulk plane looks for the next request before it sleeps.
        state_dir: folder of what must outlive the node.
        cold_dir: folder of the cold tier; empty for none.
        cold_bytes_max: bytes that it may hold.
        restore_after_s: how long cold blocks of an earlier process stay away after the start.
        cold_store: URL of the object store or Redis behind it; empty for none.
        offload: name of the offload engine for compression.
        scrub_bytes_per_s: how fast blocks are looked at that nobody reads; 0 for not at all.
        log_level: least level that is logged.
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
    poll_s: float
    state_dir: str
    cold_dir: str
    cold_bytes_max: int
    restore_after_s: float
    cold_store: str
    offload: str
    scrub_bytes_per_s: int
    log_level: int


@dataclass(frozen=True, slots=True)
class Endpoints:
    """Where the bulk plane can be reached; empty for a way that there is not.

    Attributes:
        port: TCP port; 0 for none.
        unix_path: path of the Unix socket.
        tls: whether TCP is wrapped in TLS.
    """

    port: int = 0
    unix_path: str = ""
    tls: bool = False
