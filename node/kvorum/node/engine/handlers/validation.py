"""Validates keys and block metadata against a namespace before memory is allocated."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from functools import partial
from itertools import starmap
from typing import Any, Final, TypeAlias

from kvorum.core import limits
from kvorum.core.config.codec_policy import LOSSY_CLASSES
from kvorum.core.errors import FingerprintError, InvalidArgumentError, TooLargeError
from kvorum.core.keys import slot_of
from kvorum.core.owners import OWNER_BYTES
from kvorum.core.validation import check_range
from kvorum.node.engine.events.base import ReplicaBlock, WriteItem
from kvorum.node.engine.index.namespaces import Namespace

CODECS_END: Final = 256
"""Exclusive upper bound of codec numbers, which are stored in one byte."""
ENCODING_OVERHEAD_BYTES_MAX: Final = 64
"""Bytes by which an encoded frame may exceed its raw size."""
Items: TypeAlias = "tuple[tuple[Any, ...], ...]"
"""Columns of `WriteItem`s, the checksums packed."""

_KEY_LENGTH: Final = {limits.KEY_BYTES}
_INDEX_MAX: Final = limits.PROMPT_TOKENS_MAX


def check_item(namespace: Namespace, item: WriteItem) -> None:
    """Validate one part of a block.

    Raises:
        InvalidArgumentError: a field is out of range.
        TooLargeError: the part has too many frames or bytes.
        FingerprintError: the part's shape does not match the fingerprint.
    """
    _check_place(namespace, item)
    if item.parts != namespace.parts:
        raise FingerprintError(
            f"part count mismatch: expected {namespace.parts}, got {item.parts}",
            field="items.parts",
            limit=str(namespace.parts),
        )
    check_range(item.part, 0, item.parts - 1, "items.part")
    _check_frames(namespace, item.frame_sizes, item.frame_crc32c, item.codec)


def are_valid_single_parts(namespace: Namespace, items: Items) -> bool:
    """Vectorised `check_item`: return whether all items are valid, distinct and single-part."""
    keys, parents, indexes, slots, numbers, parts, frames, checksums, _, codecs = items
    wrong_keys = len(set(keys)) < len(keys) or {*map(len, keys + parents)} != _KEY_LENGTH
    if wrong_keys or any(map(operator.eq, keys, parents)):
        return False
    if parts.count(1) < len(parts) or any(numbers) or namespace.parts != 1:
        return False
    if min(indexes + slots) < 0 or max(indexes) >= _INDEX_MAX or max(slots) >= limits.SLOTS:
        return False
    per_segment = namespace.blocks_per_segment
    for key, index, slot in zip(keys, indexes, slots, strict=True):
        if not index % per_segment and slot != slot_of(key):
            return False
    shapes = set(zip(frames, map(len, checksums), codecs, strict=True))
    return all(starmap(partial(_are_frames, namespace), shapes))


def _are_frames(namespace: Namespace, sizes: tuple[int, ...], crc_bytes: int, codec: int) -> bool:
    want = namespace.frame_sizes
    if not 0 < len(sizes) <= limits.PART_FRAMES_MAX or crc_bytes != 4 * len(sizes):
        return False
    if min(sizes) <= 0 or sum(sizes) > limits.PART_BYTES_MAX or not 0 <= codec < CODECS_END:
        return False
    return _is_allowed(namespace, codec) and (want is None or _is_shape(sizes, want, codec))


def _is_allowed(namespace: Namespace, codec: int) -> bool:
    """Return whether the codec is lossless or is the lossy one that the fingerprint declares."""
    wanted = LOSSY_CLASSES.get(codec)
    return wanted is None or namespace.record.fingerprint.codec_class == wanted


def check_replica(namespace: Namespace, block: ReplicaBlock) -> None:
    """Validate a block sent by a peer; raises as `check_item` does."""
    if len(block.owner) not in (0, OWNER_BYTES):
        raise InvalidArgumentError(
            f"the owner has {len(block.owner)} bytes", field="owner", limit=f"0 or {OWNER_BYTES}"
        )
    _check_place(namespace, block)
    if len(block.frame_sizes) != namespace.parts or len(block.frame_crc32c) != namespace.parts:
        raise FingerprintError(
            f"part count mismatch: expected {namespace.parts}, got {len(block.frame_sizes)}",
            field="entries.parts",
            limit=str(namespace.parts),
        )
    if not 0 < block.group < 1 << 64:
        raise InvalidArgumentError(
            f"invalid part group {block.group}", field="entries.group", limit="1 to 2**64 - 1"
        )
    if block.codecs and len(block.codecs) != namespace.parts:
        raise InvalidArgumentError(
            f"expected one codec per part, got {len(block.codecs)}",
            field="entries.codecs",
            limit=f"none, or {namespace.parts}",
        )
    codecs = block.codecs or (0,) * namespace.parts
    for sizes, checksums, codec in zip(block.frame_sizes, block.frame_crc32c, codecs, strict=True):
        _check_frames(namespace, sizes, checksums, codec)


def check_keys(keys: Sequence[bytes], count_max: int) -> None:
    """Check the keys of a request.

    Raises:
        TooLargeError: there are too many.
        InvalidArgumentError: one is not 64 bytes long.
    """
    if len(keys) <= count_max and _KEY_LENGTH.issuperset(map(len, keys)):
        return
    for count, key in enumerate(keys):
        if count >= count_max:
            raise TooLargeError(
                f"too many keys: {len(keys)}", field="keys", limit=f"{count_max} blocks"
            )
        _check_key("keys", key)


def _check_place(namespace: Namespace, block: WriteItem | ReplicaBlock) -> None:
    _check_key("block.key", block.key)
    _check_key("parent", block.parent)
    check_range(block.index, 0, _INDEX_MAX - 1, "index")
    check_range(block.slot, 0, limits.SLOTS - 1, "block.slot")
    if namespace.first_in_segment(block.index) and block.slot != slot_of(block.key):
        raise InvalidArgumentError(
            f"slot mismatch: expected {slot_of(block.key)}, got {block.slot}",
            field="block.slot",
            limit=f"{slot_of(block.key)}",
        )
    if block.parent == block.key:
        raise InvalidArgumentError("block key equals its parent key", field="parent")


def _check_key(field: str, key: bytes) -> None:
    if len(key) != limits.KEY_BYTES:
        raise InvalidArgumentError(
            f"invalid key length: {len(key)} bytes", field=field, limit=f"{limits.KEY_BYTES} bytes"
        )


def _check_frames(
    namespace: Namespace,
    sizes: tuple[int, ...],
    checksums: tuple[int, ...] | bytes,
    codec: int,
) -> None:
    field = "items.frame_sizes"
    count = len(checksums) / 4 if isinstance(checksums, bytes) else len(checksums)
    check_range(codec, 0, CODECS_END - 1, "items.codec")
    if not _is_allowed(namespace, codec):
        raise FingerprintError(
            f"lossy codec {LOSSY_CLASSES[codec]} is not declared in the fingerprint",
            field="fingerprint.codec_class",
            limit=LOSSY_CLASSES[codec],
        )
    if not sizes or len(sizes) != count:
        raise InvalidArgumentError(
            f"invalid part: {len(sizes)} frames and {count:g} checksums",
            field=field,
            limit="at least 1 frame, and one checksum per frame",
        )
    if len(sizes) > limits.PART_FRAMES_MAX:
        raise TooLargeError(
            f"part has too many frames: {len(sizes)}",
            field=field,
            limit=f"{limits.PART_FRAMES_MAX} frames",
        )
    if min(sizes) <= 0:
        raise InvalidArgumentError(
            f"invalid frame size: {min(sizes)} bytes", field=field, limit="at least 1 byte"
        )
    if sum(sizes) > limits.PART_BYTES_MAX:
        raise TooLargeError(
            f"part is too large: {sum(sizes)} bytes",
            field=field,
            limit=f"{limits.PART_BYTES_MAX} bytes",
        )
    want = namespace.frame_sizes
    if want is not None and not _is_shape(sizes, want, codec):
        raise FingerprintError(
            f"part shape does not match the fingerprint: got {len(sizes)} frames, {sum(sizes)} "
            "bytes",
            field=field,
            limit=f"{len(want)} frames, {sum(want)} bytes",
        )


def _is_shape(sizes: tuple[int, ...], want: tuple[int, ...], codec: int) -> bool:
    """Whether raw frames match the layout exactly, or encoded frames are not much larger."""
    if not codec:
        return sizes == want
    return len(sizes) == len(want) and max(sizes) <= want[0] + ENCODING_OVERHEAD_BYTES_MAX
