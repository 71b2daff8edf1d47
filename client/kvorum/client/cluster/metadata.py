"""View: the cluster map and the namespace as the client knows them; from messages to values.

Chains: the keys of prompts that were asked for lately, bounded in bytes, for any thread.

Who looks a prompt up mostly fetches, stores or looks it up once more soon, and hashing is what a
lookup of a long prompt costs most.
"""

from __future__ import annotations

import hashlib
import threading
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np
import numpy.typing as npt

from kvorum.client.topology import NodeInfo, NodeState, Topology
from kvorum.core import limits
from kvorum.core.codec_policy import CodecPolicy
from kvorum.core.errors import InternalError, KvorumError, NamespaceConflictError, shown
from kvorum.core.extras import KeyExtras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import SALT_BYTES, Chain, blocks_per_segment, chain_of, root_key
from kvorum.core.layout import BlockLayout
from kvorum.placement import ClusterMap, Member, SlotMap, SlotRun
from kvorum.v1 import cluster_pb2, common_pb2, namespace_pb2

CHAIN_BYTES_MAX: Final = 32 << 10
"""Bytes of the token ids of the longest prompt that is kept."""

CHAINS_BYTES_MAX: Final = 2 << 20
"""Bytes of all that is kept, about."""

_ENTRY_BYTES: Final = 512
_KEY_BYTES: Final = 112
_DIGEST_BYTES: Final = 32
_FRAME_HEAD_BYTES: Final = 64
_HOLDERS_MAX: Final = 1_024
STATES: Final = {int(state): state for state in NodeState}


def cache_key(ids: bytes, extras: KeyExtras | None, block_tokens: int) -> bytes:
    """Return the key of a prompt in `Chains`.

    Extras add 33 bytes, so the result cannot equal the 4-byte token ids of another prompt.
    """
    if extras is None:
        return ids
    return ids + hashlib.sha3_256(b"".join(extras.suffixes(block_tokens).values())).digest() + b"x"


class Chains(dict[bytes, Chain]):
    """Chains by the `cache_key` of their prompts, the oldest first; add by `keep` alone."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.Lock()
        self._bytes = 0

    def keep(self, ids: bytes, chain: Chain) -> None:
        """Remember a chain, unless it is long; forget the oldest ones for it."""
        if len(ids) > CHAIN_BYTES_MAX:
            return
        with self._lock:
            if ids in self:
                return
            self._bytes += _weight(ids, chain)
            self[ids] = chain
            while self._bytes > CHAINS_BYTES_MAX:
                oldest = next(iter(self))
                self._bytes -= _weight(oldest, self.pop(oldest))


def _weight(ids: bytes, chain: Chain) -> int:
    return _ENTRY_BYTES + len(ids) + _KEY_BYTES * len(chain.keys)


@dataclass(frozen=True, slots=True)
class Segment:
    """Consecutive blocks of a prompt that share a slot.

    Attributes:
        begin: first block.
        end: one past the last block.
        slot: their slot.
        replicas: the nodes to look for them at, nearest first.
    """

    begin: int
    end: int
    slot: int
    replicas: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class View:
    """What every call needs to know.

    Attributes:
        map: members and slots.
        map_digest: digest on which all members agree.
        zone: the client's own zone; None if it has none.
        namespace: name of the namespace.
        fingerprint: the client's fingerprint.
        fingerprint_digest: its digest.
        salt: salt of the tenant's keys.
        replicas: zones that hold each block.
        codec: how the namespace asks for stores to be encoded.
        strong: whether its blocks are of the strong tier.
        hot: slots that are read so much that each zone has copies of what is read of them.
        chains: keys of prompts that were asked for lately, under this fingerprint and salt.
        root: H0 of every prompt.
        segment_blocks: blocks that share one slot.
        block_sizes: bytes that a block may have, all parts together.
    """

    map: ClusterMap
    map_digest: bytes
    zone: str | None
    namespace: str
    fingerprint: Fingerprint
    fingerprint_digest: bytes
    salt: bytes = field(repr=False)
    replicas: int
    codec: CodecPolicy = CodecPolicy.RAW
    strong: bool = False
    hot: frozenset[int] = field(default=frozenset(), compare=False)
    chains: Chains = field(default_factory=Chains, repr=False, compare=False)
    root: bytes = field(init=False, repr=False, compare=False)
    segment_blocks: int = field(init=False, repr=False, compare=False)
    block_sizes: range = field(init=False, repr=False, compare=False)
    _nearest: dict[int, tuple[Member, ...]] = field(
        init=False, repr=False, compare=False, default_factory=dict
    )
    _holders: dict[tuple[str, ...], Member | None] = field(
        init=False, repr=False, compare=False, default_factory=dict
    )

    def __post_init__(self) -> None:
        fingerprint = self.fingerprint
        object.__setattr__(self, "root", root_key(fingerprint, self.salt))
        object.__setattr__(self, "segment_blocks", blocks_per_segment(fingerprint.block_tokens))
        object.__setattr__(self, "block_sizes", _block_sizes(fingerprint, self.codec))

    def chain(self, tokens: npt.NDArray[np.uint32], extras: KeyExtras | None = None) -> Chain:
        """Return the keys of a prompt whose ids `kvorum.core.tokens.token_array` returned."""
        ids = tokens.tobytes()
        key = cache_key(ids, extras, self.fingerprint.block_tokens)
        chain = self.chains.get(key)
        if chain is None:
            # Of the copy: if the caller's array changes meanwhile, no chain is kept for other ids.
            chain = chain_of(self.root, self.fingerprint.block_tokens, ids, extras)
            self.chains.keep(key, chain)
        return chain

    def replicas_of(self, slot: int) -> tuple[Member, ...]:
        """Return the nodes that should hold a slot, nearest first.

        Those of other zones take turns from slot to slot: if one is gone, no other has it all.
        """
        found = self._nearest.get(slot)
        if found is None:
            replicas = self.map.replicas(slot, self.replicas)
            own = tuple(member for member in replicas if member.zone == self.zone)
            others = [member for member in replicas if member.zone != self.zone]
            found = self._nearest[slot] = own + _in_turns(others, slot // len(self.map.zones))
        return found

    def readers_of(self, slot: int) -> tuple[Member, ...]:
        """Return the nodes to look for a slot's blocks at, nearest first.

        They are its replicas. If the slot is hot, the node of its shard in the own zone comes
        before them: it probably has what is read here.
        """
        replicas = self.replicas_of(slot)
        if slot not in self.hot or replicas[0].zone == self.zone:
            return replicas
        members = self.map.shard_members(self.map.shard_of(slot))
        return tuple(member for member in members if member.zone == self.zone) + replicas

    def holders_of(self, slot: int) -> tuple[Member, ...]:
        """Return the nodes that may hold a slot's blocks: its replicas, and all others if hot."""
        return self.replicas_of(slot) + (self.stand_ins(slot) if slot in self.hot else ())

    def stand_ins(self, slot: int) -> tuple[Member, ...]:
        """Return the other nodes of the slot's shard, nearest first.

        They take its blocks while none of those can be reached who should hold it.
        """
        members = self.map.nearest(self.map.shard_members(self.map.shard_of(slot)), self.zone)
        return tuple(member for member in members if member not in self.replicas_of(slot))

    def holder(self, nodes: tuple[str, ...]) -> Member | None:
        """Return the nearest of some nodes; None if none of them is a member any more."""
        if nodes in self._holders:
            return self._holders[nodes]
        members = [member for member in self.map.members if member.name in nodes]
        ordered = sorted(members, key=lambda member: nodes.index(member.name))
        found = next(iter(self.map.nearest(ordered, self.zone)), None)
        if len(self._holders) < _HOLDERS_MAX:
            self._holders[nodes] = found
        return found

    def store_order(self, slot: int) -> tuple[Member, ...]:
        """Return the nodes that a store of a slot is offered to, one after the other.

        The nearest comes first, except for parts: those of all ranks must meet at one node, and a
        rank may be in another zone than the next.
        """
        if self.fingerprint.parts > 1:
            return self.map.replicas(slot, self.replicas)
        return self.replicas_of(slot)

    def segments(self, keys: Chain, begin: int = 0) -> tuple[Segment, ...]:
        """Return the segments of a prompt's blocks from `begin` on."""
        size, count = keys.blocks_per_segment, len(keys.keys)
        starts = [begin, *range(begin - begin % size + size, count, size)] if begin < count else []
        return tuple(
            Segment(start, min(start - start % size + size, count), slot, self.readers_of(slot))
            for start, slot in ((start, keys.slot(start)) for start in starts)
        )


def _in_turns(members: list[Member], number: int) -> tuple[Member, ...]:
    """Return members in the order of that number: consecutive numbers go through all orders."""
    order = []
    while members:
        number, at = divmod(number, len(members))
        order.append(members.pop(at))
    return tuple(order)


def _block_sizes(fingerprint: Fingerprint, codec: CodecPolicy) -> range:
    """Return what a block's bytes may come to: encoded frames may be shorter than raw ones."""
    if fingerprint.layout == "opaque":
        return range(1, limits.PART_BYTES_MAX * fingerprint.parts + 1)
    layout = BlockLayout.of(fingerprint)
    raw = layout.part_bytes * fingerprint.parts
    if codec is CodecPolicy.RAW:
        return range(raw, raw + 1)
    return range(1, raw + _FRAME_HEAD_BYTES * layout.layers * fingerprint.parts + 1)


def choose_map(
    answers: Sequence[cluster_pb2.GetTopologyResponse],
) -> cluster_pb2.GetTopologyResponse:
    """Return the map on which most of the nodes that answered agree, else the latest, else any.

    A node that strayed here from another cluster must not lead a client away from its own.
    """
    votes = Counter(answer.map_digest for answer in answers)
    return max(answers, key=lambda answer: (votes[answer.map_digest], answer.epoch))


def parse_map(answer: cluster_pb2.GetTopologyResponse) -> ClusterMap:
    """Return the cluster map that a node sent.

    Raises:
        InternalError: it is no map.
    """
    if len(answer.map_digest) != _DIGEST_BYTES:
        raise InternalError("the node sent no digest of its map", field="map_digest")
    try:
        return ClusterMap(
            cluster=answer.cluster,
            epoch=answer.epoch,
            members=tuple(Member(m.name, m.zone, m.shard, m.address) for m in answer.members),
            slots=SlotMap.from_runs(SlotRun(run.count, run.shard) for run in answer.slots),
        )
    except KvorumError as error:
        raise InternalError(
            f"the node sent a map that is none: {error}", field="topology"
        ) from error


def to_topology(answer: cluster_pb2.GetTopologyResponse) -> Topology:
    """Return the cluster map as a value for people and tools.

    Raises:
        InternalError: it is no map.
    """
    counts: Counter[int] = Counter()
    for run in answer.slots:
        counts[run.shard] += run.count
    parse_map(answer)
    return Topology(
        cluster=answer.cluster,
        epoch=answer.epoch,
        map_digest=answer.map_digest,
        nodes=tuple(to_node_info(member) for member in answer.members),
        slots_by_shard=dict(sorted(counts.items())),
        answered_by=answer.answerer.node,
    )


def to_node_info(member: cluster_pb2.Member) -> NodeInfo:
    """Return a member as a value for people and tools."""
    return NodeInfo(
        name=member.name,
        zone=member.zone,
        shard=member.shard,
        address=member.address,
        state=STATES.get(member.state, NodeState.UNKNOWN),
        incarnation=member.incarnation,
    )


def replicas_kept(policy: namespace_pb2.NamespacePolicy, zones: Sequence[str]) -> int:
    """Return in how many zones a namespace's blocks may lie: on the strong tier in all.

    In all, too, if each block stays where it was stored.
    """
    if is_strong(policy) or policy.locality == namespace_pb2.LOCALITY_WRITER:
        return len(zones)
    return min(policy.replicas or limits.REPLICAS_DEFAULT, len(zones))


def is_strong(policy: namespace_pb2.NamespacePolicy) -> bool:
    """Return whether a namespace's blocks are of the strong tier."""
    return policy.tier == common_pb2.TIER_STRONG


def check_namespace(answer: namespace_pb2.Namespace, fingerprint: Fingerprint) -> None:
    """Check that a namespace is one that a client with `fingerprint` can use.

    Raises:
        NamespaceConflictError: it has another fingerprint; the message names the first field.
        InternalError: the node sent no salt.
    """
    wanted = fingerprint_message(fingerprint)
    for name in Fingerprint.__slots__:
        theirs, ours = getattr(answer.fingerprint, name), getattr(wanted, name)
        if theirs != ours:
            raise NamespaceConflictError(
                f"{answer.name} exists with {name} {shown(theirs)}, not {shown(ours)}",
                field=f"fingerprint.{name}",
                limit="the fingerprint with which the namespace was made",
            )
    if len(answer.key_salt) != SALT_BYTES:
        raise InternalError("the node sent no salt", field="namespace.key_salt")


def fingerprint_message(fingerprint: Fingerprint) -> namespace_pb2.Fingerprint:
    """Return a fingerprint as it travels."""
    return namespace_pb2.Fingerprint(
        **{name: getattr(fingerprint, name) for name in Fingerprint.__slots__}
    )
