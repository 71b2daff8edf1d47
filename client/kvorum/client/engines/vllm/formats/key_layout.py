"""What a tool must know, besides a namespace's fingerprint, to derive the keys that vLLM uses.

An engine reports it to the cluster as JSON. Importing this module does not import vLLM.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from kvorum.client.engines.vllm.formats.row_names import RowGrid, RowGroup
from kvorum.client.engines.vllm.formats.row_store import RowStore, WholeRowStore
from kvorum.client.engines.vllm.formats.whole_rows import PACK_TOKENS
from kvorum.client.lowlevel.opaque import OpaqueOps
from kvorum.core import limits
from kvorum.core.errors import FingerprintError

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Size = Annotated[int, msgspec.Meta(ge=1)]


class RowLayout(msgspec.Struct, frozen=True):
    """The arguments of an engine's `RowGrid` and `RowStore`.

    Attributes:
        part_bytes: those of its `WholeRowStore`.
        parts: empty in version 1, whose engines store only whole rows.
    """

    groups: Annotated[dict[_Count, tuple[_Size, bool, _Count]], msgspec.Meta(min_length=1)]
    part_bytes: Annotated[list[_Size], msgspec.Meta(min_length=1)]
    lookahead: _Count
    windows: dict[_Count, _Count]
    chunks: dict[_Count, _Size] = {}
    parts: dict[_Count, Annotated[int, msgspec.Meta(ge=1, le=1 << 16)]] = {}

    def __post_init__(self) -> None:
        if self.parts and self.parts.keys() != self.groups.keys():
            raise ValueError("its parts are not those of its groups")

    def grid(self, *, is_whole: bool = False) -> RowGrid:
        """Return its rows, or with `is_whole` its whole rows, which have other packs."""
        groups = {index: RowGroup(*group) for index, group in self.groups.items()}
        pack_tokens = PACK_TOKENS if is_whole or not self.parts else None
        return RowGrid(groups, self.lookahead, self.windows, self.chunks, pack_tokens)

    def store(self, ops: OpaqueOps) -> RowStore:
        """Return its rows in a namespace."""
        whole = WholeRowStore(ops, self.grid(is_whole=True), self.part_bytes)
        return RowStore(ops, self.grid(), self.parts, whole) if self.parts else whole


class KeyLayout(msgspec.Struct, frozen=True):
    """The stored format. A change to how keys are derived needs a new `version`.

    Attributes:
        version: 2 for rows that have `RowLayout.parts`, and otherwise 1.
        variant: see `RequestKeys`.
        rows: None for blocks.
    """

    version: Literal[1, 2]
    variant: str
    rows: RowLayout | None


def describe_keys(rows: RowLayout | None, variant: str) -> str:
    """Return an engine's `KeyLayout` as JSON; "" if that exceeds its limit."""
    layout = KeyLayout(2 if rows and rows.parts else 1, variant, rows)
    text = msgspec.json.encode(layout).decode()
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
