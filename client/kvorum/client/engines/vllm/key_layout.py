"""What a tool must know, besides a namespace's fingerprint, to derive the keys that vLLM uses.

An engine reports it to the cluster as JSON. Importing this module does not import vLLM.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, Protocol

import msgspec

from kvorum.core import limits
from kvorum.core.errors import FingerprintError

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Size = Annotated[int, msgspec.Meta(ge=1)]


class Rows(Protocol):
    """The attributes of the tier route's `RowStore` that determine its keys."""

    @property
    def groups(self) -> Mapping[int, tuple[int, bool, int]]:
        """The `RowGroup` of each index."""

    @property
    def part_bytes(self) -> Sequence[int]:
        """The size of each part of a row."""

    @property
    def lookahead(self) -> int:
        """Tokens after a row that its KV depends on."""

    @property
    def windows(self) -> Mapping[int, int | None]:
        """By sparse group, the rows that a hit needs."""


class RowLayout(msgspec.Struct, frozen=True):
    """A copy of `Rows`."""

    groups: Annotated[dict[_Count, tuple[_Size, bool, _Count]], msgspec.Meta(min_length=1)]
    part_bytes: Annotated[list[_Size], msgspec.Meta(min_length=1)]
    lookahead: _Count
    windows: dict[_Count, _Count]


class KeyLayout(msgspec.Struct, frozen=True):
    """The stored format. A change to how keys are derived needs a new `version`.

    Attributes:
        variant: see `RequestKeys`.
        rows: None on the direct route.
    """

    version: Literal[1]
    variant: str
    rows: RowLayout | None


def describe_keys(rows: Rows | None, variant: str) -> str:
    """Return an engine's `KeyLayout` as JSON; "" if that exceeds its limit."""
    layout = None
    if rows is not None:
        windows = {index: count for index, count in rows.windows.items() if count is not None}
        layout = RowLayout({**rows.groups}, [*rows.part_bytes], rows.lookahead, windows)
    text = msgspec.json.encode(KeyLayout(1, variant, layout)).decode()
    return text if len(text) <= limits.KEY_LAYOUT_CHARS_MAX else ""


def parse_keys(text: str) -> KeyLayout:
    """Read what `describe_keys` has returned; raises `FingerprintError`."""
    try:
        return msgspec.json.decode(text, type=KeyLayout)
    except msgspec.DecodeError as error:
        raise FingerprintError(
            f"cannot read how the model's engines derive their keys: {error}",
            hint="use the same release of Kvorum as the engines",
        ) from None
