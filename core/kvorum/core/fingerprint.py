"""The model settings that must be equal for two workers to share KV.

Everything that changes the values or their order is a field. No field has a default, so none can be
omitted by accident. docs/reference/keys.md specifies the canonical bytes.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields, replace
from functools import lru_cache
from typing import Final, Self

from kvorum.core import limits
from kvorum.core.errors import FingerprintError, shown

_MAGIC: Final = b"kvorum.fingerprint.v1\0"

VLLM_ROPE: Final = "vllm "
"""Starts the `rope` of vLLM's fingerprints."""
KEYED_ADAPTER: Final = "keyed-v1 "
"""Internal: starts the `adapter` of a namespace in which an engine stores KV by its own keys."""

DTYPE_BYTES: Final[Mapping[str, int]] = {
    "float32": 4,
    "float16": 2,
    "bfloat16": 2,
    "float8_e4m3fn": 1,
    "float8_e5m2": 1,
    "int8": 1,
    "uint8": 1,
}
"""Bytes of one element of every `kv_dtype`."""

ELEMENT_TYPES: Final = ("", "bfloat16", "float16", "float32", "uint8")
"""Internal: what a client may say its opaque blocks hold, by its number in the bulk protocol.

"uint8" stands for all types of up to 8 bits.
"""

LAYOUTS: Final = ("LKHTD", "opaque")
"""`LKHTD`: [layer, K or V, head, token, head element], C order. `opaque`: bytes of any size."""


class AdapterName(str):
    """A value of `Fingerprint.adapter` for which release 0.1.0 computed another text.

    Attributes:
        alias: that text. A client also opens a namespace that was created with it.
    """

    __slots__ = ("alias",)
    alias: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """Identity of the computation that produced a KV tensor.

    Attributes:
        model: the model's name, for example "HuggingFaceTB/SmolLM2-135M-Instruct".
        weights_revision: commit, checksum or release of the weights.
        tokenizer: name and revision of the tokenizer.
        adapter: LoRA or other adapter with its revision, or "none".
        kv_dtype: element type of the KV tensors; a key of `DTYPE_BYTES`.
        layout: order of the axes in a block; one of `LAYOUTS`.
        layers: attention layers with KV, across all pipeline ranks.
        kv_heads: KV heads per layer, across all tensor-parallel ranks.
        head_size: elements per head.
        rope: rotary embedding settings as canonical text, or "none".
        tp_size: tensor-parallel ranks.
        pp_size: pipeline-parallel ranks.
        cp_size: context-parallel ranks.
        block_tokens: tokens per block; a multiple of 16 up to 2,048.
        codec_class: "lossless", or the lossy codec whose error readers accept.

    Raises:
        FingerprintError: a field is empty, of the wrong type, or out of range.
    """

    model: str
    weights_revision: str
    tokenizer: str
    adapter: str
    kv_dtype: str
    layout: str
    layers: int
    kv_heads: int
    head_size: int
    rope: str
    tp_size: int
    pp_size: int
    cp_size: int
    block_tokens: int
    codec_class: str

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if field.type == "str":
                _check_text(field.name, value)
            else:
                _check_count(field.name, value)
        _check_choice("kv_dtype", self.kv_dtype, tuple(DTYPE_BYTES))
        _check_choice("layout", self.layout, LAYOUTS)
        block_tokens_ok = (
            self.block_tokens <= limits.BLOCK_TOKENS_MAX
            and self.block_tokens % limits.BLOCK_TOKENS_MULTIPLE == 0
        )
        if not block_tokens_ok:
            raise FingerprintError(
                f"block_tokens is {self.block_tokens}",
                field="fingerprint.block_tokens",
                limit=f"a multiple of {limits.BLOCK_TOKENS_MULTIPLE}, "
                f"at most {limits.BLOCK_TOKENS_MAX}",
            )
        if self.parts > limits.PARTS_MAX:
            raise FingerprintError(
                f"a block would have {self.parts} parts",
                field="fingerprint.tp_size",
                limit=f"tp_size * pp_size * cp_size at most {limits.PARTS_MAX}",
            )
        self._check_split("layers", "pp_size")
        self._check_split("kv_heads", "tp_size")

    def _check_split(self, whole: str, ranks: str) -> None:
        if self.layout != "opaque" and getattr(self, whole) % getattr(self, ranks):
            raise FingerprintError(
                f"{whole} ({getattr(self, whole)}) is not divisible by {ranks} "
                f"({getattr(self, ranks)})",
                field=f"fingerprint.{ranks}",
                limit=f"a divisor of {whole}",
            )

    @classmethod
    def from_mapping(cls, values: Mapping[str, object]) -> Self:
        """Build a fingerprint from a parsed file or message, refusing unknown or missing fields.

        Raises:
            FingerprintError: a field is missing, unknown or invalid.
        """
        names = [field.name for field in fields(cls)]
        for name in names:
            if name not in values:
                raise FingerprintError(f"{name} is missing", field=f"fingerprint.{name}")
        for name in values:
            if name not in names:
                raise FingerprintError(f"{name} is unknown", field=f"fingerprint.{name}")
        return cls(**dict(values))  # type: ignore[arg-type]  # __post_init__ checks every type

    def alias(self) -> Self:
        """Return the fingerprint with its adapter's alias; itself if there is none."""
        if isinstance(self.adapter, AdapterName):
            return replace(self, adapter=self.adapter.alias)
        return self

    def canonical(self) -> bytes:
        """Return the bytes that are hashed: every field with its name, in the order above."""
        return _canonical(self)

    def digest(self) -> bytes:
        """Return the 64-byte SHA3-512 of the canonical bytes, which identifies it in requests."""
        return _digest(self)

    @property
    def parts(self) -> int:
        """The number of parts in a block: one per rank."""
        return self.tp_size * self.pp_size * self.cp_size


@lru_cache(maxsize=256)  # computed for every lookup by token ids
def _canonical(fingerprint: Fingerprint) -> bytes:
    out = bytearray(_MAGIC)
    for name, value in asdict(fingerprint).items():
        out += struct.pack("<H", len(name)) + name.encode()
        if isinstance(value, str):
            text = value.encode()
            out += b"s" + struct.pack("<H", len(text)) + text
        else:
            out += b"u" + struct.pack("<Q", value)
    return bytes(out)


@lru_cache(maxsize=256)  # computed for every store
def _digest(fingerprint: Fingerprint) -> bytes:
    return hashlib.sha3_512(fingerprint.canonical()).digest()


def _check_text(name: str, value: object) -> None:
    if not isinstance(value, str) or not value:
        raise FingerprintError(
            f"{name} must be non-empty text, not {shown(value)}", field=f"fingerprint.{name}"
        )
    try:
        size = len(value.encode())
    except UnicodeEncodeError as error:
        raise FingerprintError(
            f"{name} is not Unicode text: {error.reason}", field=f"fingerprint.{name}"
        ) from error
    if size > limits.FINGERPRINT_TEXT_BYTES_MAX:
        raise FingerprintError(
            f"{name} has {size} bytes",
            field=f"fingerprint.{name}",
            limit=f"{limits.FINGERPRINT_TEXT_BYTES_MAX} bytes",
        )


def _check_choice(name: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise FingerprintError(
            f"unknown {name} {shown(value)}",
            field=f"fingerprint.{name}",
            limit="one of " + ", ".join(choices),
        )


def _check_count(name: str, value: object) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value < 2**32:
        raise FingerprintError(
            f"{name} must be an integer, not {shown(value)}",
            field=f"fingerprint.{name}",
            limit="1 to 2**32 - 1",
        )


def opaque_fingerprint(
    model: str,
    *,
    weights_revision: str = "1",
    tokenizer: str = "none",
    adapter: str = "none",
    block_tokens: int = limits.BLOCK_TOKENS_DEFAULT,
) -> Fingerprint:
    """Return the fingerprint of a namespace whose blocks are plain bytes in one part."""
    return Fingerprint(
        model=model,
        weights_revision=weights_revision,
        tokenizer=tokenizer,
        adapter=adapter,
        kv_dtype="uint8",
        layout="opaque",
        layers=1,
        kv_heads=1,
        head_size=1,
        rope="none",
        tp_size=1,
        pp_size=1,
        cp_size=1,
        block_tokens=block_tokens,
        codec_class="lossless",
    )
