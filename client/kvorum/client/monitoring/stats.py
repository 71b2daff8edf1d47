"""Client counters.

They satisfy three invariants:

    lookups == hits + sum(misses.values())
    lookup_blocks == found_blocks + sum(missing_blocks.values())
    fetch_blocks == fetched_blocks + sum(unfetched_blocks.values())
"""

from __future__ import annotations

import copy
import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from kvorum.client.types.results import FetchOutcome, Hit, StoredBlock

_OUTCOME: Final = attrgetter("outcome")
_LOCK: Final = threading.Lock()  # shared by the event loop and caller threads

NO_BLOCK: Final = "NO_BLOCK"
"""Miss reason for a prompt that is shorter than a block."""


@dataclass(slots=True)
class ClientStats:
    """Counters since the client was created.

    Attributes:
        lookups: completed lookups; calls that raised are not counted.
        hits: lookups that found at least one block.
        misses: lookups that found none, by reason; NO_BLOCK if the prompt had no full block.
        lookup_tokens: tokens in the prompts that were looked up.
        hit_tokens: tokens in the prefixes that were found.
        lookup_blocks: full blocks in those prompts.
        found_blocks: blocks in the prefixes that were found.
        missing_blocks: the remaining blocks, by the reason that ended their prefix.
        lookups_by_transport: lookups by the transport of their responses: grpc, tcp, unix or shm.
        filtered_lookups: misses answered from Bloom filters, without a request.
        filters: Bloom filters fetched.
        filter_bytes: total size of those filters.
        filter_failures: failed filter requests.
        fetches: completed fetches.
        fetch_blocks: blocks that fetches requested.
        fetched_blocks: blocks that fetches delivered.
        unfetched_blocks: the remaining blocks, by the reason that ended their prefix.
        fetched_bytes_by_zone: payload bytes received, by zone.
        fetched_bytes_by_transport: payload bytes received, by transport.
        views: zero-copy views returned.
        encoded_blocks: blocks encoded for stores, by codec.
        encoded_raw_bytes: their size before encoding.
        encoded_bytes: their size after encoding.
        encode_s: seconds spent encoding.
        decoded_blocks: fetched blocks decoded, by codec.
        decoded_raw_bytes: their size after decoding.
        decode_s: seconds spent decoding.
        codec_choices: stores with the "auto" codec, by choice: "raw", "lossless", or "probe"
            (lossless, to measure the benefit).
        offload_items: byte planes that the offload engine did ("compress", "decompress"), and its
            fallbacks; see docs/guides/offload.md.
        stores: completed stores.
        stored_blocks: blocks by outcome: STORED, ALREADY_STORED, STAGED or REFUSED.
        stored_bytes_by_zone: payload bytes sent, by zone.
        stored_bytes_by_transport: payload bytes sent, by transport.
        hedges: requests also sent to a second replica because the first was slow.
        failovers: requests sent to another replica after a failure or miss.
        corrupt_blocks: blocks with a wrong header or checksum.
        reported_blocks: corrupt blocks reported to the node that sent them.
        breaker_opens: times that a node's circuit breaker opened.
        topology_refreshes: attempts to refresh the cluster map.
        errors: failed requests, by error class.
        fetched_edge_blocks: those of `fetched_blocks` that came from edge nodes.
    """

    lookups: int = 0
    hits: int = 0
    misses: Counter[str] = field(default_factory=Counter)
    lookup_tokens: int = 0
    hit_tokens: int = 0
    lookup_blocks: int = 0
    found_blocks: int = 0
    missing_blocks: Counter[str] = field(default_factory=Counter)
    lookups_by_transport: Counter[str] = field(default_factory=Counter)
    filtered_lookups: int = 0
    filters: int = 0
    filter_bytes: int = 0
    filter_failures: int = 0
    fetches: int = 0
    fetch_blocks: int = 0
    fetched_blocks: int = 0
    unfetched_blocks: Counter[str] = field(default_factory=Counter)
    fetched_bytes_by_zone: Counter[str] = field(default_factory=Counter)
    fetched_bytes_by_transport: Counter[str] = field(default_factory=Counter)
    views: int = 0
    encoded_blocks: Counter[str] = field(default_factory=Counter)
    encoded_raw_bytes: int = 0
    encoded_bytes: int = 0
    encode_s: float = 0.0
    decoded_blocks: Counter[str] = field(default_factory=Counter)
    decoded_raw_bytes: int = 0
    decode_s: float = 0.0
    codec_choices: Counter[str] = field(default_factory=Counter)
    offload_items: Counter[str] = field(default_factory=Counter)
    stores: int = 0
    stored_blocks: Counter[str] = field(default_factory=Counter)
    stored_bytes_by_zone: Counter[str] = field(default_factory=Counter)
    stored_bytes_by_transport: Counter[str] = field(default_factory=Counter)
    hedges: int = 0
    failovers: int = 0
    corrupt_blocks: int = 0
    reported_blocks: int = 0
    breaker_opens: int = 0
    topology_refreshes: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    fetched_edge_blocks: int = 0

    @property
    def edge_read_share(self) -> float:
        """The share of the fetched blocks that came from edge nodes."""
        return self.fetched_edge_blocks / max(self.fetched_blocks, 1)

    def count_lookup(self, hit: Hit, tokens: int, blocks: int) -> None:
        """Internal: count a lookup of a prompt with this many tokens and full blocks."""
        found = len(hit.blocks)
        with _LOCK:
            self.lookups += 1
            self.lookup_tokens += tokens
            self.lookup_blocks += blocks
            for transport in hit.transports:
                self.lookups_by_transport[transport] += 1
            if found:
                self.hits += 1
                self.hit_tokens += hit.tokens
                self.found_blocks += found
                if found == blocks:
                    return
            reason = hit.reason.name if hit.reason else NO_BLOCK
            if not found:
                self.misses[reason] += 1
            if found < blocks:
                self.missing_blocks[reason] += blocks - found

    def count_fetch(self, blocks: int, outcome: FetchOutcome) -> None:
        """Internal: count a fetch that requested `blocks` blocks."""
        with _LOCK:
            self.fetches += 1
            self.fetch_blocks += blocks
            self.fetched_blocks += outcome.blocks
            if outcome.reason is not None:
                self.unfetched_blocks[outcome.reason.name] += blocks - outcome.blocks
            for zone, size in outcome.bytes_by_zone.items():
                self.fetched_bytes_by_zone[zone] += size
            for transport, size in outcome.bytes_by_transport.items():
                self.fetched_bytes_by_transport[transport] += size

    def count_edge_blocks(self, blocks: int) -> None:
        """Internal: count fetched blocks that came from edge nodes."""
        with _LOCK:
            self.fetched_edge_blocks += blocks

    def count_encoded(
        self, codec: str, blocks: int, raw_bytes: int, coded_bytes: int, seconds: float
    ) -> None:
        """Internal: count blocks that were encoded for one store."""
        with _LOCK:
            self.encoded_blocks[codec] += blocks
            self.encoded_raw_bytes += raw_bytes
            self.encoded_bytes += coded_bytes
            self.encode_s += seconds

    def count_decoded(self, blocks: Counter[str], raw_bytes: int, seconds: float) -> None:
        """Internal: count blocks, by codec, that were decoded after one fetch."""
        with _LOCK:
            self.decoded_blocks.update(blocks)
            self.decoded_raw_bytes += raw_bytes
            self.decode_s += seconds

    def count_choice(self, choice: str) -> None:
        """Internal: count one choice of the "auto" codec."""
        with _LOCK:
            self.codec_choices[choice] += 1

    def note_offload(self, counts: Mapping[str, int]) -> None:
        """Internal: replace the offload engine's totals; see `Offloader.counts`."""
        with _LOCK:
            self.offload_items = Counter(counts)

    def count_filtered(self) -> None:
        """Internal: count a lookup answered from Bloom filters."""
        with _LOCK:
            self.filtered_lookups += 1

    def count_filter(self, size: int) -> None:
        """Internal: count a fetched filter of `size` bytes."""
        with _LOCK:
            self.filters += 1
            self.filter_bytes += size

    def count_store(self, blocks: Iterable[StoredBlock]) -> None:
        """Internal: count one store."""
        outcomes = list(map(_OUTCOME, blocks))
        with _LOCK:
            self.stores += 1
            for outcome in set(outcomes):
                self.stored_blocks[outcome._name_] += outcomes.count(outcome)  # `name` is slow

    def count_view(self) -> None:
        """Internal: count a view of shared memory."""
        with _LOCK:
            self.views += 1

    def count_corrupt(self, corrupt: int, reported: int) -> None:
        """Internal: count corrupt blocks and how many of them were reported."""
        if corrupt:
            with _LOCK:
                self.corrupt_blocks += corrupt
                self.reported_blocks += reported

    def count_stored_bytes(self, zone: str, by_transport: Mapping[str, int]) -> None:
        """Internal: count payload bytes sent to a zone."""
        with _LOCK:
            self.stored_bytes_by_zone[zone] += sum(by_transport.values())
            for transport, size in by_transport.items():
                self.stored_bytes_by_transport[transport] += size

    def snapshot(self) -> ClientStats:
        """Return a consistent copy of the counters."""
        with _LOCK:
            return copy.deepcopy(self)
