"""Immutable snapshot of the cluster map and namespace, with replica selection and parsing."""

from __future__ import annotations

import math
import threading
from collections import Counter, deque
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from kvorum.client.types.topology import NodeInfo, NodeState, Topology
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import InternalError, KvorumError, NamespaceConflictError, shown
from kvorum.core.extras import KeyExtras
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.keys import (
    SALT_BYTES,
    Chain,
    KnownKeys,
    OpaqueKeys,
    blocks_per_segment,
    chain_of,
    hash_blocks,
    root_key,
)
from kvorum.core.layout import BlockLayout
from kvorum.placement.edges import EdgeMap
from kvorum.placement.mirrors import MirrorPlan, mirror_shards
from kvorum.placement.slots import SlotMap, SlotRun
from kvorum.placement.topology import ClusterMap, Member
from kvorum.v1 import cluster_pb2, common_pb2, namespace_pb2

Prompt: TypeAlias = npt.NDArray[np.uint32] | OpaqueKeys | KnownKeys
"""What names the blocks of a call: the result of `token_array`, or opaque keys."""

K = TypeVar("K")
V = TypeVar("V")
_SegmentName: TypeAlias = tuple[bytes, int, tuple[bytes, ...]]

KEY_CACHE_BYTES_MAX: Final = 16 << 20
"""Approximate total size of the key cache: three million tokens in blocks of 128."""

_SHORT_PROMPT_BYTES: Final = 4 * limits.SEGMENT_TOKENS
_ENTRY_BYTES: Final = 512
_KEY_BYTES: Final = 112
_DIGEST_BYTES: Final = 32
_FRAME_HEAD_BYTES: Final = 64
_HOLDERS_MAX: Final = 1_024
STATES: Final = {int(state): state for state in NodeState}


class KeyCache:
    """Thread-safe FIFO cache of block keys, for one root key and block size.

    Hashing dominates a long lookup, but its store, the conversation's next turn and other prompts
    with the same beginning share its segments. A segment is found by its parent key and a checksum,
    which is much faster than Python's hash, and counts only if its token ids are equal.

    `_lock` guards `_bytes`, `_order` and changes to the entries.

    Attributes:
        chains: short prompts without extras, by their token ids; see `add_chain`.
    """

    def __init__(self) -> None:
        self.chains: dict[bytes, Chain] = {}
        self._opaque: dict[bytes, bytes] = {}
        self._segments: dict[_SegmentName, tuple[bytes, tuple[bytes, ...]]] = {}
        self._order = deque[tuple[dict[Any, Any], object, int]]()  # table, name and bytes
        self._lock = threading.Lock()
        self._bytes = 0

    def add_chain(self, ids: bytes, chain: Chain) -> None:
        """Remember a whole prompt. For a short one, that is cheaper than assembling its chain."""
        self._add(self.chains, ids, chain, len(ids) + _KEY_BYTES * len(chain.keys))

    def hash_segment(
        self, parent: bytes, ids: bytes, block_bytes: int, suffixes: tuple[bytes, ...]
    ) -> tuple[bytes, ...]:
        """Return what `hash_blocks` does, and remember it."""
        name = parent, crc32c(ids), suffixes
        known = self._segments.get(name)
        if known is not None and known[0] == ids:
            return known[1]
        keys = hash_blocks(parent, ids, block_bytes, suffixes)
        size = len(ids) + _KEY_BYTES * len(keys) + sum(map(len, suffixes))
        self._add(self._segments, name, (ids, keys), size)
        return keys

    def opaque_chain(self, root: bytes, prompt: OpaqueKeys) -> Chain:
        """Return `prompt.chain`. Each store of a prompt names all of its earlier blocks again."""
        names, find = prompt.names, self._opaque.get
        known = [find(name, b"") for name in names]
        missing = [at for at, key in enumerate(known) if not key]
        chain = replace(prompt, names=[names[at] for at in missing]).chain(root)
        for at, key in zip(missing, chain.keys, strict=True):
            known[at] = key
            self._add(self._opaque, names[at], key, len(names[at]))
        return chain._replace(keys=tuple(known))

    def _add(self, table: dict[K, V], name: K, value: V, size: int) -> None:
        with self._lock:
            if name in table:
                return
            table[name] = value
            self._order.append((table, name, _ENTRY_BYTES + size))
            self._bytes += _ENTRY_BYTES + size
            while self._bytes > KEY_CACHE_BYTES_MAX:
                oldest_table, oldest, freed = self._order.popleft()
                del oldest_table[oldest]
                self._bytes -= freed


@dataclass(frozen=True, slots=True)
class ClusterMetadata:
    """The cluster map and namespace that a call is routed by.

    Attributes:
        zone: the client's zone, if it has one.
        salt: the tenant's key salt.
        replicas: number of zones that hold each block.
        local: whether the namespace has local placement.
        zone_only: whether the client looks up and stores only in its own zone.
        cluster_incarnation: greater in a rebuilt cluster, whose epochs start again.
        home: the host node that takes all lookups, fetches and stores; None to use the members.
        members_only: whether the token contains the admin token, which no host or edge may see.
        is_relayed: whether the members read the hosts' blocks for such a client. They do that for
            gRPC requests that are not `tallied`.
        idles_on_hosts: whether the namespace is on host nodes and has an idle TTL.
        members_keep_owners: whether all members keep the owners of blocks.
        owner_hosts: the names of the host nodes that are known to do so.
        hot: slots read so often that every zone caches their blocks.
        mirrors: the other shards that serve some of those.
        edges: the edge nodes by name; none on the strong tier.
        offload: the slots that they serve; None if there are none.
        root: root key (H0) of every prompt.
        segment_blocks: consecutive blocks that share a slot.
        parts: the parts of a block, one for each rank.
        block_shape: the parts of a valid block, and the least and greatest sum of their sizes.
        routes: what `ops.blocking` has resolved for each slot, which must end with this snapshot.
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
    local: bool = False
    zone_only: bool = False
    cluster_incarnation: int = 0
    home: Member | None = None
    members_only: bool = False
    is_relayed: bool = False
    idles_on_hosts: bool = False
    has_size_limit: bool = False
    members_keep_owners: bool = False
    owner_hosts: Container[str] = field(default=(), compare=False)
    hot: frozenset[int] = field(default=frozenset(), compare=False)
    mirrors: MirrorPlan = field(default_factory=dict, compare=False)
    edges: Mapping[str, Member] = field(default_factory=dict, compare=False)
    offload: EdgeMap | None = field(default=None, compare=False)
    key_cache: KeyCache = field(default_factory=KeyCache, repr=False, compare=False)
    root: bytes = field(init=False, repr=False, compare=False)
    segment_blocks: int = field(init=False, repr=False, compare=False)
    parts: int = field(init=False, repr=False, compare=False)
    block_shape: tuple[int, int, int] = field(init=False, repr=False, compare=False)
    routes: dict[int, Any] = field(init=False, repr=False, compare=False, default_factory=dict)
    _order_period: int = field(init=False, repr=False, compare=False)
    _nearest: dict[int, tuple[Member, ...]] = field(
        init=False, repr=False, compare=False, default_factory=dict
    )
    _sharing: dict[int, tuple[Member, ...]] = field(
        init=False, repr=False, compare=False, default_factory=dict
    )
    _holders: dict[tuple[str, ...], Member | None] = field(
        init=False, repr=False, compare=False, default_factory=dict
    )

    def __post_init__(self) -> None:
        fingerprint = self.fingerprint
        object.__setattr__(self, "root", root_key(fingerprint, self.salt))
        object.__setattr__(self, "segment_blocks", blocks_per_segment(fingerprint.block_tokens))
        sizes = _block_sizes(fingerprint, self.codec)
        object.__setattr__(self, "block_shape", (fingerprint.parts, sizes[0], sizes[-1]))
        object.__setattr__(self, "parts", fingerprint.parts)
        zones = len(self.map.zones)
        object.__setattr__(self, "_order_period", zones * math.factorial(zones))

    @property
    def keeps_owners(self) -> bool:
        """Whether a block that is stored with an owner can be erased by it."""
        return self.members_keep_owners and (
            self.home is None or self.home.name in self.owner_hosts
        )

    @property
    def nodes(self) -> tuple[Member, ...]:
        """The members, the edge nodes and the home."""
        return (*self.map.members, *self.edges.values(), *filter(None, [self.home]))

    @property
    def data_nodes(self) -> tuple[Member, ...]:
        """Those of `nodes` that payload is exchanged with."""
        return self.nodes if self.home is None else (self.home,)

    @property
    def reads_hosts(self) -> bool:
        """Whether lookups find the blocks of host nodes."""
        return self.home is not None or self.is_relayed

    def without_home(self) -> ClusterMetadata:
        """Return the metadata for a request that the members take even if there is a home."""
        return self if self.home is None else replace(self, home=None)

    def is_remote(self, nodes: tuple[str, ...]) -> bool:
        """Return whether a block that `nodes` reported is on another host than the home."""
        return self.home is not None and self.home.name not in nodes

    @property
    def copies_on_read(self) -> bool:
        """Whether a hit in another zone is copied into the client's zone, and read there."""
        return self.local and not self.zone_only and self.zone in self.map.zones

    def is_same_cluster(self, other: ClusterMetadata) -> bool:
        """Return whether the epochs and revisions of two snapshots can be compared."""
        is_same_file = self.map_digest == other.map_digest
        return is_same_file and self.cluster_incarnation == other.cluster_incarnation

    def node(self, name: str) -> Member:
        """Return the one of `nodes` with that name."""
        if self.home is not None and self.home.name == name:
            return self.home
        return self.edges.get(name) or self.map.member(name)

    def chain(self, tokens: Prompt, extras: KeyExtras | None = None) -> Chain:
        """Return the block keys of a prompt, using the key cache."""
        if isinstance(tokens, OpaqueKeys) and not tokens.independent:
            return self.key_cache.opaque_chain(self.root, tokens)
        if not isinstance(tokens, np.ndarray):
            return tokens.chain(self.root)
        # Hash a copy, so that a concurrent change to `tokens` cannot poison the cache.
        ids, cache = tokens.tobytes(), self.key_cache
        if extras is not None or len(ids) >= _SHORT_PROMPT_BYTES:
            return chain_of(
                self.root, self.fingerprint.block_tokens, ids, extras, cache.hash_segment
            )
        chain = cache.chains.get(ids)
        if chain is None:
            chain = chain_of(self.root, self.fingerprint.block_tokens, ids)
            cache.add_chain(ids, chain)
        return chain

    def replicas_of(self, slot: int) -> tuple[Member, ...]:
        """Return the replicas of a slot, nearest first.

        The order of remote zones rotates by slot, so that a failed zone's load spreads evenly.
        """
        if self.home is not None:
            return (self.home,)
        # Within a shard, the orders repeat. So a few entries serve all slots.
        name = self.map.slots.owner(slot) * limits.SLOTS + slot % self._order_period
        found = self._nearest.get(name)
        if found is None:
            replicas = self.map.replicas(slot, self.replicas)
            own = tuple(member for member in replicas if member.zone == self.zone)
            others = [member for member in replicas if member.zone != self.zone]
            if own and self.zone_only:
                others.clear()
            found = self._nearest[name] = own + _permutation(others, slot // len(self.map.zones))
        return found

    def readers_of(self, slot: int) -> tuple[Member, ...]:
        """Return the nodes to read a slot from: the local node if it is hot, then its replicas."""
        replicas = self.replicas_of(slot)
        if slot not in self.hot or replicas[0].zone == self.zone:
            return replicas
        members = self.map.shard_members(self.map.shard_of(slot))
        return tuple(member for member in members if member.zone == self.zone) + replicas

    def sharing_nodes(self, slot: int) -> tuple[Member, ...]:
        """Return the nearest nodes that share the reads of a slot; none unless it has mirrors."""
        if slot not in self.hot or self.strong:
            return ()
        found = self._sharing.get(slot)
        if found is None:
            owner = self.map.shard_of(slot)
            zones = (self.zone,) if self.zone and self.zone in self.map.zones else self.map.zones
            members = [
                member
                for zone in zones
                for shard in (owner, *mirror_shards(self.map, self.mirrors, zone, slot))
                for member in self.map.shard_members(shard)
                if member.zone == zone
            ]
            has_mirror = any(member.shard != owner for member in members)
            found = self._sharing[slot] = tuple(members) if has_mirror else ()
        return found

    def holders_of(self, slot: int) -> tuple[Member, ...]:
        """Return every node that may hold a slot's blocks, including hot copies."""
        if self.local:
            return self.map.nearest(self.map.replicas(slot, self.replicas), self.zone)
        return self.replicas_of(slot) + (self.fallback_nodes(slot) if slot in self.hot else ())

    def fallback_nodes(self, slot: int) -> tuple[Member, ...]:
        """Return the shard's other nodes, which accept a slot while its replicas are down."""
        if self.local or self.home is not None:
            return ()
        members = self.map.nearest(self.map.shard_members(self.map.shard_of(slot)), self.zone)
        return tuple(member for member in members if member not in self.replicas_of(slot))

    def holder(self, nodes: tuple[str, ...]) -> Member | None:
        """Return the nearest of `nodes`, or the edge that leads them; None if all have left."""
        if self.home is not None:
            return self.home
        if nodes in self._holders:
            return self._holders[nodes]
        ordered = map(self.map.member, filter(self.map.has_member, nodes))
        found = self.edges.get(nodes[0]) if nodes else None
        found = found or next(iter(self.map.nearest(ordered, self.zone)), None)
        if len(self._holders) < _HOLDERS_MAX:
            self._holders[nodes] = found
        return found

    def store_order(self, slot: int) -> tuple[Member, ...]:
        """Return the nodes to store a slot at, in order.

        Nearest first, except for multi-part blocks: ranks in different zones must pick the same
        node. Local placement requires them to be in one zone.
        """
        is_one_zone = self.local and self.zone in self.map.zones
        if self.parts > 1 and not is_one_zone and self.home is None:
            return self.map.replicas(slot, self.replicas)
        return self.replicas_of(slot)


def _permutation(members: list[Member], number: int) -> tuple[Member, ...]:
    """Return permutation `number` of `members`; consecutive numbers cycle through all."""
    order = []
    while members:
        number, at = divmod(number, len(members))
        order.append(members.pop(at))
    return tuple(order)


def _block_sizes(fingerprint: Fingerprint, codec: CodecPolicy) -> range:
    """Return the valid block sizes; encoded frames may be shorter than raw ones."""
    if fingerprint.layout == "opaque":
        return range(1, limits.PART_BYTES_MAX * fingerprint.parts + 1)
    layout = BlockLayout.of(fingerprint)
    raw = layout.part_bytes * fingerprint.parts
    if codec is CodecPolicy.RAW:
        return range(raw, raw + 1)
    return range(1, raw + _FRAME_HEAD_BYTES * layout.layers * fingerprint.parts + 1)


def choose_map(
    responses: Sequence[cluster_pb2.GetTopologyResponse],
) -> cluster_pb2.GetTopologyResponse:
    """Return the map with the most votes, then the latest incarnation, then the highest epoch.

    Voting keeps a stray node of another cluster from redirecting the client.
    """
    votes = Counter(response.map_digest for response in responses)

    def rank(response: cluster_pb2.GetTopologyResponse) -> tuple[int, int, int]:
        return votes[response.map_digest], response.answerer.cluster_incarnation, response.epoch

    return max(responses, key=rank)


def parse_map(response: cluster_pb2.GetTopologyResponse) -> ClusterMap:
    """Parse a cluster map; raises `InternalError` if it is invalid."""
    if len(response.map_digest) != _DIGEST_BYTES:
        raise InternalError(
            f"invalid map digest: expected {_DIGEST_BYTES} bytes, got {len(response.map_digest)}",
            field="map_digest",
        )
    try:
        return ClusterMap(
            cluster=response.cluster,
            epoch=response.epoch,
            members=tuple(Member(m.name, m.zone, m.shard, m.address) for m in response.members),
            slots=SlotMap.from_runs(SlotRun(run.count, run.shard) for run in response.slots),
        )
    except KvorumError as error:
        raise InternalError(f"invalid cluster map: {error}", field="topology") from error


def to_topology(response: cluster_pb2.GetTopologyResponse) -> Topology:
    """Validate a cluster map and convert it to the public type."""
    counts: Counter[int] = Counter()
    for run in response.slots:
        counts[run.shard] += run.count
    parse_map(response)
    return Topology(
        cluster=response.cluster,
        epoch=response.epoch,
        map_digest=response.map_digest,
        nodes=tuple(to_node_info(member) for member in response.members),
        slots_by_shard=dict(sorted(counts.items())),
        answered_by=response.answerer.node,
        edges=tuple(edge.name for edge in response.offload.edges),
        offloaded=response.offload.share,
    )


def to_node_info(member: cluster_pb2.Member) -> NodeInfo:
    """Convert a member to the public type."""
    return NodeInfo(
        name=member.name,
        zone=member.zone,
        shard=member.shard,
        address=member.address,
        state=STATES.get(member.state, NodeState.UNKNOWN),
        incarnation=member.incarnation,
    )


def replica_count(policy: namespace_pb2.NamespacePolicy, zones: Sequence[str]) -> int:
    """Return how many zones may hold a block: all, on the strong tier or with writer locality."""
    if is_strong(policy) or policy.locality == namespace_pb2.LOCALITY_WRITER:
        return len(zones)
    return min(policy.replicas or limits.REPLICAS_DEFAULT, len(zones))


def is_strong(policy: namespace_pb2.NamespacePolicy) -> bool:
    """Return whether a namespace uses the strong tier."""
    return policy.tier == common_pb2.TIER_STRONG


def check_namespace(response: namespace_pb2.Namespace, fingerprint: Fingerprint) -> None:
    """Raise `NamespaceConflictError`, naming the first differing field, on a mismatch."""
    wanted = fingerprint_message(fingerprint)
    for name in Fingerprint.__slots__:
        theirs, ours = getattr(response.fingerprint, name), getattr(wanted, name)
        if theirs != ours:
            raise NamespaceConflictError(
                f"{response.name} exists with {name} {shown(theirs)}, not {shown(ours)}",
                field=f"fingerprint.{name}",
                limit="the fingerprint that the namespace was created with",
            )
    if len(response.key_salt) != SALT_BYTES:
        raise InternalError(
            f"invalid key salt: expected {SALT_BYTES} bytes, got {len(response.key_salt)}",
            field="namespace.key_salt",
        )


def fingerprint_message(fingerprint: Fingerprint) -> namespace_pb2.Fingerprint:
    """Convert a fingerprint to its protobuf message."""
    return namespace_pb2.Fingerprint(
        **{name: getattr(fingerprint, name) for name in Fingerprint.__slots__}
    )
