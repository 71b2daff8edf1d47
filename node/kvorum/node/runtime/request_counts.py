"""Counts that the request paths of both processes keep for the metrics."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from kvorum.core.status.histogram import Histogram
from kvorum.node.engine.events.base import Miss, NamespaceId


@dataclass(frozen=True, slots=True)
class DataTimings:
    """The data process's CPU time, and the durations of its bulk requests by operation.

    `is_disk_behind` is `Tiers.is_behind`.
    """

    cpu_s: float
    requests: Mapping[str, Histogram]
    is_disk_behind: bool = False


@dataclass(slots=True)
class RespStats:
    """Counts of the RESP port.

    Attributes:
        commands: executed commands, by name.
        errors: error replies, by Redis error code.
        reads: keys of GET and MGET, by "hit" or "miss".
        durations: of the batches of commands on keys.
        connections: open now.
    """

    commands: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)
    reads: Counter[str] = field(default_factory=Counter)
    durations: Histogram = field(default_factory=Histogram)
    connections: int = 0
    refused_connections: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0


@dataclass(slots=True)
class CallStats:
    """Counts of the control process's gRPC calls.

    Attributes:
        durations: of clients' data requests, by operation.
        errors: of all calls, by error code.
        batches: messages of `BatchService` that carried calls.
        batched_calls: the calls in them.
        sent_bytes: responses to data requests.
        received_bytes: data requests.
        zone_bytes: the messages of all calls from other zones, by the name of their counter.
        delivered_bytes: payload of gets without a tally, and values that RESP clients read.
        hits: blocks that RESP reads, and strong-tier lookups without a tally, found.
        misses: blocks that they did not find.
        hit_blocks: the total of `hits`, including deleted namespaces.
        missed_blocks: that of `misses`.
        hit_tokens: tokens of `hit_blocks`.
        missed_tokens: tokens of `missed_blocks`.
        miss_reasons: the strong tier's part of `missed_blocks`, by reason.
        resp: the counts of the RESP port.
    """

    durations: defaultdict[str, Histogram] = field(default_factory=lambda: defaultdict(Histogram))
    errors: Counter[str] = field(default_factory=Counter)
    batches: int = 0
    batched_calls: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    zone_bytes: Counter[str] = field(default_factory=Counter)
    delivered_bytes: int = 0
    hits: Counter[NamespaceId] = field(default_factory=Counter)
    misses: Counter[NamespaceId] = field(default_factory=Counter)
    hit_blocks: int = 0
    missed_blocks: int = 0
    hit_tokens: int = 0
    missed_tokens: int = 0
    miss_reasons: Counter[Miss] = field(default_factory=Counter)
    resp: RespStats = field(default_factory=RespStats)

    def count_blocks(self, namespace: NamespaceId, tokens: int, hits: int, misses: int) -> None:
        """Count blocks of `tokens` each that were looked up without the engine."""
        if hits:
            self.hits[namespace] += hits
            self.hit_blocks += hits
            self.hit_tokens += hits * tokens
        if misses:
            self.misses[namespace] += misses
            self.missed_blocks += misses
            self.missed_tokens += misses * tokens

    def requests(self) -> Histogram:
        """Return the durations of all data requests over gRPC and RESP."""
        return Histogram.merged((*self.durations.values(), self.resp.durations))

    def keep_namespaces(self, live: Container[NamespaceId]) -> None:
        """Drop the counts of deleted namespaces."""
        for counts in (self.hits, self.misses):
            for name in [name for name in counts if name not in live]:
                del counts[name]
