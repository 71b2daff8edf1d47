"""Listen addresses and limits of the bulk plane."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path
from typing import Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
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
    port: int = 0
    unix: bool = True
    unix_dir: str = ""
    fallback_dir: str = ""
    payload_dir: Path = Path()
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    tcp_copies: bool = False
    tenants: tuple[str, ...] = ()
    share_arena_across_tenants: bool = False
    one_sided_transport: str = ""
    connections_max: int = 1_024
    requests_max: int = 32
    handles_max: int = 64
    granted_bytes_max: int = 8_192 * _MIB
    staging_bytes_max: int = 64 * _MIB
    board_slots: int = 4_096
    part_bytes_max: int = limits.PART_BYTES_MAX
    call_s_max: float = limits.CALL_S_MAX
    stall_s: float = 10.0
    auth_s: float = 5.0
    poll_s: float = SPAN_S_DEFAULT
    io_threads: int = 16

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
        for field in fields(self):
            value = getattr(self, field.name)
            low = 0 if field.name in ("port", "staging_bytes_max", "io_threads") else 1
            if field.type == "int" and (type(value) is not int or value < low):
                raise _invalid(field.name, value, f"an integer of at least {low}")
            if field.name == "poll_s":
                if not 0 <= value <= SPAN_S_MAX:
                    raise _invalid(field.name, value, f"0 to {SPAN_S_MAX:g} s")
            elif field.type == "float" and not 0 < value <= limits.CALL_S_MAX:
                raise _invalid(field.name, value, f"more than 0, at most {limits.CALL_S_MAX:g} s")
        if self.part_bytes_max > limits.PART_BYTES_MAX:
            raise _invalid(
                "part_bytes_max", self.part_bytes_max, f"at most {limits.PART_BYTES_MAX} bytes"
            )
        given = [bool(path) for path in (self.tls_cert, self.tls_key, self.tls_ca)]
        if any(given) and not all(given):
            name = ("tls_cert", "tls_key", "tls_ca")[given.index(False)]
            raise _invalid(name, "", "all of tls_cert, tls_key and tls_ca, or none")


def _invalid(name: str, value: object, limit: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"invalid {name}: {value!r}", field=f"bulk.{name}", limit=limit)
