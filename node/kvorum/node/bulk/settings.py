"""BulkSettings: every bound of the bulk plane, and where it listens."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Final

from kvorum.core import limits
from kvorum.core.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.core.errors import InvalidArgumentError

_MIB: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkSettings:
    """Settings of one node's bulk plane. Sizes are in bytes; a name that ends in `_s` in seconds.

    Attributes:
        host: address to listen on with TCP; empty for no TCP.
        port: port; 0 for one that the system chooses.
        unix: whether to listen on a Unix socket, which also gives shared memory.
        unix_dir: folder of the Unix socket; empty for a private temporary one.
        tls_cert: path of the certificate chain, PEM; with `tls_key` and `tls_ca` or not at all.
        tls_key: path of its private key.
        tls_ca: path of the authority whose certificates clients must show.
        tcp_copies: whether to disable sendfile over TCP even with a single tenant.
        tenants: names of the cluster's tenants.
        share_arena_across_tenants: whether local clients may map an arena of several tenants.
        connections_max: connections at one time.
        requests_max: requests under way at one time on one connection.
        handles_max: namespaces that one connection may open.
        granted_bytes_max: arena bytes that readers, writers and views hold at one time; at most
            half of the arena, whatever is set. One tenant holds at most seven eighths of that, and
            the views of one connection half.
        staging_bytes_max: memory for staging, all connections together.
        board_slots: views at one time, each of up to 256 parts.
        part_bytes_max: bytes of the largest part that a store may bring.
        call_s_max: what a request may take when its caller sets no earlier deadline.
        stall_s: without progress, in the middle of a frame, after which a connection is cut off.
        auth_s: what a connection may take to show its session.
        poll_s: after a request, for which the next one is looked for before the loop sleeps; 0 to
            sleep at once.
    """

    host: str = "127.0.0.1"
    port: int = 0
    unix: bool = True
    unix_dir: str = ""
    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    tcp_copies: bool = False
    tenants: tuple[str, ...] = ()
    share_arena_across_tenants: bool = False
    connections_max: int = 1_024
    requests_max: int = 32
    handles_max: int = 64
    granted_bytes_max: int = 256 * _MIB
    staging_bytes_max: int = 64 * _MIB
    board_slots: int = 4_096
    part_bytes_max: int = limits.PART_BYTES_MAX
    call_s_max: float = limits.CALL_S_MAX
    stall_s: float = 10.0
    auth_s: float = 5.0
    poll_s: float = SPAN_S_DEFAULT

    def __post_init__(self) -> None:
        self.validate()

    @property
    def tls(self) -> bool:
        """Whether TCP is wrapped in TLS."""
        return bool(self.tls_cert)

    def validate(self) -> None:
        """Check every setting.

        Raises:
            InvalidArgumentError: a setting is out of range or contradicts another; `field` is its
                name.
        """
        for field in fields(self):
            value = getattr(self, field.name)
            low = 0 if field.name in ("port", "staging_bytes_max") else 1
            if field.type == "int" and (type(value) is not int or value < low):
                raise _invalid(field.name, value, f"a whole number from {low}")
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
    return InvalidArgumentError(f"{name} is {value!r}", field=f"bulk.{name}", limit=limit)
