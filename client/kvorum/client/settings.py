"""ClientSettings: every deadline, bound and threshold of the client, frozen and checked."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, fields
from typing import Final

from kvorum.core import limits
from kvorum.core.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.core.codecs import Calibration
from kvorum.core.errors import InvalidArgumentError, shown

_STRONG_STALLS: Final = 6
_MIB: Final = 1 << 20
_OPTIONAL_WAITS_S_MAX: Final = {"poll_s": SPAN_S_MAX, "connect_wait_s": limits.CALL_S_MAX}
_COUNTS: Final = {
    "breaker_failures": (1, 1_000),
    "breaker_timeouts": (1, 1_000),
    "channels_per_node": (1, 16),
    "bulk_channels_per_node": (1, 64),
    "attempts_max": (1, 16),
    "hedge_burst": (0, 1_000),
    "retry_burst": (0, 1_000),
    "put_batch_bytes": (_MIB, 1 << 40),
    "codec_threads": (1, 64),
}


class Transport(enum.StrEnum):
    """How payload travels between client and node; without a better way it is always gRPC."""

    AUTO = "auto"
    """Shared memory on the same machine, framed TCP elsewhere."""
    GRPC = "grpc"
    """gRPC alone."""
    TCP = "tcp"
    """Framed TCP."""
    UNIX = "unix"
    """Frames over a Unix socket, on the same machine."""
    SHM = "shm"
    """Shared memory, on the same machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings:
    """How long the client waits, when it asks a second node, and when it stops asking one.

    Attributes:
        lookup_budget_s: seconds that a lookup may wait for the cluster. None for a budget that
            grows with the prompt and the measured round trip, up to 1 s; see docs/lookups.md.
        strong_budget_s: the same on the strong tier, where a lookup asks a majority.
        fetch_deadline_s: seconds that a fetch may take. The default applies per GiB above 1 GiB.
        store_deadline_s: seconds that a store may take. The default applies per GiB above 1 GiB.
        call_deadline_s: seconds that any other call may take.
        connect_wait_s: seconds that entering a `with` block waits for the first connection
            attempt; 0 not to wait.
        stall_s: seconds without progress after which a transfer goes on at another replica, if
            there is one; six times as many on the strong tier.
        attempts_max: times that replicas are asked for, or offered, one block of a fetch or store
            before it counts as missing or refused; a busy replica is asked again after the others.
            One that fell silent is asked until the deadline, but not by a store of the strong tier.
        hedge_quantile: a node that is slower than this share of its answers is hedged.
        hedge_lookup_s: seconds before a lookup is hedged while the node's speed is unknown.
        hedge_fetch_s: seconds without a byte before a fetch is hedged, likewise.
        hedge_min_s: least seconds before a hedge.
        hedge_max_s: most seconds before a hedge; a lookup that waited so long asks another replica
            whether a hedge is paid for or not.
        hedge_budget: hedges for each first request, at most, over time.
        hedge_burst: hedges that may precede the requests that pay for them.
        retry_budget: retries of what busy nodes refused, for each first request, at most, over
            time; what is not retried is a miss, or refused.
        retry_burst: retries that may precede the requests that pay for them.
        breaker_failures: failures in a row that open a node's breaker.
        breaker_timeouts: answers in a row that came too late, or never, after which a probe
            decides.
        breaker_open_s: seconds between the opening of a breaker and its next probe.
        breaker_open_max_s: most seconds between two probes.
        probe_timeout_s: seconds that a probe may take.
        backoff_min_s: least seconds between two attempts to reach a cluster that is down.
        backoff_max_s: most seconds between two such attempts.
        channels_per_node: connections to each node that carry payload; calls without payload have
            one of their own, so that they never wait behind payload.
        transport: how payload travels where the node offers it: "auto" for shared memory on the
            same machine and framed TCP elsewhere; "shm", "unix" or "tcp" for one of these ways;
            "grpc" for none of them. Where it cannot be had, gRPC carries everything.
        bulk_channels_per_node: connections to the bulk plane of each node, at most.
        poll_s: seconds that a call may look for the answer of a bulk plane before it sleeps until
            it comes, which takes longer to notice it. Only where that pays; 0 to sleep always.
        put_batch_bytes: payload bytes of one stream of a store, at most; a stream carries at least
            one block.
        codec_threads: threads that encode and decode blocks where the namespace has a codec.
        filter_age_s: seconds that the nodes' filters of their blocks may be old for a lookup to be
            answered from them, without a call, when its first block is in none; what other clients
            stored in that time may be missed. 0 to ask the nodes always.
        offload: name of the engine that does the zstd step of codecs; see docs/offload.md.
        calibration: which heads the codec `mixed` keeps precise; None where it is not used.
        history: path of a file to which fetches and stores are written down for `kvorum check`,
            and which other clients may share; None for none. See docs/consistency.md.

    Raises:
        InvalidArgumentError: a value is out of its range, or two contradict each other.
    """

    lookup_budget_s: float | None = None
    strong_budget_s: float = 3.0
    fetch_deadline_s: float = 10.0
    store_deadline_s: float = 30.0
    call_deadline_s: float = 5.0
    connect_wait_s: float = 2.0
    stall_s: float = 0.5
    attempts_max: int = limits.REPLICAS_MAX + 1
    hedge_quantile: float = 0.95
    hedge_lookup_s: float = 0.002
    hedge_fetch_s: float = 0.02
    hedge_min_s: float = 0.001
    hedge_max_s: float = 0.25
    hedge_budget: float = 0.05
    hedge_burst: int = 16
    retry_budget: float = 0.05
    retry_burst: int = 16
    breaker_failures: int = 3
    breaker_timeouts: int = 3
    breaker_open_s: float = 0.1
    breaker_open_max_s: float = 2.0
    probe_timeout_s: float = 1.0
    backoff_min_s: float = 0.05
    backoff_max_s: float = 2.0
    channels_per_node: int = 1
    transport: str = "auto"
    bulk_channels_per_node: int = 8
    poll_s: float = SPAN_S_DEFAULT
    put_batch_bytes: int = 64 * _MIB
    codec_threads: int = 2
    filter_age_s: float = 0.0
    offload: str = "software"
    calibration: Calibration | None = None
    history: str | None = None

    def __post_init__(self) -> None:
        self.validate()

    def stall_of(self, *, strong: bool) -> float:
        """Return `stall_s` for a tier: on the strong one a node waits for others itself."""
        return self.stall_s * (_STRONG_STALLS if strong else 1)

    def validate(self) -> None:
        """Check every value, and the relations between them.

        Raises:
            InvalidArgumentError: see the class.
        """
        self._check_transport()
        if not isinstance(self.calibration, Calibration | None):
            raise InvalidArgumentError(
                f"calibration is {shown(self.calibration)}",
                field="settings.calibration",
                limit="a Calibration",
            )
        if not isinstance(self.history, str | None) or self.history == "":
            raise InvalidArgumentError(
                f"history is {shown(self.history)}",
                field="settings.history",
                limit="the path of a file",
            )
        is_name = isinstance(self.offload, str)
        if not is_name or not 0 < len(self.offload) <= limits.OFFLOAD_CHARS_MAX:
            raise InvalidArgumentError(
                f"offload is {shown(self.offload)}",
                field="settings.offload",
                limit=f"1 to {limits.OFFLOAD_CHARS_MAX} characters",
            )
        for field in fields(self):
            is_unset = field.name == "lookup_budget_s" and self.lookup_budget_s is None
            if is_unset or field.name in ("transport", "calibration", "offload", "history"):
                continue
            if field.name in _COUNTS:
                self._check_count(field.name, *_COUNTS[field.name])
            elif field.name == "filter_age_s" and self.filter_age_s:
                self._check_number(field.name, limits.FILTER_AGE_S_MIN, limits.FILTER_AGE_S_MAX)
            elif field.name in _OPTIONAL_WAITS_S_MAX:
                self._check_number(field.name, 0.0, _OPTIONAL_WAITS_S_MAX[field.name])
            elif field.name in ("filter_age_s", "hedge_quantile", "hedge_budget", "retry_budget"):
                self._check_number(field.name, 0.0, 1.0)
            else:
                self._check_number(field.name, 1e-6, 3_600.0)
        self._check_order("hedge_min_s", "hedge_lookup_s", "hedge_max_s")
        self._check_order("hedge_min_s", "hedge_fetch_s", "hedge_max_s")
        self._check_order("breaker_open_s", "breaker_open_max_s")
        self._check_order("backoff_min_s", "backoff_max_s")

    def _check_transport(self) -> None:
        names = [kind.value for kind in Transport]
        if self.transport not in names:
            raise InvalidArgumentError(
                f"transport is {shown(self.transport)}",
                field="settings.transport",
                limit=" or ".join(names),
            )

    def _check_count(self, name: str, low: int, high: int) -> None:
        value = getattr(self, name)
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise InvalidArgumentError(
                f"{name} is {value!r}", field=f"settings.{name}", limit=f"{low} to {high}"
            )

    def _check_number(self, name: str, low: float, high: float) -> None:
        value = getattr(self, name)
        number = isinstance(value, int | float) and not isinstance(value, bool)
        if not number or not math.isfinite(value) or not low <= value <= high:
            raise InvalidArgumentError(
                f"{name} is {value!r}", field=f"settings.{name}", limit=f"{low:g} to {high:g}"
            )

    def _check_order(self, *names: str) -> None:
        values = [getattr(self, name) for name in names]
        if values != sorted(values):
            raise InvalidArgumentError(
                ", ".join(f"{name} is {getattr(self, name):g}" for name in names),
                field=f"settings.{names[0]}",
                limit=" <= ".join(names),
            )


DEFAULT_SETTINGS: Final = ClientSettings()
"""What a client does if it is told nothing else."""
