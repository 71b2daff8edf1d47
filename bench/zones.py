"""Replays a trace with each placement and routing, and counts the bytes that cross zones.

Routing is the client's `ClusterMetadata`, the nodes are real engines, and copies are limited by the
nodes' `CopyBudget`; see `bench.cluster_replay`. Hot-slot copies of spread placement and the
compression of replication are left out, and so are all bytes other than payload.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import multiprocessing
import random
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from bench import prefix_tree
from bench.cluster_replay import BLOCK_BYTES, NAMESPACE, ZONES, Cluster
from kvorum.client.types.metadata import ClusterMetadata
from kvorum.core import limits
from kvorum.core.config.tuning import DEFAULT_EVICTION
from kvorum.core.config.zone_prices import CopyBudget, ZonePrices
from kvorum.core.keys import SALT_BYTES, slot_of
from kvorum.node.config import NodeConfig
from kvorum.node.engine.events.base import WriteItem
from kvorum.node.engine.events.cluster import ListMostUsed
from kvorum.tools.text import Table
from tests import machine_lock

PRICES = ZonePrices(cross_zone_price=0.02)
_BLOCK_TOKENS_MIN = 512
_LOSS_AT = 0.9
"""The share of the requests after which a copy of the run loses a zone."""
_REPAIR_MS = round(1_000 * NodeConfig(name="any").repair_s)

Request = tuple[list[bytes], int, int, str]
"""A prompt's keys, its tokens, its arrival in milliseconds, and its zone."""


class ZonedCluster(Cluster):
    """A cluster whose requests come from zones. Sizes are in blocks."""

    def __init__(self, shards: int, blocks: int, block_tokens: int, *, is_local: bool) -> None:
        super().__init__(shards, blocks // limits.REPLICAS_DEFAULT, DEFAULT_EVICTION, block_tokens)
        self.restored = self.crossed = 0
        self.zones = list(ZONES)
        self._zone, self._is_local, self._repair_ms = "", is_local, 0
        self._routes = {
            zone: ClusterMetadata(
                *(self._map, b"", zone, NAMESPACE.name, self._fingerprint, self._digest),
                salt=bytes(SALT_BYTES),
                replicas=len(ZONES) if is_local else limits.REPLICAS_DEFAULT,
                local=is_local,
                zone_only=is_local and not PRICES.is_fetch_cheaper,
            )
            for zone in ZONES
        }
        pinned_max = blocks * BLOCK_BYTES // len(self._engines) // 2
        self._budgets = {node: CopyBudget(pinned_max) for node in self._engines}
        self._restored_by = dict.fromkeys(self._engines, 0)
        self._items: dict[bytes, WriteItem] = {}

    def request_from(self, zone: str, keys: Sequence[bytes], now_ms: int) -> int:
        """Run a request in a zone; return the number of blocks hit."""
        self._zone, size = zone, self._segment_blocks
        # Before the request, whose store may evict.
        own = [one.name for one in self._map.members if one.zone == zone]
        near = set() if self._is_local else self.held(keys, own)
        hits = self.request(keys, now_ms)
        self.restored += hits
        self.crossed += 0 if self._is_local else sum(key not in near for key in keys[:hits])
        for begin in range(0, hits, size):
            self._restored_by[self._replicas(keys[begin])[0]] += min(size, hits - begin)
        if self._is_local and now_ms >= self._repair_ms:
            self._repair_ms = now_ms + _REPAIR_MS
            for node in self._engines:
                self._copy_most_used(node)
        return hits

    def _copy_most_used(self, node: str) -> None:
        """Do what `ZoneCopies.offer` does in a round of anti-entropy."""
        budget, member = self._budgets[node], self._map.member(node)
        budget.earn(self._restored_by[node] * BLOCK_BYTES, PRICES)
        if member.zone not in self.zones or not budget.allows(BLOCK_BYTES, is_pinned=False):
            return
        keys = [block.key for block in self._send(node, ListMostUsed(NAMESPACE))]
        for peer in self._map.shard_members(member.shard):
            held = self.held(keys, [peer.name]) if peer.zone in self.zones else set(keys)
            for key in keys:
                if key not in held and budget.allows(BLOCK_BYTES, is_pinned=False):
                    budget.spend(BLOCK_BYTES)
                    super()._write(peer.name, [self._items[key]])
                    self.crossed += 1

    def _write(self, node: str, items: list[WriteItem]) -> bool:
        self._items.update((item.key, item) for item in items)
        self.crossed += len(items) * (self._map.member(node).zone != self._zone)
        return super()._write(node, items)

    def _replicas(self, key: bytes) -> list[str]:
        members = self._routes[self._zone].replicas_of(slot_of(key))
        return [member.name for member in members if member.zone in self.zones]


def requests_of(path: Path, routing: str) -> tuple[list[Request], int]:
    """Return a trace's requests with their zones, and its block size in tokens."""
    trace = prefix_tree.load(path)
    if trace.block_tokens < _BLOCK_TOKENS_MIN:  # smaller blocks take too long
        trace = prefix_tree.coarsen(trace, limits.SEGMENT_TOKENS // trace.block_tokens)
    with np.load(path, allow_pickle=False) as archive:
        has_sessions = routing == "sticky" and "session" in archive.files
        sessions = archive["session"].tolist() if has_sessions else range(len(trace))
    parents, rng, homes = trace.parent.tolist(), random.Random(1), {}
    keys = [hashlib.sha512(b"%d" % block).digest() for block in range(len(parents))]
    columns = (trace.leaf.tolist(), trace.input_tokens.tolist(), trace.ts_ms.tolist(), sessions)
    requests = []
    for leaf, tokens, now_ms, session in zip(*columns, strict=True):
        chain, block = [], leaf
        while block >= 0:
            chain.append(keys[block])
            block = parents[block]
        zone = homes.setdefault(session, rng.choice(ZONES))
        requests.append((chain[::-1][: tokens // trace.block_tokens], tokens, now_ms + 1, zone))
    return requests, trace.block_tokens


def measure(path: Path, placement: str, routing: str, memory: float, shards: int) -> dict:
    """Return one row."""
    requests, block_tokens = requests_of(path, routing)
    blocks = round(memory * len({key for keys, *_ in requests for key in keys}))
    cluster = ZonedCluster(shards, blocks, block_tokens, is_local=placement == "local")
    cut = round(_LOSS_AT * len(requests))

    def replay(part: Sequence[Request]) -> int:
        # The requests of a lost zone go to the next one.
        return block_tokens * sum(
            cluster.request_from(zone if zone in cluster.zones else cluster.zones[0], keys, now_ms)
            for keys, _, now_ms, zone in part
        )

    def ratio(hit_tokens: int, part: Sequence[Request]) -> float:
        return hit_tokens / max(sum(tokens for _, tokens, *_ in part), 1)

    def lose_zone() -> None:
        del cluster.zones[0]
        after_loss.value = ratio(replay(requests[cut:]), requests[cut:])

    hit_tokens, context = replay(requests[:cut]), multiprocessing.get_context("fork")
    after_loss, copy = context.Value("d", float("nan")), context.Process(target=lose_zone)
    copy.start()
    last_hit_tokens = replay(requests[cut:])
    copy.join()
    return {
        "placement": placement,
        "routing": routing,
        "token_hit_ratio": ratio(hit_tokens + last_hit_tokens, requests),
        "cross_zone_per_restored": cluster.crossed / max(cluster.restored, 1),
        "hit_ratio_after_zone_loss": after_loss.value,
        "hit_ratio_without_zone_loss": ratio(last_hit_tokens, requests[cut:]),
    }


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the rows of one trace."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trace", type=Path, required=True, help="see bench/prefix_tree.py")
    parser.add_argument("--memory", type=float, default=0.1, help="all arenas over the working set")
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    flags = parser.parse_args(arguments)
    rows = [
        measure(flags.trace, placement, routing, flags.memory, flags.shards)
        for placement in ("spread", "local")
        for routing in ("sticky", "random")
    ]
    cells = [tuple(v if isinstance(v, str) else f"{v:.4f}" for v in row.values()) for row in rows]
    text = Table("", tuple(rows[0]), cells, ("placement", "routing")).plain()
    print(json.dumps({"rows": rows}) if flags.json else text)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
