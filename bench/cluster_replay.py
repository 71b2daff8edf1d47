"""Replays a trace through real placement and real engines, without network or payload.

Each request does what a client does: `PEEK`, `RETAIN` the prefix, `ANNOUNCE` and store the rest.
Replication and pruning complete before the next request, and lookups take no lease.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, TypeVar

from bench.prefix_tree import Trace
from kvorum.core import limits
from kvorum.core.keys import blocks_per_segment, slot_of
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Event,
    NamespaceId,
    NamespaceRecord,
    Policy,
    SegmentEvicted,
    WriteItem,
)
from kvorum.node.engine.events.blocks import (
    ApplyNamespace,
    BeginWriteBatch,
    CommitWriteBatch,
    Lookup,
    Prune,
    Stat,
    WriteSpan,
)
from kvorum.node.engine.settings import EngineSettings
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from kvorum.tools.bench.clients.kvorum import FINGERPRINT

ReplyT = TypeVar("ReplyT")

ZONES = ("a", "b", "c")
NAMESPACE = NamespaceId("bench", "trace")
BLOCK_BYTES = 4096
ROOT = bytes(limits.KEY_BYTES)


class ClusterScore(NamedTuple):
    """Prefix-hit token ratio, and the share of finally cached blocks that a lookup can reach."""

    token_hit_ratio: float
    reachable_ratio: float


class Cluster:
    """Three zones of engines with room for `capacity` blocks in two copies each."""

    def __init__(self, shards: int, capacity: int, policy: str, block_tokens: int) -> None:
        members = tuple(
            Member(f"{zone}-{shard}", zone, shard, f"{zone}-{shard}:7411")
            for zone in ZONES
            for shard in range(shards)
        )
        self._map = ClusterMap("bench", 1, members, SlotMap.even(shards))
        arena_bytes = max(capacity * limits.REPLICAS_DEFAULT // len(members), 1) * BLOCK_BYTES
        settings = EngineSettings(capacity_bytes=arena_bytes, eviction=policy)
        self._engines = {member.name: Engine(settings) for member in members}
        fingerprint = self._fingerprint = replace(FINGERPRINT, block_tokens=block_tokens)
        self._digest = fingerprint.digest()
        self._segment_blocks = blocks_per_segment(block_tokens)
        self._homes: dict[int, list[str]] = {}
        self._evicted: list[tuple[str, SegmentEvicted]] = []
        self._now_ms = 1
        policy_record = Policy(limits.REPLICAS_DEFAULT)
        record = NamespaceRecord(NAMESPACE, fingerprint, policy_record, 1)
        for node in self._engines:
            self._send(node, ApplyNamespace(record))

    def request(self, keys: Sequence[bytes], now_ms: int) -> int:
        """Look up a prompt and store its missing blocks; return the number of blocks hit."""
        self._now_ms = now_ms
        is_long = len(keys) > self._segment_blocks
        present = self._lookup(keys, len(keys), LookupMode.PEEK if is_long else LookupMode.USE)
        hits = next((at for at, key in enumerate(keys) if key not in present), len(keys))
        if is_long:
            self._lookup(keys, hits, LookupMode.RETAIN)
        if hits < len(keys):
            if is_long:
                self._lookup(keys, len(keys), LookupMode.ANNOUNCE)
            self._store(keys, hits)
        return hits

    def held(self, keys: Sequence[bytes], nodes: Sequence[str] = ()) -> set[bytes]:
        """Return the `keys` cached on any of `nodes` (default: all nodes)."""
        found: set[bytes] = set()
        for node in nodes or self._engines:
            for begin in range(0, len(keys), limits.BATCH_ITEMS_MAX):
                batch = tuple(keys[begin : begin + limits.BATCH_ITEMS_MAX])
                infos = self._send(node, Stat(NAMESPACE, self._digest, batch))
                found.update(key for key, one in zip(batch, infos, strict=True) if not one.miss)
        return found

    def _lookup(self, keys: Sequence[bytes], count: int, mode: LookupMode) -> set[bytes]:
        size = self._segment_blocks
        begins = defaultdict(list)
        for begin in range(0, count, size):
            for node in self._replicas(keys[begin]):
                begins[node].append(begin)
        present: set[bytes] = set()
        for node, own in begins.items():
            sent = tuple(key for at in own for key in keys[at : min(at + size, count)])
            successors = tuple(keys[at + size] for at in own if at + size < count)
            owned = (True,) * len(sent)
            event = Lookup(
                NAMESPACE, self._digest, sent, owned, 0, mode=mode, successors=successors
            )
            blocks = self._send(node, event).blocks
            present.update(key for key, one in zip(sent, blocks, strict=False) if not one.miss)
            if mode is LookupMode.USE and len(present) == count:
                break
        return present

    def _store(self, keys: Sequence[bytes], first: int) -> None:
        size, parents = self._segment_blocks, (ROOT, *keys)
        for begin in range(first - first % size, len(keys), size):
            slot = slot_of(keys[begin])
            items = [
                WriteItem(keys[at], parents[at], at, slot, 0, 1, (BLOCK_BYTES,), (0,))
                for at in range(max(begin, first), min(begin + size, len(keys)))
            ]
            accepted = [self._write(node, items) for node in self._replicas(keys[begin])]
            if not any(accepted):
                break
        self._prune()

    def _write(self, node: str, items: list[WriteItem]) -> bool:
        condition = Condition.IF_ABSENT
        begin = BeginWriteBatch(NAMESPACE, self._digest, "bench", condition, items)
        grant, answers = self._send(node, begin)
        if grant:
            granted = [at for at, one in enumerate(answers) if isinstance(one, WriteSpan)]
            self._send(node, CommitWriteBatch(grant, granted))
        return not isinstance(answers[-1], Exception)

    def _prune(self) -> None:
        while self._evicted:
            node, evicted = self._evicted.pop()
            shard = self._map.shard_members(self._map.member(node).shard)
            if not self.held([evicted.key], [member.name for member in shard]):
                for key in evicted.successors:
                    for target in self._replicas(key):
                        self._send(target, Prune(NAMESPACE, (key,), 0))

    def _replicas(self, key: bytes) -> list[str]:
        slot = slot_of(key)
        if slot not in self._homes:
            members = self._map.replicas(slot, limits.REPLICAS_DEFAULT)
            self._homes[slot] = [member.name for member in members]
        return self._homes[slot]

    def _send(self, node: str, event: Event[ReplyT]) -> ReplyT:
        reply, effects = self._engines[node].handle(event, self._now_ms)
        self._evicted += [(node, one) for one in effects if type(one) is SegmentEvicted]
        return reply


def replay(trace: Trace, capacity: int, policy: str, shards: int, warm: int = 0) -> ClusterScore:
    """Replay a trace; the first `warm` requests are not scored."""
    cluster = Cluster(shards, capacity, policy, trace.block_tokens)
    parents, tokens = trace.parent.tolist(), trace.input_tokens.tolist()
    keys = [hashlib.sha512(b"%d" % block).digest() for block in range(len(parents))]
    hit_blocks = 0
    for number, now_ms in enumerate(trace.ts_ms.tolist()):
        chain, block = [], int(trace.leaf[number])
        while block >= 0:
            chain.append(keys[block])
            block = parents[block]
        hits = cluster.request(chain[::-1][: tokens[number] // trace.block_tokens], now_ms)
        hit_blocks += hits if number >= warm else 0
    held, reachable = cluster.held(keys), {-1}
    for block, parent in enumerate(parents):
        if parent in reachable and keys[block] in held:
            reachable.add(block)
    return ClusterScore(
        hit_blocks * trace.block_tokens / max(sum(tokens[warm:]), 1),
        (len(reachable) - 1) / len(held) if held else 1.0,
    )
