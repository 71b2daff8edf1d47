"""Shared sine and cosine tables for moving RoPE-encoded keys to other positions.

Moving a key rotates each pair of elements by an angle that depends only on the rotary settings and
the distance (RoFormer, Su et al. 2021). The layout is Llama's: element i pairs with i + dim / 2.
Tables are built in read-only chunks of positions and kept in a bounded LRU cache.
"""

from __future__ import annotations

import json
import threading
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.fingerprint import Fingerprint

Floats = npt.NDArray[np.float32]

_CHUNK_POSITIONS: Final = 1_024
_ROTATABLE: Final = ("default", "linear", "llama3")


@dataclass(frozen=True, slots=True)
class RopeSettings:
    """The rotary settings that determine the angles.

    Attributes:
        dim: number of rotated elements per head; even.
        theta: base of the frequencies.
        kind: "default", "linear" or "llama3", as in a model's configuration.
        factor: context extension factor; 1 for "default".
        low_freq_factor: for "llama3", the bound below which frequencies are fully scaled.
        high_freq_factor: for "llama3", the bound above which they are not scaled.
        original_positions: for "llama3", the model's original context length.

    Raises:
        InvalidArgumentError: a value is out of range.
    """

    dim: int
    theta: float = 10_000.0
    kind: str = "default"
    factor: float = 1.0
    low_freq_factor: float = 1.0
    high_freq_factor: float = 4.0
    original_positions: int = 8_192

    def __post_init__(self) -> None:
        if self.kind not in _ROTATABLE:
            # Other types depend on the prompt length, or also scale the magnitude.
            raise InvalidArgumentError(
                f"rope type {shown(self.kind)} cannot be rotated by distance",
                field="rope.kind",
                limit=" or ".join(_ROTATABLE),
            )
        if not 2 <= self.dim <= limits.ROPE_DIM_MAX or self.dim % 2:
            raise InvalidArgumentError(
                f"dim is {self.dim}",
                field="rope.dim",
                limit=f"an even number up to {limits.ROPE_DIM_MAX}",
            )
        ordered = 0 < self.low_freq_factor < self.high_freq_factor
        if not (self.theta > 1 and self.factor >= 1 and ordered and self.original_positions > 0):
            raise InvalidArgumentError(
                f"invalid rotary settings: {self}",
                field="rope",
                limit="theta > 1, factor >= 1, low_freq_factor < high_freq_factor",
            )

    @classmethod
    def of_fingerprint(cls, fingerprint: Fingerprint) -> RopeSettings:
        """Return the rotary settings recorded in a fingerprint.

        Raises:
            InvalidArgumentError: its `rope` field is not in the form of `rope.canonical_text`,
                differs between layers, or names a type that cannot be rotated by distance.
        """
        try:
            (entry,) = json.loads(fingerprint.rope)["layers"]
            return cls.of(entry, fingerprint.head_size)
        except (KeyError, TypeError, ValueError) as error:
            raise InvalidArgumentError(
                f"the rotary settings {shown(fingerprint.rope)} cannot be used",
                field="fingerprint.rope",
                limit="JSON with the settings of one kind of layers",
            ) from error

    @classmethod
    def of(cls, entry: dict[str, Any], head_size: int) -> RopeSettings:
        """Return the settings of one entry of `rope.settings`.

        Raises:
            InvalidArgumentError: keys of this kind cannot be rotated by distance.
        """
        partial = entry.get("partial_rotary_factor") or 1.0
        return cls(
            dim=int(head_size * partial),
            theta=float(entry["rope_theta"]),
            kind=str(entry["rope_type"]),
            factor=float(entry.get("factor") or 1.0),
            low_freq_factor=float(entry.get("low_freq_factor") or 1.0),
            high_freq_factor=float(entry.get("high_freq_factor") or 4.0),
            original_positions=int(entry.get("original_max_position_embeddings") or 8_192),
        )

    def frequencies(self) -> npt.NDArray[np.float64]:
        """Return the angle of each pair for one position, [dim / 2], in radians."""
        plain = self.theta ** (-np.arange(0, self.dim, 2) / self.dim)
        if self.kind != "llama3":
            return plain / self.factor
        waves = 2 * np.pi / plain
        low = self.original_positions / self.low_freq_factor
        high = self.original_positions / self.high_freq_factor
        spread = self.high_freq_factor - self.low_freq_factor
        smooth = (self.original_positions / waves - self.low_freq_factor) / spread
        blended = (1 - smooth) * plain / self.factor + smooth * plain
        return np.where(waves > low, plain / self.factor, np.where(waves < high, plain, blended))


class RopeTables:
    """Thread-safe cache of sine and cosine tables.

    Args:
        bytes_max: size limit; the least recently used chunks are evicted first.
    """

    def __init__(self, bytes_max: int = limits.ROPE_TABLE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._chunks: OrderedDict[tuple[RopeSettings, int], tuple[Floats, Floats]] = OrderedDict()
        self._lock = threading.Lock()

    def angles(self, settings: RopeSettings, start: int, stop: int) -> tuple[Floats, Floats]:
        """Return cosines and sines, each [stop - start, dim / 2], for a range of positions.

        A range within one chunk is returned as a read-only view.

        Raises:
            InvalidArgumentError: the range is empty or exceeds +/-`limits.PROMPT_TOKENS_MAX`.
        """
        bound = limits.PROMPT_TOKENS_MAX
        if not -bound <= start < stop <= bound:
            raise InvalidArgumentError(
                f"invalid position range {start} to {stop}",
                field="positions",
                limit=f"a non-empty range within -{bound} to {bound}",
            )
        first, last = start // _CHUNK_POSITIONS, (stop - 1) // _CHUNK_POSITIONS
        chunks = [self._chunk(settings, number) for number in range(first, last + 1)]
        begin, end = start - first * _CHUNK_POSITIONS, stop - first * _CHUNK_POSITIONS
        if len(chunks) == 1:
            cosines, sines = chunks[0]
        else:
            cosines = np.concatenate([chunk[0] for chunk in chunks])
            sines = np.concatenate([chunk[1] for chunk in chunks])
        return cosines[begin:end], sines[begin:end]

    def _chunk(self, settings: RopeSettings, number: int) -> tuple[Floats, Floats]:
        key = (settings, number)
        with self._lock:
            found = self._chunks.get(key)
            if found is not None:
                self._chunks.move_to_end(key)
                return found
        # Two threads may build the same chunk; only one copy is kept.
        chunk = _make(settings, number)
        with self._lock:
            if key not in self._chunks:
                self._chunks[key] = chunk
                self._bytes += chunk[0].nbytes + chunk[1].nbytes
            while self._bytes > self._bytes_max and len(self._chunks) > 1:
                _, evicted = self._chunks.popitem(last=False)
                self._bytes -= evicted[0].nbytes + evicted[1].nbytes
        return chunk

    def rotate(
        self, settings: RopeSettings, keys: Floats, from_position: int, to_position: int
    ) -> Floats:
        """Return the keys as if their first token were at another position.

        Args:
            settings: the model's rotary settings.
            keys: rotated float32 keys, [..., tokens, head_size]; elements from `settings.dim` on
                are unchanged.
            from_position: current position of the first token.
            to_position: its new position.

        Returns:
            New keys, accurate to float32 but not bit-identical to keys computed at that position.

        Raises:
            InvalidArgumentError: heads are smaller than `settings.dim`, or the distance is too
                large.
        """
        if keys.ndim < 2 or keys.shape[-1] < settings.dim:
            raise InvalidArgumentError(
                f"keys have the shape {list(keys.shape)}",
                field="keys",
                limit=f"[..., tokens, head_size] with {settings.dim} elements or more",
            )
        distance = to_position - from_position
        cosine, sine = self.angles(settings, distance, distance + 1)
        half = settings.dim // 2
        left, right = keys[..., :half], keys[..., half : settings.dim]
        rotated = keys.copy()
        rotated[..., :half] = left * cosine - right * sine
        rotated[..., half : settings.dim] = right * cosine + left * sine
        return rotated


def _make(settings: RopeSettings, number: int) -> tuple[Floats, Floats]:
    positions = np.arange(number * _CHUNK_POSITIONS, (number + 1) * _CHUNK_POSITIONS)
    angles = np.outer(positions, settings.frequencies())
    tables = np.cos(angles).astype(np.float32), np.sin(angles).astype(np.float32)
    for table in tables:
        table.flags.writeable = False
    return tables


SHARED: Final = RopeTables()
"""The tables of this process."""


def rotate(settings: RopeSettings, keys: Floats, from_position: int, to_position: int) -> Floats:
    """Move keys using the process-wide tables; see `RopeTables.rotate`."""
    return SHARED.rotate(settings, keys, from_position, to_position)
