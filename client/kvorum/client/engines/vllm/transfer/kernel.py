"""The Triton kernel that moves blocks between a device buffer and vLLM's pages.

In the same pass it computes each block's CRC-32C, and for a save it looks for NaN and infinity.

One program handles the pages of one block in one layer, in rows of `LANES` words. Each lane keeps
the CRC of its column. At the end each lane's sum is multiplied by a constant for its distance from
the end of the block, and all are added up; see `crc_tables`.
"""

# mypy: disable-error-code="untyped-decorator"
# ruff: noqa: N803, N806, PLR0913, PLR0915, PLR0917  # Triton's constants are upper case, and it has no records

from __future__ import annotations

import functools
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import triton
import triton.language as tl

from kvorum.client.engines.shared.floats import FloatFormat
from kvorum.client.engines.vllm.transfer import crc_tables
from kvorum.client.engines.vllm.transfer.layout import Layer, PageLayout, PageShape

WORD_BYTES: Final = 4
_LANES_MAX: Final = 2048
_LANES_PER_WARP: Final = 128
"""Four words for each thread, which it moves with one instruction."""
_VECTOR_BYTES: Final = 16
_UNIT_TYPES: Final = {1: tl.uint8, 2: tl.uint16, 4: tl.uint32}
_GENERATOR: Final = tl.constexpr(crc_tables.GENERATOR)


@triton.jit
def _shift(sums: tl.tensor, table: tl.tensor) -> tl.tensor:
    """Multiply by the constant of a `crc_tables.shift_table`."""
    product = tl.load(table + (sums & 255))
    for byte in tl.static_range(1, 4):
        product ^= tl.load(table + 256 * byte + ((sums >> (8 * byte)) & 255))
    return product


@triton.jit
def _multiply(factor: tl.tensor, shifted: tl.tensor) -> tl.tensor:
    """See `crc_tables.multiply`."""
    product = factor & 0
    for power in tl.static_range(32):
        product ^= shifted * ((factor >> (31 - power)) & 1)
        shifted = (shifted >> 1) ^ ((shifted & 1) * _GENERATOR)
    return product


@triton.jit
def _offsets_in_page(
    units: tl.tensor, RUN: tl.constexpr, SIZES: tl.constexpr, STRIDES: tl.constexpr
) -> tl.tensor:
    """Return where a page has the units at these positions of its stored form."""
    offsets = (units % RUN).to(tl.int64)
    runs = units // RUN
    for axis in tl.static_range(len(SIZES)):
        offsets += (runs % SIZES[axis]).to(tl.int64) * STRIDES[axis]
        runs = runs // SIZES[axis]
    return offsets


@triton.jit(do_not_specialize=["first_block", "results_start", "block_pages"])
def move_pages(
    buffer: tl.tensor,
    table: tl.tensor,
    first_block: int,
    results_start: int,
    block_pages: int,
    all_layers_words: int,
    layers: tl.tensor,
    shift_tables: tl.tensor,
    final_shifts: tl.tensor,
    IS_SAVE: tl.constexpr,
    PAGE_WORDS: tl.constexpr,
    LANES: tl.constexpr,
    UNIT: tl.constexpr,
    ALIGNMENT: tl.constexpr,
    PAGE_STRIDE: tl.constexpr,
    RUN: tl.constexpr,
    SIZES: tl.constexpr,
    STRIDES: tl.constexpr,
    FLIPPED_BITS: tl.constexpr,
    TESTED_BITS: tl.constexpr,
    LOWEST_BITS: tl.constexpr,
    SIGN_BITS: tl.constexpr,
) -> None:
    """Move the blocks in `buffer`, for the layers of one shape. The grid is (blocks, layers).

    `table` has the page numbers of all blocks of a transfer, of which `first_block` is the first in
    `buffer`. From `results_start` on it has two words for each block: the CRC, to which this adds,
    and one that it makes non-zero if a number is not finite. `all_layers_words` is the size of a
    page over all layers. It is no constant, so that parts with fewer layers need no compilation.

    The pages are accessed in elements of the type `UNIT`, which also measure `PAGE_STRIDE`,
    `RUN` and `STRIDES`. `SIZES` and `STRIDES` have the innermost axis first.
    """
    UNIT_BITS: tl.constexpr = UNIT.primitive_bitwidth
    WORD_UNITS: tl.constexpr = 32 // UNIT_BITS
    ROWS: tl.constexpr = (PAGE_WORDS + LANES - 1) // LANES
    # Leading zeros change no CRC, so the first row of a page is the short one.
    PADDING: tl.constexpr = ROWS * LANES - PAGE_WORDS

    block = first_block + tl.program_id(0)
    layer = tl.program_id(1)
    lanes = tl.arange(0, LANES)
    tables = shift_tables.to(tl.pointer_type(tl.uint32))
    paged = tl.multiple_of(tl.load(layers + 2 * layer).to(tl.pointer_type(UNIT)), ALIGNMENT)
    layer_start = tl.multiple_of(tl.load(layers + 2 * layer + 1), max(1, ALIGNMENT // 4))
    stored = buffer.to(tl.pointer_type(tl.uint32))
    stored += (tl.program_id(0) * all_layers_words + layer_start) * block_pages

    sums = tl.zeros([LANES], tl.uint32)
    non_finite = tl.zeros([LANES], tl.uint32)
    for step in range(block_pages * ROWS):
        position = step // ROWS
        row = step % ROWS
        number = tl.load(table + block * block_pages + position)
        page = paged + number.to(tl.int64) * PAGE_STRIDE
        in_page = row * LANES + lanes - PADDING
        is_word = in_page >= 0
        in_buffer = stored + position * PAGE_WORDS + in_page
        if IS_SAVE:
            words = tl.zeros([LANES], tl.uint32)
            for unit in tl.static_range(WORD_UNITS):
                offsets = _offsets_in_page(in_page * WORD_UNITS + unit, RUN, SIZES, STRIDES)
                units = tl.load(page + offsets, mask=is_word, other=0)
                words |= units.to(tl.uint32) << (unit * UNIT_BITS)
            tl.store(in_buffer, words, mask=is_word)
            # Adding the lowest tested bit carries into the sign only if all tested bits are set.
            carried = ((words ^ FLIPPED_BITS) & TESTED_BITS) + LOWEST_BITS
            non_finite |= carried & words if FLIPPED_BITS else carried
        else:
            words = tl.load(in_buffer, mask=is_word, other=0)
            if number >= 0:  # else it is `SKIPPED_PAGE`
                for unit in tl.static_range(WORD_UNITS):
                    offsets = _offsets_in_page(in_page * WORD_UNITS + unit, RUN, SIZES, STRIDES)
                    units = (words >> (unit * UNIT_BITS)).to(UNIT)
                    tl.store(page + offsets, units, mask=is_word)
        sums = words ^ _shift(sums, tables + tl.where(row == 0, 0, 1024))

    results = table.to(tl.pointer_type(tl.uint32)) + results_start + 2 * block
    final = tl.load(final_shifts.to(tl.pointer_type(tl.uint32)) + layer * LANES + lanes)
    tl.atomic_xor(results, tl.xor_sum(_multiply(final, sums), 0), sem="relaxed")
    if IS_SAVE:
        tl.atomic_or(results + 1, tl.max(non_finite & SIGN_BITS, 0), sem="relaxed")


class Launch(NamedTuple):
    """The arguments of `move_pages` that depend only on the layers of one shape."""

    layer_count: int
    tensors: tuple[Any, ...]
    constants: dict[str, Any]


def plan_launches(
    layout: PageLayout, block_pages: int, to_device: Callable[[npt.NDArray[Any]], Any]
) -> list[Launch]:
    """Return the launches that together move whole blocks."""
    by_kind: defaultdict[tuple[PageShape, FloatFormat | None], list[Layer]] = defaultdict(list)
    for layer in layout.layers:
        by_kind[layer.shape, layer.numbers].append(layer)
    launches = []
    for (shape, numbers), layers in by_kind.items():
        page_words = shape.page_bytes // WORD_BYTES
        lanes = min(_LANES_MAX, triton.next_power_of_2(page_words))
        first_row_words = page_words % lanes or lanes
        places = np.array([(layer.address, layer.offset // WORD_BYTES) for layer in layers])
        shifts = [crc_tables.shift_table(WORD_BYTES * words) for words in (first_row_words, lanes)]
        later_bytes = [layout.page_bytes - layer.offset - shape.page_bytes for layer in layers]
        layer_shifts = crc_tables.shift(np.array(later_bytes) * block_pages)
        lane_shifts = crc_tables.shift(WORD_BYTES * np.arange(lanes, 0, -1))
        final_shifts = crc_tables.multiply(layer_shifts[:, None], lane_shifts)
        arrays = places, np.array(shifts).view(np.int32), final_shifts.view(np.int32)
        constants = {
            "PAGE_WORDS": page_words,
            "LANES": lanes,
            "num_warps": max(1, lanes // _LANES_PER_WARP),
            **_address_constants(shape, layers),
            **_number_constants(numbers),
        }
        launches.append(Launch(len(layers), tuple(map(to_device, arrays)), constants))
    return launches


def _address_constants(shape: PageShape, layers: Sequence[Layer]) -> dict[str, Any]:
    starts = [start for layer in layers for start in (layer.address, layer.offset)]
    alignment = math.gcd(_VECTOR_BYTES, shape.page_stride, shape.run_bytes, *shape.strides, *starts)
    unit_bytes = min(alignment, WORD_BYTES)
    # A page of one run gets an axis too, because Triton has no empty tuples.
    sizes, strides = shape.sizes or (1,), shape.strides or (0,)
    return {
        "UNIT": _UNIT_TYPES[unit_bytes],
        "ALIGNMENT": alignment,
        "PAGE_STRIDE": shape.page_stride // unit_bytes,
        "RUN": shape.run_bytes // unit_bytes,
        "SIZES": sizes[::-1],
        "STRIDES": tuple(stride // unit_bytes for stride in reversed(strides)),
    }


@functools.cache
def _number_constants(numbers: FloatFormat | None) -> dict[str, int]:
    """Return the masks that test all numbers of a word at once."""
    flipped = tested = sign = 0
    repeat = 1
    if numbers is not None:
        repeat = 0xFFFF_FFFF // (2 * numbers.sign_bit - 1)
        sign = numbers.sign_bit
        tested = numbers.non_finite_min
        if tested == sign:  # the only NaN is the sign bit alone
            flipped = tested = sign - 1
    return {
        "FLIPPED_BITS": flipped * repeat,
        "TESTED_BITS": tested * repeat,
        "LOWEST_BITS": (tested & -tested) * repeat,
        "SIGN_BITS": sign * repeat,
    }
