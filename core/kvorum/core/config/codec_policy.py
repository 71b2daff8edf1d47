"""A namespace's codec setting.

Separate from `kvorum.core.codecs` so that a node does not import a codec to read it.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from kvorum.core.errors import FingerprintError, InvalidArgumentError, shown
from kvorum.core.fingerprint import Fingerprint


class CodecPolicy(enum.Enum):
    """How a namespace's blocks are encoded; see docs/design/codecs.md."""

    RAW = "raw"
    """Not encoded."""
    LOSSLESS = "lossless"
    """Byte planes, entropy coded; decodes to the same bytes."""
    AUTO = "auto"
    """Lossless when the measured transfer time saved exceeds the coding time, otherwise raw."""
    INT8 = "int8"
    """8-bit integers; lossy."""
    MIXED = "mixed"
    """16 bits for calibrated heads, 8-bit integers for the others; lossy."""
    FP8 = "fp8"
    """8-bit floats; lossy."""

    @property
    def number(self) -> int:
        """The number of this value in `kvorum.v1.CodecPolicy`."""
        return list(CodecPolicy).index(self) + 1

    @property
    def is_lossy(self) -> bool:
        """Whether decoding may return other values than were stored."""
        return self in _LOSSY

    def check(self, fingerprint: Fingerprint) -> None:
        """Check that the fingerprint declares a lossy codec, so that readers expect its error.

        Raises:
            FingerprintError: the fingerprint names another codec class.
        """
        if self.is_lossy and fingerprint.codec_class != self.value:
            raise FingerprintError(
                f"codec {self.value} conflicts with codec_class {shown(fingerprint.codec_class)}",
                field="fingerprint.codec_class",
                limit=self.value,
                hint=ENGINE_FP8_HINT if fingerprint.layout == "opaque" else "",
            )


_LOSSY: Final = (CodecPolicy.INT8, CodecPolicy.MIXED, CodecPolicy.FP8)

ENGINE_FP8_HINT: Final = (
    "an engine's KV is stored exactly; use lossless, or the engine's own FP8 cache "
    "(vLLM: --kv-cache-dtype fp8)"
)

LOSSY_CLASSES: Final[Mapping[int, str]] = {2: "int8", 3: "mixed", 4: "fp8"}
"""The `codec_class` that each lossy codec number requires."""


def codec_policy_of(value: object, field: str) -> CodecPolicy:
    """Return the policy with this name or number; 0 means raw.

    Raises:
        InvalidArgumentError: the value is unknown.
    """
    if isinstance(value, CodecPolicy):
        return value
    number = value if type(value) is int else None
    name = value.strip().lower() if isinstance(value, str) else None
    for policy in CodecPolicy:
        if name == policy.value or policy.number == (1 if number == 0 else number):
            return policy
    raise InvalidArgumentError(
        f"unknown codec {shown(value)}",
        field=field,
        limit=", ".join(policy.value for policy in CodecPolicy),
    )
