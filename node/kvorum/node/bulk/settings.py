"""Listen addresses and limits of the bulk plane."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.config.settings import (
    DURATION,
    INTEGER,
    check_fields,
    require,
    setting,
)
from kvorum.core.pacing.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX

_MIB: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkSettings:
    """Settings of one node's bulk plane.

    Attributes:
        host: TCP listen address; empty disables TCP.
        port: TCP port; 0 lets the system choose.
        unix: whether to listen on a Unix socket, which also enables shared memory.
        unix_dir: directory of the Unix socket; empty for a private temporary one.
        unix_for_all: whether every user who can enter `unix_dir` may connect, with a session.
        served_users: the local users who may connect, besides the node's own and root.
        fallback_dir: holds the private socket directory if no temporary directory is writable.
        payload_dir: directory of the strong tier's segment files.
        tls_cert: path of the PEM certificate chain; requires `tls_key` and `tls_ca`.
        tls_key: path of the private key.
        tls_ca: path of the CA that must have signed client certificates.
        tcp_copies: whether to disable sendfile over TCP even with a single tenant.
        tenants: names of the cluster's tenants.
        share_arena_across_tenants: whether clients may read an arena of several tenants directly.
        one_sided_transport: name of the transport plug-in for one-sided reads; empty for none.
        connections_max: concurrent connections.
        requests_max: concurrent requests per connection.
        handles_max: open namespaces per connection.
        granted_bytes_max: arena bytes held by reads, writes and views; see `grant_limit`.
            One tenant may hold 7/8 of it, and one connection's views half.
        staging_bytes_max: total size of the staging buffers of all connections.
        board_slots: concurrent views, each of up to 256 parts.
        part_bytes_max: size of the largest part that may be written.
        call_s_max: upper bound in seconds on a request's deadline.
        stall_s: seconds without progress within a frame before the connection is dropped.
        auth_s: seconds that a new connection has to authenticate.
        poll_s: seconds to busy-poll after a request; 0 disables polling.
        io_threads: most threads for large transfers; none are used on one CPU.
    """

    host: str = "127.0.0.1"
    port: int = setting(0, INTEGER, 0)
    unix: bool = True
    unix_dir: str = ""
    unix_for_all: bool = False
    served_users: str = ""
    fallback_dir: str = ""
    payload_dir: Path = Path()
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    tcp_copies: bool = False
    tenants: tuple[str, ...] = ()
    share_arena_across_tenants: bool = False
    one_sided_transport: str = ""
    connections_max: int = setting(1_024, INTEGER, 1)
    requests_max: int = setting(32, INTEGER, 1)
    handles_max: int = setting(64, INTEGER, 1)
    granted_bytes_max: int = setting(8_192 * _MIB, INTEGER, 1)
    staging_bytes_max: int = setting(64 * _MIB, INTEGER, 0)
    board_slots: int = setting(4_096, INTEGER, 1)
    part_bytes_max: int = setting(limits.PART_BYTES_MAX, INTEGER, 1, limits.PART_BYTES_MAX)
    call_s_max: float = setting(limits.CALL_S_MAX, DURATION, above=0, high=limits.CALL_S_MAX)
    stall_s: float = setting(10.0, DURATION, above=0, high=limits.CALL_S_MAX)
    auth_s: float = setting(5.0, DURATION, above=0, high=limits.CALL_S_MAX)
    poll_s: float = setting(SPAN_S_DEFAULT, DURATION, 0, SPAN_S_MAX)
    io_threads: int = setting(16, INTEGER, 0)

    def __post_init__(self) -> None:
        self.validate()

    @property
    def tls(self) -> bool:
        """Whether TCP uses TLS."""
        return bool(self.tls_cert)

    def grant_limit(self, capacity_bytes: int) -> int:
        """Cap `granted_bytes_max` at half of the arena, and beyond 1 GiB at a 64th of it."""
        share_bytes = min(capacity_bytes // 2, max(1_024 * _MIB, capacity_bytes // 64))
        return min(self.granted_bytes_max, share_bytes)

    def validate(self) -> None:
        """Raise `InvalidArgumentError` naming the first invalid setting."""
        check_fields(self, "bulk.")
        if self.tls_cert or self.tls_key or self.tls_ca:
            limit = "all of tls_cert, tls_key and tls_ca, or none"
            for name in ("tls_cert", "tls_key", "tls_ca"):
                require(self, f"bulk.{name}", getattr(self, name), limit)
