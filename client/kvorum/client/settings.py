"""Client configuration: deadlines, limits, thresholds and credentials."""

from __future__ import annotations

import os
from dataclasses import dataclass, fields
from typing import Final

from kvorum.client.options import Tls, Transport, call_metadata
from kvorum.core import limits
from kvorum.core.codecs import Calibration
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.pacing.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.core.validation import check_integer, check_real

__all__ = ["DEFAULT_SETTINGS", "ClientSettings", "Tls", "Transport", "call_metadata"]

_STRONG_STALLS: Final = 6
_MIB: Final = 1 << 20
_OPTIONAL_WAITS_S_MAX: Final = {"poll_s": SPAN_S_MAX, "connect_wait_s": limits.CALL_S_MAX}
_NOT_NUMBERS: Final = (
    "transport",
    "calibration",
    "offload",
    "one_sided_transport",
    "history",
    "report_usage",
)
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


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSettings:
    """Timeouts, hedging, retries, circuit breaking and transports of a client.

    Attributes:
        lookup_budget_s: seconds that a lookup may wait for the cluster. None selects a budget that
            grows with the prompt length and the measured round trip, up to 1 s.
        strong_budget_s: minimum lookup budget in seconds on the strong tier, where a lookup needs a
            quorum. A call's own `budget_s` overrides it.
        fetch_deadline_s: time limit of a fetch in seconds. The default applies per GiB above 1 GiB.
        store_deadline_s: time limit of a store in seconds. The default applies per GiB above 1 GiB.
        call_deadline_s: time limit of any other call, in seconds.
        connect_wait_s: seconds that entering a `with` block waits for the first connection attempt;
            0 does not wait.
        stall_s: seconds without progress after which a transfer fails over to another replica, if
            there is one. Six times as long on the strong tier.
        attempts_max: attempts per block before a fetch reports it missing or a store refused. An
            overloaded replica is retried after the others. A silent one is retried until the
            deadline, except by strong-tier stores.
        hedge_quantile: latency quantile of a node after which a request is also sent to a second
            replica (hedged).
        hedge_lookup_s: hedge delay of a lookup in seconds, until the node's latency is known.
        hedge_fetch_s: hedge delay of a fetch in seconds, until the node's latency is known.
        hedge_min_s: minimum hedge delay in seconds.
        hedge_max_s: maximum hedge delay in seconds. After this long, a lookup fails over even if
            the hedge budget is empty, and a node that has not answered a ping counts as hung.
        hedge_budget: long-run limit on hedges, as a fraction of first requests.
        hedge_burst: hedges allowed in a burst, beyond `hedge_budget`.
        retry_budget: long-run limit on retries after overload errors, as a fraction of first
            requests. Beyond it, blocks are missed or refused.
        retry_burst: retries allowed in a burst, beyond `retry_budget`.
        breaker_failures: consecutive failures that open a node's circuit breaker.
        breaker_timeouts: consecutive timeouts after which a node is probed.
        breaker_open_s: seconds from the opening of a breaker to its first probe.
        breaker_open_max_s: maximum seconds between probes.
        probe_timeout_s: time limit of a probe, in seconds.
        backoff_min_s: initial seconds between attempts to reach an unreachable cluster.
        backoff_max_s: maximum seconds between such attempts.
        channels_per_node: gRPC payload connections per node. Calls without payload use one more, so
            that they never queue behind payload.
        transport: "auto" uses shared memory on the same machine and framed TCP elsewhere; "shm",
            "unix" or "tcp" allows only that transport; "grpc" allows none of them. gRPC is the
            fallback in every case.
        one_sided_transport: name of a transport plug-in, such as "nixl", for fetches without TLS
            from nodes that offer it; empty for none. See docs/guides/transports.md.
        bulk_channels_per_node: maximum bulk connections per node. A large fetch or store uses up
            to half of them at once.
        poll_s: seconds to busy-poll for a bulk response before sleeping, which avoids wake-up
            latency. Used only while polling succeeds; 0 disables it.
        put_batch_bytes: maximum payload bytes per batch of a store; a batch has at least one block.
        codec_threads: threads that encode and decode blocks if the namespace has a codec.
        filter_age_s: maximum age in seconds of the nodes' Bloom filters, which answer a miss on the
            first block without a request. Blocks that other clients stored within this time may be
            missed. 0 disables filters.
        offload: name of the engine that compresses and decompresses for the codecs; see
            docs/guides/offload.md.
        calibration: the heads that the `mixed` codec keeps precise; None if it is not used.
        history: file in which to record operations for `kvorum check`, which clients may share;
            None disables recording. See docs/guides/chaos.md.
        report_usage: whether fetched tokens are reported for billing; see docs/guides/billing.md.

    Raises:
        InvalidArgumentError: a value is out of range, or two values contradict each other.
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
    bulk_channels_per_node: int = 16
    poll_s: float = SPAN_S_DEFAULT
    put_batch_bytes: int = 64 * _MIB
    codec_threads: int = 2
    filter_age_s: float = 0.0
    offload: str = "software"
    calibration: Calibration | None = None
    history: str | os.PathLike[str] | None = None
    report_usage: bool = True
    one_sided_transport: str = ""

    def __post_init__(self) -> None:
        self.validate()

    def stall_of(self, *, strong: bool) -> float:
        """Return `stall_s` for a tier; a strong-tier node also has to wait for its quorum."""
        return self.stall_s * (_STRONG_STALLS if strong else 1)

    def validate(self) -> None:
        """Check every value and their relations; raises `InvalidArgumentError`."""
        self._check_transport()
        self._check_flag("report_usage")
        if not isinstance(self.calibration, Calibration | None):
            raise InvalidArgumentError(
                f"calibration is {shown(self.calibration)}",
                field="settings.calibration",
                limit="a Calibration",
            )
        if not isinstance(self.history, str | os.PathLike | None) or self.history == "":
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
        for setting in fields(self):
            value, field = getattr(self, setting.name), f"settings.{setting.name}"
            is_unset = setting.name == "lookup_budget_s" and self.lookup_budget_s is None
            if is_unset or setting.name in _NOT_NUMBERS:
                continue
            if setting.name in _COUNTS:
                check_integer(value, *_COUNTS[setting.name], field)
            elif setting.name == "filter_age_s" and self.filter_age_s:
                check_real(value, limits.FILTER_AGE_S_MIN, limits.FILTER_AGE_S_MAX, field)
            elif setting.name in _OPTIONAL_WAITS_S_MAX:
                check_real(value, 0.0, _OPTIONAL_WAITS_S_MAX[setting.name], field)
            elif setting.name in ("filter_age_s", "hedge_quantile", "hedge_budget", "retry_budget"):
                check_real(value, 0.0, 1.0, field)
            else:
                check_real(value, 1e-6, 3_600.0, field)
        self._check_order("hedge_min_s", "hedge_lookup_s", "hedge_max_s")
        self._check_order("hedge_min_s", "hedge_fetch_s", "hedge_max_s")
        self._check_order("breaker_open_s", "breaker_open_max_s")
        self._check_order("backoff_min_s", "backoff_max_s")

    def _check_transport(self) -> None:
        name = self.one_sided_transport
        if not isinstance(name, str) or len(name) > limits.OFFLOAD_CHARS_MAX:
            raise InvalidArgumentError(
                f"one_sided_transport is {shown(name)}",
                field="settings.one_sided_transport",
                limit=f"a name of at most {limits.OFFLOAD_CHARS_MAX} characters",
            )
        names = [kind.value for kind in Transport]
        if self.transport not in names:
            raise InvalidArgumentError(
                f"transport is {shown(self.transport)}",
                field="settings.transport",
                limit=" or ".join(names),
            )

    def _check_flag(self, name: str) -> None:
        if not isinstance(value := getattr(self, name), bool):
            raise InvalidArgumentError(
                f"{name} is {shown(value)}", field=f"settings.{name}", limit="True or False"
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
