"""Selects the KV heads that keep 16 bits in the `mixed` codec.

A calibration is computed once per model from attention on sample text and stored as JSON:

    {"version": 1, "model": "name", "layers": 30, "kv_heads": 3, "precise": [[0, 2], [], ...]}

`precise` lists the heads of each layer. Encoded frames record their precise heads, so readers need
no calibration.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

from kvorum.core import limits
from kvorum.core.errors import FingerprintError, InvalidArgumentError, TooLargeError, shown
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.parsing.documents import parse_json

VERSION: Final = 1
SHARE_DEFAULT: Final = 0.2
_KEYS: Final = ("version", "model", "layers", "kv_heads", "precise")


@dataclass(frozen=True, slots=True)
class Calibration:
    """The precise heads of one model.

    Attributes:
        model: the model's name in its fingerprint.
        kv_heads: KV heads per layer.
        precise_heads: for each layer, the heads that keep 16 bits, ascending.
    """

    model: str
    kv_heads: int
    precise_heads: tuple[tuple[int, ...], ...]

    @classmethod
    def choose(
        cls, model: str, mass: Sequence[Sequence[float]], share: float = SHARE_DEFAULT
    ) -> Self:
        """Choose the `share` of all heads (rounded down) with the largest `mass[layer][head]`.

        Raises:
            InvalidArgumentError: `share` is out of range, or layers have different head counts.
        """
        if not 0 <= share <= 1:
            raise InvalidArgumentError(f"share is {share}", field="share", limit="0 to 1")
        kv_heads = len(mass[0]) if mass else 0
        if not kv_heads or any(len(heads) != kv_heads for heads in mass):
            raise InvalidArgumentError(
                "layers have different head counts",
                field="mass",
                limit="one number for each head of a layer",
            )
        ranked = sorted(
            (
                (value, layer, head)
                for layer, heads in enumerate(mass)
                for head, value in enumerate(heads)
            ),
            reverse=True,
        )
        chosen = {(layer, head) for _, layer, head in ranked[: int(share * len(ranked))]}
        return cls(
            model,
            kv_heads,
            tuple(
                tuple(head for head in range(kv_heads) if (layer, head) in chosen)
                for layer in range(len(mass))
            ),
        )

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a calibration file.

        Raises:
            TooLargeError: the text exceeds `limits.CALIBRATION_CHARS_MAX`.
            InvalidArgumentError: a field is invalid.
        """
        if len(text) > limits.CALIBRATION_CHARS_MAX:
            raise TooLargeError(
                f"the calibration has {len(text)} characters",
                field="calibration",
                limit=f"{limits.CALIBRATION_CHARS_MAX} characters",
            )
        document = parse_json(text, "the calibration", "calibration")
        if not isinstance(document, dict) or sorted(document) != sorted(_KEYS):
            raise _invalid("calibration", "missing or unknown keys", ", ".join(_KEYS))
        if document["version"] != VERSION:
            raise _invalid("calibration.version", shown(document["version"]), str(VERSION))
        if not isinstance(document["model"], str) or not document["model"]:
            raise _invalid("calibration.model", shown(document["model"]), "a name")
        layers = _count(document, "layers")
        kv_heads = _count(document, "kv_heads")
        return cls(document["model"], kv_heads, _heads(document["precise"], layers, kv_heads))

    def text(self) -> str:
        """Return the calibration as the text of a file."""
        document = {
            "version": VERSION,
            "model": self.model,
            "layers": len(self.precise_heads),
            "kv_heads": self.kv_heads,
            "precise": self.precise_heads,
        }
        return json.dumps(document, indent=1) + "\n"

    def check(self, fingerprint: Fingerprint) -> None:
        """Check that the calibration belongs to the fingerprint's model.

        Raises:
            FingerprintError: the name, layer count or head count differs.
        """
        document = {
            "model": (self.model, fingerprint.model),
            "layers": (len(self.precise_heads), fingerprint.layers),
            "kv_heads": (self.kv_heads, fingerprint.kv_heads),
        }
        for name, (own, wanted) in document.items():
            if own != wanted:
                raise FingerprintError(
                    f"calibration {name} mismatch: expected {shown(wanted)}, got {own!r}",
                    field=f"fingerprint.{name}",
                )


def _count(document: dict[str, Any], name: str) -> int:
    value = document[name]
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value < 2**32:
        raise _invalid(f"calibration.{name}", shown(value), "1 to 2**32 - 1")
    return value


def _heads(document: object, layers: int, kv_heads: int) -> tuple[tuple[int, ...], ...]:
    limit = f"a list for each of {layers} layers, of ascending heads below {kv_heads}"
    if not isinstance(document, list) or len(document) != layers:
        raise _invalid("calibration.precise", shown(document), limit)
    for heads in document:
        whole = isinstance(heads, list) and all(type(head) is int for head in heads)
        if not whole or heads != sorted({head for head in heads if 0 <= head < kv_heads}):
            raise _invalid("calibration.precise", shown(heads), limit)
    return tuple(tuple(heads) for heads in document)


def _invalid(field: str, what: str, limit: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"invalid {field}: {what}", field=field, limit=limit)
