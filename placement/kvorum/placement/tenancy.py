"""Tenants and bootstrap namespaces, as declared in the cluster file."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy, codec_policy_of
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.validation import check_adaptive, check_at_writer, check_name
from kvorum.placement import canonical_encoding
from kvorum.placement.slots import is_integer

_SHA256_HEX: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)
_POLICY_MAX: Final = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Tenant:
    """An isolated user of the cluster.

    Attributes:
        name: unique in the cluster.
        token_sha256: SHA-256 of the tenant's bearer token, as 64 lower-case hex digits.

    Raises:
        InvalidArgumentError: a field is malformed.
    """

    name: str
    token_sha256: str

    def __post_init__(self) -> None:
        check_name(self.name, "tenant.name")
        if not isinstance(self.token_sha256, str) or not _SHA256_HEX.fullmatch(self.token_sha256):
            raise InvalidArgumentError(
                f"invalid token_sha256 for tenant {self.name}",
                field="tenant.token_sha256",
                limit="64 lower-case hex digits",
            )

    def canonical(self) -> bytes:
        """Return the bytes that are hashed."""
        return canonical_encoding.text(self.name) + canonical_encoding.text(self.token_sha256)


EVENTUAL: Final = 1
STRONG: Final = 2
_FLAGS: Final = ("adaptive_ttl", "at_writer")
_RANGES: Final = {"replicas": (1, limits.REPLICAS_MAX), "tier": (EVENTUAL, STRONG)}


@dataclass(frozen=True, slots=True)
class NamespaceSpec:
    """A namespace that is created at bootstrap.

    Attributes:
        tenant: the owning tenant.
        name: unique within the tenant.
        fingerprint: the model that produces its blocks.
        replicas: zones that hold each block, 1 to 3.
        ttl_ms: a block's lifetime after its store; 0 for no limit.
        idle_ttl_ms: a block's lifetime after its last use; 0 for no limit.
        quota_bytes: most bytes on one node; 0 for the whole arena.
        adaptive_ttl: let nodes choose an unused block's lifetime between the two TTLs.
        tier: 1 for the eventual tier, 2 for the strong tier.
        at_writer: keep a block's only copy in its writer's zone.
        codec: "raw", "lossless", "auto", "int8", "mixed" or "fp8".

    Raises:
        InvalidArgumentError: a field is invalid, or `adaptive_ttl` lacks one of the TTLs.
        FingerprintError: the codec is lossy and the fingerprint does not declare it.
    """

    tenant: str
    name: str
    fingerprint: Fingerprint
    replicas: int = limits.REPLICAS_DEFAULT
    ttl_ms: int = 0
    idle_ttl_ms: int = 0
    quota_bytes: int = 0
    codec: CodecPolicy | str = CodecPolicy.RAW
    adaptive_ttl: bool = False
    tier: int = EVENTUAL
    at_writer: bool = False

    def __post_init__(self) -> None:
        check_name(self.tenant, "namespace.tenant")
        check_name(self.name, "namespace.name")
        if not isinstance(self.fingerprint, Fingerprint):
            raise InvalidArgumentError(
                f"namespace {self.name} has no fingerprint",
                field="namespace.fingerprint",
                limit="required",
            )
        codec = codec_policy_of(self.codec, "namespace.codec")
        codec.check(self.fingerprint)
        object.__setattr__(self, "codec", codec)
        numbers = {name: one for name, one in self.policy().items() if name not in _FLAGS}
        for name, value in numbers.items():
            low, high = _RANGES.get(name, (0, _POLICY_MAX))
            if not is_integer(value) or not low <= value <= high:
                raise InvalidArgumentError(
                    f"{name} of namespace {self.name} is {shown(value)}",
                    field=f"namespace.{name}",
                    limit=f"{low} to {high}",
                )
        for name in _FLAGS:
            if not isinstance(getattr(self, name), bool):
                raise InvalidArgumentError(
                    f"{name} of namespace {self.name} is {shown(getattr(self, name))}",
                    field=f"namespace.{name}",
                    limit="true or false",
                )
        if self.tier == STRONG and self.idle_ttl_ms:
            raise InvalidArgumentError(
                f"namespace {self.name} sets an idle TTL, which the strong tier does not support",
                field="namespace.idle_ttl_ms",
                limit="0",
            )
        if self.adaptive_ttl:
            check_adaptive(self.ttl_ms, self.idle_ttl_ms, "namespace.adaptive_ttl")
        if self.at_writer:
            is_strong = self.tier == STRONG
            check_at_writer(self.replicas, is_strong=is_strong, field="namespace.at_writer")

    def policy(self) -> dict[str, int]:
        """Return the policy fields by name."""
        return {
            "replicas": self.replicas,
            "ttl_ms": self.ttl_ms,
            "idle_ttl_ms": self.idle_ttl_ms,
            "quota_bytes": self.quota_bytes,
            "codec": codec_policy_of(self.codec, "namespace.codec").number,
            "adaptive_ttl": self.adaptive_ttl,
            "tier": self.tier,
            "at_writer": self.at_writer,
        }

    def canonical(self) -> bytes:
        """Return the bytes that are hashed."""
        return (
            canonical_encoding.text(self.tenant)
            + canonical_encoding.text(self.name)
            + self.fingerprint.digest()
            + canonical_encoding.numbers(*self._hashed())
        )

    def _hashed(self) -> list[int]:
        """Return the policy's numbers, without newer defaults, which would change digests."""
        policy = self.policy()
        if not self.at_writer:
            del policy["at_writer"]
            if self.tier == EVENTUAL:
                del policy["tier"]
        return list(policy.values())
