"""Client configuration: deadlines, limits, thresholds and credentials."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.codecs import Calibration
from kvorum.core.config.settings import (
    BOOLEAN,
    DURATION,
    INTEGER,
    NUMBER,
    TEXT,
    check_fields,
    choice,
    require,
    require_order,
    setting,
)
from kvorum.core.fingerprint import ELEMENT_TYPES
from kvorum.core.pacing.busy_poll import SPAN_S_DEFAULT, SPAN_S_MAX
from kvorum.wire.options import Tls, Transport, call_metadata

__all__ = ["DEFAULT_SETTINGS", "ClientSettings", "Tls", "Transport", "call_metadata"]

_STRONG_STALLS: Final = 6
_MIB: Final = 1 << 20
_WAIT_S: Final = (1e-6, 3_600)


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
        call_deadline_s: time limit of any other call, in seconds. The default applies per 1,024
            blocks of a longer pin, unpin, delete, touch or stat. A pin also gets a second for each
            50 MB, in which the members write it.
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
        host: name of the host node to use; empty for KVORUM_HOST, or else that of this machine.
            See docs/guides/hosts.md.
        element_type: what opaque blocks hold, which helps nodes to compress them: "bfloat16",
            "float16", "float32", or "uint8" for any type of up to 8 bits; empty if unknown.

    Raises:
        InvalidArgumentError: a value is out of range, or two values contradict each other.
    """

    lookup_budget_s: float | None = setting(None, DURATION, *_WAIT_S)
    strong_budget_s: float = setting(3.0, DURATION, *_WAIT_S)
    fetch_deadline_s: float = setting(10.0, DURATION, *_WAIT_S)
    store_deadline_s: float = setting(30.0, DURATION, *_WAIT_S)
    call_deadline_s: float = setting(5.0, DURATION, *_WAIT_S)
    connect_wait_s: float = setting(2.0, DURATION, 0, limits.CALL_S_MAX)
    stall_s: float = setting(0.5, DURATION, *_WAIT_S)
    attempts_max: int = setting(limits.REPLICAS_MAX + 1, INTEGER, 1, 16)
    hedge_quantile: float = setting(0.95, NUMBER, 0, 1)
    hedge_lookup_s: float = setting(0.002, DURATION, *_WAIT_S)
    hedge_fetch_s: float = setting(0.02, DURATION, *_WAIT_S)
    hedge_min_s: float = setting(0.001, DURATION, *_WAIT_S)
    hedge_max_s: float = setting(0.25, DURATION, *_WAIT_S)
    hedge_budget: float = setting(0.05, NUMBER, 0, 1)
    hedge_burst: int = setting(16, INTEGER, 0, 1_000)
    retry_budget: float = setting(0.05, NUMBER, 0, 1)
    retry_burst: int = setting(16, INTEGER, 0, 1_000)
    breaker_failures: int = setting(3, INTEGER, 1, 1_000)
    breaker_timeouts: int = setting(3, INTEGER, 1, 1_000)
    breaker_open_s: float = setting(0.1, DURATION, *_WAIT_S)
    breaker_open_max_s: float = setting(2.0, DURATION, *_WAIT_S)
    probe_timeout_s: float = setting(1.0, DURATION, *_WAIT_S)
    backoff_min_s: float = setting(0.05, DURATION, *_WAIT_S)
    backoff_max_s: float = setting(2.0, DURATION, *_WAIT_S)
    channels_per_node: int = setting(1, INTEGER, 1, 16)
    transport: str = choice("auto", tuple(Transport))
    bulk_channels_per_node: int = setting(16, INTEGER, 1, 64)
    poll_s: float = setting(SPAN_S_DEFAULT, DURATION, 0, SPAN_S_MAX)
    put_batch_bytes: int = setting(64 * _MIB, INTEGER, _MIB, 1 << 40)
    codec_threads: int = setting(2, INTEGER, 1, 64)
    filter_age_s: float = setting(0.0, DURATION, 0, limits.FILTER_AGE_S_MAX)
    offload: str = setting("software", TEXT, 1, limits.OFFLOAD_CHARS_MAX)
    calibration: Calibration | None = None
    history: str | os.PathLike[str] | None = None
    report_usage: bool = setting(True, BOOLEAN)
    one_sided_transport: str = setting("", TEXT, 0, limits.OFFLOAD_CHARS_MAX)
    host: str = setting("", TEXT, 0, limits.NAME_CHARS_MAX)
    element_type: str = choice("", ELEMENT_TYPES)

    def __post_init__(self) -> None:
        self.validate()

    def stall_of(self, *, strong: bool) -> float:
        """Return `stall_s` for a tier; a strong-tier node also has to wait for its quorum."""
        return self.stall_s * (_STRONG_STALLS if strong else 1)

    def validate(self) -> None:
        """Check every value and their relations; raises `InvalidArgumentError`."""
        check_fields(self, "settings.")
        is_calibration = isinstance(self.calibration, Calibration | None)
        require(self, "settings.calibration", is_calibration, "a Calibration")
        is_path = isinstance(self.history, str | os.PathLike | None) and self.history != ""
        require(self, "settings.history", is_path, "the path of a file")
        is_age = self.filter_age_s == 0 or self.filter_age_s >= limits.FILTER_AGE_S_MIN
        require(self, "settings.filter_age_s", is_age, f"0, or at least {limits.FILTER_AGE_S_MIN}")
        for name in ("hedge_lookup_s", "hedge_fetch_s"):
            delay_s = getattr(self, name)
            is_between = self.hedge_min_s <= delay_s <= self.hedge_max_s
            limit = f"hedge_min_s <= {name} ({delay_s}) <= hedge_max_s ({self.hedge_max_s})"
            require(self, "settings.hedge_min_s", is_between, limit)
        require_order(self, "settings.breaker_open_s", "breaker_open_max_s")
        require_order(self, "settings.backoff_min_s", "backoff_max_s")


DEFAULT_SETTINGS: Final = ClientSettings()
