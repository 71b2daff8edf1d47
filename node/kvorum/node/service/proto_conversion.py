"""Wire: the engine's values as messages, and back. Nothing else knows both."""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

from kvorum.core import limits
from kvorum.core.checks import check_adaptive, check_at_writer
from kvorum.core.codec_policy import codec_policy_of
from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.core.fingerprint import Fingerprint
from kvorum.node.engine.events import (
    BlockInfo,
    BlockView,
    Miss,
    NamespaceRecord,
    Outcome,
    Policy,
    WriteReply,
)
from kvorum.node.service.validation import check_range
from kvorum.v1 import cache_pb2, common_pb2, namespace_pb2, status

MissValue = common_pb2.MissReason.ValueType

_OUTCOMES: Final = {
    Outcome.STORED: cache_pb2.PUT_OUTCOME_STORED,
    Outcome.ALREADY_STORED: cache_pb2.PUT_OUTCOME_ALREADY_STORED,
    Outcome.STAGED: cache_pb2.PUT_OUTCOME_STAGED,
}
_REVISION_MAX: Final = 2**63 - 1


def miss_value(miss: Miss | None) -> common_pb2.MissReason.ValueType:
    """Return a miss reason as it travels; unspecified for None."""
    return MissValue(0 if miss is None else miss.value)


def block_state(view: BlockView, shard: int) -> cache_pb2.BlockState:
    """Return a block as a lookup answers it."""
    return cache_pb2.BlockState(
        miss=miss_value(view.miss),
        shard=shard,
        size_bytes=view.size_bytes,
        parts=view.parts,
        group=view.group,
    )


def block_stat(info: BlockInfo) -> cache_pb2.BlockStat:
    """Return a block as `Stat` answers it."""
    return cache_pb2.BlockStat(
        miss=miss_value(info.miss),
        size_bytes=info.size_bytes,
        parts=info.parts,
        group=info.group,
        age_ms=info.age_ms,
        idle_ms=info.idle_ms,
        lease_ms=info.lease_ms,
        pinned=info.pinned,
        digest=info.digest,
    )


def put_result(reply: WriteReply | KvorumError, zone: str) -> cache_pb2.PutResult:
    """Return what became of one item of a store."""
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
    """Return the policy that `message` holds, with the defaults filled in.

    Args:
        message: the policy.
        zones: zones of the cluster.

    Raises:
        InvalidArgumentError: an unknown tier or codec, more replicas than zones, adaptive
            lifetimes without both times, or an idle time on the strong tier.
    """
    if message.tier not in common_pb2.Tier.values():
        raise InvalidArgumentError(
            f"tier is {message.tier}", field="policy.tier", limit="TIER_EVENTUAL or TIER_STRONG"
        )
    if message.tier == common_pb2.TIER_STRONG and message.idle_ttl_ms:
        raise InvalidArgumentError(
            f"idle_ttl_ms is {message.idle_ttl_ms} on the strong tier, which counts no uses",
            field="policy.idle_ttl_ms",
            limit="0",
        )
    check_range(message.replicas, 0, min(limits.REPLICAS_MAX, zones), "policy.replicas")
    for name in ("ttl_ms", "idle_ttl_ms", "quota_bytes"):
        check_range(getattr(message, name), 0, _REVISION_MAX, f"policy.{name}")
    if message.adaptive_ttl:
        check_adaptive(message.ttl_ms, message.idle_ttl_ms, "policy.adaptive_ttl")
    if message.locality not in namespace_pb2.Locality.values():
        raise InvalidArgumentError(
            f"locality is {message.locality}", field="policy.locality", limit="SPREAD or WRITER"
        )
    replicas = message.replicas or min(limits.REPLICAS_DEFAULT, zones)
    at_writer = message.locality == namespace_pb2.LOCALITY_WRITER
    if at_writer:
        is_strong = message.tier == common_pb2.TIER_STRONG
        check_at_writer(replicas, is_strong=is_strong, field="policy.locality")
    return Policy(
        replicas=replicas,
        ttl_ms=message.ttl_ms,
        idle_ttl_ms=message.idle_ttl_ms,
        quota_bytes=message.quota_bytes,
        codec=codec_policy_of(message.codec, "policy.codec").number,
        adaptive_ttl=message.adaptive_ttl,
        tier=message.tier or common_pb2.TIER_EVENTUAL,
        at_writer=at_writer,
    )


def namespace_message(record: NamespaceRecord, key_salt: bytes = b"") -> namespace_pb2.Namespace:
    """Return a namespace as it travels; with its salt for the tenant itself only."""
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
        ),
        revision=record.revision,
        created=record.created,
        tenant=record.id.tenant,
        key_salt=key_salt,
        fingerprint_digest=record.fingerprint.digest(),
    )
