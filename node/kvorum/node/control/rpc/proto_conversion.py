"""Validates protobuf requests and converts between protobuf messages and engine values.

Requests are validated before any work or allocation. Each `check_*` function raises
`InvalidArgumentError` or a subclass, such as `TooLargeError`, that names the field and its limit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from kvorum.consensus.machines.control.migrations import MoveEntry
from kvorum.core import limits
from kvorum.core.config.codec_policy import codec_policy_of
from kvorum.core.errors import (
    FingerprintError,
    InvalidArgumentError,
    KvorumError,
    NotOwnerError,
    TooLargeError,
    shown,
)
from kvorum.core.extras import KeyExtras, MediaHash
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.lookups.block_states import COLD_FLAGS, STATE
from kvorum.core.lookups.lookup_mode import LookupMode
from kvorum.core.status.tally import COUNT_MAX
from kvorum.core.validation import (
    check_adaptive,
    check_at_writer,
    check_count,
    check_key,
    check_name,
    check_range,
)
from kvorum.node.engine.events.base import (
    BlockInfo,
    Miss,
    NamespaceRecord,
    Outcome,
    Policy,
    WriteReply,
)
from kvorum.placement.edges import Edge
from kvorum.v1 import (
    cache_pb2,
    cluster_pb2,
    common_pb2,
    namespace_pb2,
    replication_pb2,
    shard_pb2,
    status,
    usage_pb2,
)

_LEASE_MS_MAX: Final = round(limits.LEASE_S_MAX * 1000)
INDEX_MAX: Final = limits.PROMPT_TOKENS_MAX // limits.BLOCK_TOKENS_MULTIPLE - 1
MissValue = common_pb2.MissReason.ValueType

HOST_LEASE_MS_DEFAULT: Final = round(limits.HOST_LEASE_S_DEFAULT * 1000)

_OUTCOMES: Final = {
    Outcome.STORED: cache_pb2.PUT_OUTCOME_STORED,
    Outcome.ALREADY_STORED: cache_pb2.PUT_OUTCOME_ALREADY_STORED,
    Outcome.STAGED: cache_pb2.PUT_OUTCOME_STAGED,
}
_HOST_LEASE_MS_MAX: Final = round(limits.HOST_LEASE_S_MAX * 1000)
_REVISION_MAX: Final = 2**63 - 1


def check_payload(size: int, lengths: Sequence[int]) -> None:
    """Check that a message's payload fits one frame and matches its chunk lengths."""
    if size > limits.FRAME_BYTES:
        raise TooLargeError(
            f"payload has {size} bytes", field="payload", limit=f"{limits.FRAME_BYTES} bytes"
        )
    if sum(lengths) != size:
        raise InvalidArgumentError(
            f"chunk lengths total {sum(lengths)} bytes, but the payload has {size}",
            field="chunks.length",
            hint="the chunks must cover the payload exactly",
        )


def not_opened(call: str) -> InvalidArgumentError:
    """Return the error for a streaming call whose first message is missing or lacks `open`."""
    return InvalidArgumentError(
        f"the first message of {call} must set open",
        field="open",
        hint="send the open message first",
    )


def check_namespace(ref: common_pb2.NamespaceRef) -> None:
    """Check a namespace's name and the length of its fingerprint digest."""
    check_name(ref.name, "namespace.name")
    if len(ref.fingerprint_digest) != limits.KEY_BYTES:
        raise FingerprintError(
            f"the fingerprint digest has {len(ref.fingerprint_digest)} bytes",
            field="namespace.fingerprint_digest",
            limit=f"{limits.KEY_BYTES} bytes",
        )


def check_lease(lease_ms: int) -> None:
    """Check that a requested lease does not exceed `LEASE_S_MAX`."""
    check_range(lease_ms, 0, _LEASE_MS_MAX, "lease_ms")


def check_block(block: common_pb2.BlockRef, field: str) -> None:
    """Check a block's key and slot."""
    check_key(block.key, f"{field}.key")
    check_range(block.slot, 0, limits.SLOTS - 1, f"{field}.slot")


def check_blocks(blocks: Sequence[common_pb2.BlockRef]) -> None:
    """Check the size of a batch and each of its blocks."""
    check_count(blocks, limits.BATCH_ITEMS_MAX, "blocks")
    for index, block in enumerate(blocks):
        if len(block.key) != limits.KEY_BYTES or block.slot >= limits.SLOTS:
            check_block(block, f"blocks[{index}]")


def check_lookup(request: cache_pb2.LookupRequest) -> None:
    """Check a lookup, which must have either token IDs or keys."""
    check_lease(request.lease_ms)
    if bool(request.token_ids) == bool(request.keys):
        raise InvalidArgumentError(
            "token_ids and keys are both " + ("set" if request.keys else "empty"),
            field="token_ids",
            limit="exactly one of token_ids and keys",
        )
    if request.keys and request.HasField("extras"):
        raise InvalidArgumentError(
            "extras cannot be applied to precomputed keys",
            field="extras",
            hint="pass token_ids instead",
        )
    check_range(request.mode, 0, max(LookupMode), "mode")
    if request.mode > LookupMode.PEEK and (request.token_ids or request.describe):
        raise InvalidArgumentError(
            f"mode {LookupMode(request.mode).name} cannot be combined with token_ids or describe",
            field="mode",
        )
    check_count(request.successor_keys, len(request.keys), "successor_keys", low=0)
    check_count(request.extras.media, limits.MEDIA_ITEMS_MAX, "extras.media", low=0)
    check_count(request.token_ids, limits.PROMPT_TOKENS_MAX, "token_ids", low=0)
    check_count(request.keys, limits.LOOKUP_BLOCKS_MAX, "keys", low=0)
    for index, key in enumerate(request.keys):
        check_key(key, f"keys[{index}]")


def extras_of(message: cache_pb2.KeyExtras) -> KeyExtras:
    """Convert key extras, or raise `InvalidArgumentError`."""
    return KeyExtras(
        cache_salt=message.cache_salt if message.HasField("cache_salt") else None,
        adapter=message.adapter if message.HasField("adapter") else None,
        media=[MediaHash(item.offset, item.length, item.digest) for item in message.media],
    )


def check_get(request: cache_pb2.GetRequest) -> None:
    """Check the items of a read."""
    check_count(request.items, limits.BATCH_ITEMS_MAX, "items")
    for index, item in enumerate(request.items):
        field = f"items[{index}]"
        check_block(item.block, f"{field}.block")
        check_range(item.part, 0, limits.PARTS_MAX - 1, f"{field}.part")
        check_range(item.frame_begin, 0, limits.PART_FRAMES_MAX - 1, f"{field}.frame_begin")
        if item.frame_end:
            low = item.frame_begin + 1
            check_range(item.frame_end, low, limits.PART_FRAMES_MAX, f"{field}.frame_end")


def check_frame_range(index: int, item: cache_pb2.GetItem, frames: int) -> None:
    """Check that a read's frame range lies within a part of `frames` frames."""
    for name in ("frame_begin", "frame_end"):
        if getattr(item, name) > frames - (name == "frame_begin"):
            raise InvalidArgumentError(
                f"{name} {getattr(item, name)} is out of range",
                field=f"items[{index}].{name}",
                limit=f"the part has {frames} frames",
            )


def not_owned(index: int) -> NotOwnerError:
    """Return the error for a store item whose slot belongs to another shard."""
    return NotOwnerError(
        "the slot belongs to another shard",
        field=f"open.items[{index}].block.slot",
        hint="refresh the cluster map",
    )


def check_put(request: cache_pb2.PutOpen, part_bytes_max: int) -> None:
    """Check the condition and items of a store. Each part may appear only once."""
    check_count(request.items, limits.BATCH_ITEMS_MAX, "open.items")
    _check_writer(request.writer)
    if request.condition not in cache_pb2.PutCondition.values():
        raise InvalidArgumentError(
            f"unknown condition {request.condition}",
            field="open.condition",
            limit="a value of PutCondition",
        )
    if_group = request.condition == cache_pb2.PUT_CONDITION_IF_GROUP
    seen: set[tuple[bytes, int]] = set()
    for index, item in enumerate(request.items):
        field = f"open.items[{index}]"
        _check_put_item(item, field)
        _check_frames(item, part_bytes_max, field)
        if bool(item.if_group) != if_group:
            raise InvalidArgumentError(
                f"if_group is {item.if_group}",
                field=f"{field}.if_group",
                limit="nonzero with the condition IF_GROUP, else 0",
            )
        seen.add((item.block.key, item.part))
        if len(seen) <= index:
            raise InvalidArgumentError(
                f"duplicate item for part {item.part} of a block",
                field=field,
                limit="one item per part",
            )


def _check_writer(writer: str) -> None:
    if not 1 <= len(writer) <= limits.NAME_CHARS_MAX:
        raise InvalidArgumentError(
            f"writer has {len(writer)} characters",
            field="open.writer",
            limit=f"1 to {limits.NAME_CHARS_MAX} characters",
        )


def _check_put_item(item: cache_pb2.PutItem, field: str) -> None:
    check_block(item.block, f"{field}.block")
    check_key(item.parent, f"{field}.parent")
    check_range(item.index, 0, INDEX_MAX, f"{field}.index")
    check_range(item.parts, 1, limits.PARTS_MAX, f"{field}.parts")
    check_range(item.part, 0, item.parts - 1, f"{field}.part")


def check_replica(entry: replication_pb2.ReplicateEntry) -> None:
    """Check a replication entry. A tombstone or an invalidation must have no parts."""
    check_name(entry.tenant, "entries.tenant")
    check_name(entry.namespace, "entries.namespace")
    check_block(entry.block, "entries.block")
    check_range(entry.clock, 1, 2**63 - 1, "entries.clock")
    if entry.tombstone or entry.invalidation:
        check_count(entry.parts, 0, "entries.parts", low=0)
        return
    check_key(entry.fingerprint_digest, "entries.fingerprint_digest")
    check_key(entry.parent, "entries.parent")
    check_range(entry.index, 0, INDEX_MAX, "entries.index")
    check_count(entry.parts, limits.PARTS_MAX, "entries.parts")
    for index, part in enumerate(entry.parts):
        _check_frames(part, limits.PART_BYTES_MAX, f"entries.parts[{index}]")
        if part.wire_sizes:
            _check_wire_sizes(part, f"entries.parts[{index}].wire_sizes")


def _check_wire_sizes(part: replication_pb2.ReplicatePart, field: str) -> None:
    """Check compressed frame sizes, which bound the memory that decompression uses."""
    if len(part.wire_sizes) != len(part.frame_sizes):
        raise InvalidArgumentError(
            f"{len(part.wire_sizes)} sizes for {len(part.frame_sizes)} frames",
            field=field,
            limit="one per frame",
        )
    for size, frame_size in zip(part.wire_sizes, part.frame_sizes, strict=True):
        is_compressed = size != frame_size
        if not 1 <= size <= frame_size or (
            is_compressed and frame_size > limits.WIRE_FRAME_BYTES_MAX
        ):
            raise InvalidArgumentError(
                f"invalid wire size {size} for a frame of {frame_size} bytes",
                field=field,
                limit=f"1 to the frame size; equal to it above {limits.WIRE_FRAME_BYTES_MAX} bytes",
            )


def _check_frames(
    item: cache_pb2.PutItem | replication_pb2.ReplicatePart, part_bytes_max: int, field: str
) -> None:
    check_count(item.frame_sizes, limits.PART_FRAMES_MAX, f"{field}.frame_sizes")
    if len(item.frame_crc32c) != len(item.frame_sizes):
        raise InvalidArgumentError(
            f"{len(item.frame_crc32c)} checksums for {len(item.frame_sizes)} frames",
            field=f"{field}.frame_crc32c",
            limit="one per frame",
        )
    if min(item.frame_sizes) < 1:
        raise InvalidArgumentError(
            "a frame is empty", field=f"{field}.frame_sizes", limit="at least 1 byte"
        )
    if sum(item.frame_sizes) > part_bytes_max:
        raise TooLargeError(
            f"the part has {sum(item.frame_sizes)} bytes",
            field=f"{field}.frame_sizes",
            limit=f"{part_bytes_max} bytes",
        )


def miss_value(miss: Miss | None) -> common_pb2.MissReason.ValueType:
    """Convert a miss reason to protobuf; None becomes UNSPECIFIED."""
    return MissValue(0 if miss is None else miss.value)


def add_block_states(
    response: cache_pb2.LookupResponse, states: bytes, shards: Sequence[int]
) -> None:
    """Convert the packed states of a lookup to protobuf."""
    add = response.blocks.add
    colds = map(bool, states[COLD_FLAGS])
    for state, shard, cold in zip(STATE.iter_unpack(states), shards, colds, strict=True):
        miss, _, parts, size_bytes, group = state
        add(miss=miss, shard=shard, size_bytes=size_bytes, parts=parts, group=group, cold=cold)


def block_stat(info: BlockInfo) -> cache_pb2.BlockStat:
    """Convert a `Stat` result to protobuf."""
    return cache_pb2.BlockStat(
        miss=miss_value(info.miss),
        size_bytes=info.size_bytes,
        parts=info.parts,
        group=info.group,
        age_ms=info.age_ms,
        idle_ms=info.idle_ms,
        lease_ms=info.lease_ms,
        pinned=info.pinned,
        pin_s=info.pin_s,
        digest=info.digest,
    )


def put_result(reply: WriteReply | KvorumError, zone: str) -> cache_pb2.PutResult:
    """Convert the result of one stored item to protobuf."""
    if isinstance(reply, KvorumError):
        return cache_pb2.PutResult(
            outcome=cache_pb2.PUT_OUTCOME_REFUSED, error=status.to_detail(reply)
        )
    return cache_pb2.PutResult(
        outcome=_OUTCOMES[reply.outcome],
        tier=common_pb2.TIER_EVENTUAL,
        group=reply.group,
        zones=[] if reply.outcome is Outcome.STAGED else [zone],
        replicas=reply.replicas,
    )


def fingerprint_of(message: namespace_pb2.Fingerprint) -> Fingerprint:
    """Return the fingerprint that `message` holds.

    Raises:
        FingerprintError: a field is missing or invalid.
    """
    names = [field.name for field in message.DESCRIPTOR.fields]
    return Fingerprint.from_mapping({name: getattr(message, name) for name in names})


def policy_of(message: namespace_pb2.NamespacePolicy, zones: int) -> Policy:
    """Validate a policy for a cluster with `zones` zones and fill in the defaults.

    Raises:
        InvalidArgumentError: the tier or codec is unknown, there are more replicas than zones, an
            adaptive TTL lacks either bound, or a strong-tier policy has an idle TTL.
    """
    if message.tier not in common_pb2.Tier.values():
        raise InvalidArgumentError(
            f"unknown tier {message.tier}",
            field="policy.tier",
            limit="TIER_EVENTUAL or TIER_STRONG",
        )
    if message.tier == common_pb2.TIER_STRONG and message.idle_ttl_ms:
        raise InvalidArgumentError(
            f"idle_ttl_ms is {message.idle_ttl_ms}, but the strong tier does not track reads",
            field="policy.idle_ttl_ms",
            limit="0",
        )
    check_range(message.replicas, 0, min(limits.REPLICAS_MAX, zones), "policy.replicas")
    for name in ("ttl_ms", "idle_ttl_ms", "quota_bytes"):
        check_range(getattr(message, name), 0, _REVISION_MAX, f"policy.{name}")
    if lease_ms := message.host_lease_ms:
        check_range(lease_ms, HOST_LEASE_MS_DEFAULT, _HOST_LEASE_MS_MAX, "policy.host_lease_ms")
    if message.adaptive_ttl:
        check_adaptive(message.ttl_ms, message.idle_ttl_ms, "policy.adaptive_ttl")
    if message.locality not in namespace_pb2.Locality.values():
        raise InvalidArgumentError(
            f"unknown locality {message.locality}",
            field="policy.locality",
            limit="SPREAD or WRITER",
        )
    replicas = message.replicas or min(limits.REPLICAS_DEFAULT, zones)
    at_writer = message.locality == namespace_pb2.LOCALITY_WRITER
    if at_writer:
        is_strong = message.tier == common_pb2.TIER_STRONG
        check_at_writer(replicas, is_strong=is_strong, field="policy.locality")
    on_hosts = message.on_hosts and not message.auto_locality
    if on_hosts and (at_writer or message.tier == common_pb2.TIER_STRONG):
        raise InvalidArgumentError(
            "host nodes hold only spread namespaces of the eventual tier", field="policy.on_hosts"
        )
    return Policy(
        replicas=replicas,
        ttl_ms=message.ttl_ms,
        idle_ttl_ms=message.idle_ttl_ms,
        quota_bytes=message.quota_bytes,
        codec=codec_policy_of(message.codec, "policy.codec").number,
        adaptive_ttl=message.adaptive_ttl,
        tier=message.tier or common_pb2.TIER_EVENTUAL,
        at_writer=at_writer,
        local=at_writer and message.local,
        prefer_latency=message.prefer_latency and (on_hosts or (at_writer and message.local)),
        on_hosts=on_hosts,
    )


def namespace_message(record: NamespaceRecord, key_salt: bytes = b"") -> namespace_pb2.Namespace:
    """Convert a namespace to protobuf. Pass `key_salt` only to the owning tenant."""
    policy = record.policy
    codec = codec_policy_of(policy.codec, "policy.codec")
    return namespace_pb2.Namespace(
        name=record.id.name,
        fingerprint=namespace_pb2.Fingerprint(**asdict(record.fingerprint)),
        policy=namespace_pb2.NamespacePolicy(
            tier=common_pb2.Tier.ValueType(policy.tier),
            replicas=policy.replicas,
            ttl_ms=policy.ttl_ms,
            idle_ttl_ms=policy.idle_ttl_ms,
            quota_bytes=policy.quota_bytes,
            codec=namespace_pb2.CodecPolicy.Value(f"CODEC_POLICY_{codec.name}"),
            adaptive_ttl=policy.adaptive_ttl,
            locality=(
                namespace_pb2.LOCALITY_WRITER if policy.at_writer else namespace_pb2.LOCALITY_SPREAD
            ),
            local=policy.local,
            on_hosts=policy.on_hosts,
            prefer_latency=policy.prefer_latency,
            host_lease_ms=(policy.host_lease_ms or HOST_LEASE_MS_DEFAULT) if policy.on_hosts else 0,
        ),
        revision=record.revision,
        created=record.created,
        tenant=record.id.tenant,
        key_salt=key_salt,
        fingerprint_digest=record.fingerprint.digest(),
    )


def check_report(request: usage_pb2.ReportUsageRequest) -> None:
    """Raise a `KvorumError` unless a report is valid."""
    check_name(request.namespace, "namespace")
    size = limits.USAGE_REPORTER_BYTES
    check_range(len(request.reporter), size, size, "the length of reporter")
    check_range(request.sequence, 1, 2**64 - 1, "sequence")
    has_engine = request.HasField("engine")
    check_count(request.spans, limits.USAGE_SPANS_MAX, "spans", low=0 if has_engine else 1)
    _check_engine(request.engine)
    for span in request.spans:
        check_range(span.first_token, 0, limits.PROMPT_TOKENS_MAX - 1, "spans.first_token")
        check_range(span.tokens, 1, limits.PROMPT_TOKENS_MAX - span.first_token, "spans.tokens")
        check_range(span.free_tokens, 0, span.tokens, "spans.free_tokens")
        check_range(span.count, 0, limits.USAGE_SPAN_REQUESTS_MAX, "spans.count")


def _check_engine(report: usage_pb2.EngineReport) -> None:
    check_count(report.models, limits.MODEL_NAMES_MAX, "engine.models", low=0)
    for name in report.models:
        if not (0 < len(name) <= limits.MODEL_NAME_CHARS_MAX and name.isprintable()):
            raise InvalidArgumentError(
                f"invalid model name {shown(name)}",
                field="engine.models",
                limit=f"1 to {limits.MODEL_NAME_CHARS_MAX} printable characters",
            )
    check_count(report.key_layout, limits.KEY_LAYOUT_CHARS_MAX, "engine.key_layout", low=0)
    reason = report.buffer_reason
    if len(reason) > limits.BUFFER_REASON_CHARS_MAX or not reason.isprintable():
        raise InvalidArgumentError(
            f"invalid reason {shown(reason)}",
            field="engine.buffer_reason",
            limit=f"at most {limits.BUFFER_REASON_CHARS_MAX} printable characters",
        )
    check_count(report.counts, limits.ENGINE_COUNTS_MAX, "engine.counts", low=0)
    for name, count in report.counts.items():
        check_name(name, "engine.counts")
        check_range(count, 0, COUNT_MAX, "engine.counts")


def edge_message(edge: Edge) -> cluster_pb2.Member:
    """Convert an edge to its protobuf message."""
    return cluster_pb2.Member(
        name=edge.name,
        zone=edge.zone,
        address=edge.address,
        incarnation=edge.incarnation,
        has_host_token=edge.has_host_token,
    )


def batch_message(entry: MoveEntry, now_ms: int) -> shard_pb2.MoveBatch:
    """Convert a migration batch to protobuf. `now_ms` is the control group's log time."""
    return shard_pb2.MoveBatch(
        number=entry.number,
        source=entry.batch.source,
        target=entry.batch.target,
        slots=len(entry.batch.slots),
        step=entry.step.name.lower(),
        since_s=max(now_ms - entry.changed_ms, 0) / 1000,
    )
