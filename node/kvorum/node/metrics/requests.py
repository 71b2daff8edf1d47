"""Counts that the request paths of both processes keep for the metrics."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from kvorum.core.histogram import Histogram
from kvorum.node.engine.events import Miss, NamespaceId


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
        strong_hits: blocks that strong-tier lookups found.
        strong_hit_blocks: their total, including deleted namespaces.
        strong_misses: blocks that they did not find.
        strong_miss_reasons: the same blocks by reason.
        strong_hit_tokens: tokens that strong-tier lookups found.
        strong_missed_tokens: tokens that they did not find.
        resp: the counts of the RESP port.
    """

    durations: defaultdict[str, Histogram] = field(default_factory=lambda: defaultdict(Histogram))
    errors: Counter[str] = field(default_factory=Counter)
    batches: int = 0
    batched_calls: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    strong_hits: Counter[NamespaceId] = field(default_factory=Counter)
    strong_hit_blocks: int = 0
    strong_misses: Counter[NamespaceId] = field(default_factory=Counter)
    strong_miss_reasons: Counter[Miss] = field(default_factory=Counter)
    zone_bytes: Counter[str] = field(default_factory=Counter)
    strong_hit_tokens: int = 0
    strong_missed_tokens: int = 0
    resp: RespStats = field(default_factory=RespStats)

    def count_strong_block(self, namespace: NamespaceId, miss: int, tokens: int) -> None:
        """Count one block of a strong-tier lookup; `miss` is 0 if it was found."""
        if miss:
            self.strong_misses[namespace] += 1
            self.strong_miss_reasons[Miss(miss)] += 1
            self.strong_missed_tokens += tokens
        else:
            self.strong_hits[namespace] += 1
            self.strong_hit_blocks += 1
            self.strong_hit_tokens += tokens

    def keep_namespaces(self, live: Container[NamespaceId]) -> None:
        """Drop the counts of deleted namespaces."""
        for counts in (self.strong_hits, self.strong_misses):
            for name in [name for name in counts if name not in live]:
                del counts[name]
