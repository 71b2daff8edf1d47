"""Compares the C packers and parsers with the Python ones.

Each round packs random values, which lie on or next to the protocol's limits more often than not,
and then parses that frame and mutations of it. The C function runs without its fallback. What it
returns must equal Python's result, and a parser must not decline what Python accepts.
"""

from __future__ import annotations

import ctypes
import random
import struct
from collections import Counter
from collections.abc import Callable

from kvorum import native
from kvorum.client.ops.prefix import locate_blocks
from kvorum.client.transport.bulk.get import get_items, uniform_parts
from kvorum.client.transport.store_messages import put_items
from kvorum.client.types.results import LocatedBlock
from kvorum.core import limits
from kvorum.core.checksum import crc32c
from kvorum.core.errors import KvorumError, OverloadedError
from kvorum.core.keys import Chain
from kvorum.core.lookups.block_states import STATE
from kvorum.core.structures.columns import split
from kvorum.core.structures.runs import byte_count
from kvorum.node.bulk.requests.get import whole_parts
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.events.blocks import PartSpan
from kvorum.wire.frames.header import (
    DESCRIBE,
    HEADER_BYTES,
    LOCATE,
    PAYLOAD_BYTES_MAX,
    check_body,
    pack_plain,
    parse_frame,
    parse_header,
)
from kvorum.wire.frames.lookups import pack_lookup, parse_lookup, split_found
from kvorum.wire.frames.reads import (
    LEASE_MS_MAX,
    GetItem,
    Part,
    Parts,
    pack_parts,
    pack_read,
    parse_parts,
    parse_read,
)
from kvorum.wire.frames.writes import (
    IF_GROUP,
    INDEX_MAX,
    REFUSED,
    PutItem,
    PutResult,
    pack_put,
    pack_results,
    parse_put,
    parse_results,
)
from tests.unit.wire.packing import BlockState, LookupResult, pack_found

DECLINED = object()
MUTATIONS = 24
PACKER_ERRORS = (struct.error, ArithmeticError, ValueError, IndexError)
ITEM_FUNCTIONS = (byte_count, get_items, put_items, split, uniform_parts, whole_parts)
LIMITS = (
    1, 4, 2**8, 2**16, 2**31, 2**32, 2**63, 2**64, INDEX_MAX, LEASE_MS_MAX, PAYLOAD_BYTES_MAX,
    limits.BATCH_ITEMS_MAX, limits.BULK_BODY_BYTES_MAX, limits.LOOKUP_BLOCKS_MAX,
    limits.NAME_CHARS_MAX, limits.PART_BYTES_MAX, limits.PART_FRAMES_MAX, limits.PARTS_MAX,
    limits.SLOTS, limits.ZONES_MAX,
)  # fmt: skip
EDGES = sorted({limit + step for limit in LIMITS for step in (-1, 0, 1)})
NAMES = ("w", "zone-a", "zone-b", "é" * 128, "é" * 129, "a" * 128, "a" * 129, "", "\ud800")
ZONES = (
    (),
    ("a",),
    ("a", "b"),
    ("a", "a"),
    ("A",),
    *(tuple("abcdefghijklmnopq"[:n]) for n in (16, 17)),
)


class Fuzzer:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self.keys = [
            self.random.randbytes(limits.KEY_BYTES) for _ in range(2 * limits.LOOKUP_BLOCKS_MAX + 2)
        ]
        self.bare: dict[Callable, Callable] = {}
        self.odds = 0.0  # of an unusual value, in this round

    def compare(self, function, *args):
        """Return Python's result, or DECLINED if it raises."""
        name = function.__name__
        if function not in self.bare:
            bare = native.extension.Accelerated(name, lambda *_: DECLINED, function.context)
            self.bare[function] = bare
        is_packer = name.startswith("pack") or function in ITEM_FUNCTIONS
        errors = PACKER_ERRORS if is_packer else KvorumError
        actual = self.bare[function](*args)
        try:
            expected = function.__wrapped__(*args)
        except errors:
            expected = DECLINED
        if actual is not DECLINED:
            assert actual == expected, (name, args, actual, expected)
            if self.random.random() < 0.02:  # the types too
                assert repr(actual) == repr(expected), (name, args)
            outcome = "equal"
        elif expected is DECLINED:
            outcome = "rejected"
        else:
            assert is_packer or is_unusual(name, args, expected), (name, args, expected)
            outcome = "to Python"
        self.outcomes[name, outcome] += 1
        return expected

    # Values

    def is_odd(self) -> bool:
        return self.random.random() < self.odds

    def number(self, end: int = 2**32) -> int:
        if self.is_odd():
            return self.random.choice(
                (-1, end - 1, end, end + 1, *EDGES[:: self.random.randint(1, 9)])
            )
        return self.random.randrange(min(end, 1 << self.random.randint(1, 64)))

    def count(self, limit: int = limits.BATCH_ITEMS_MAX) -> int:
        if self.random.random() < 1 / limit:
            return limit + self.random.randint(-1, 1)
        return 0 if self.is_odd() else self.random.choice((1, 1, 1, 2, 3, 5))

    def key(self, at: int) -> bytes:
        return self.random.choice((self.keys[0], b"short")) if self.is_odd() else self.keys[at]

    def shape(self) -> tuple[tuple[int, ...], bytes]:
        frames = self.count(limits.PART_FRAMES_MAX)
        if self.random.random() < 0.02:  # a total on the limit
            size = limits.PART_BYTES_MAX // max(frames, 1)
            sizes = (*(size,) * (frames - 1), size + self.random.randint(0, 1))
        elif self.random.random() < 0.5:
            sizes = (1 + self.number(2**14),) * frames
        else:
            sizes = tuple(1 + self.number(2**14) for _ in range(frames))
        return sizes, self.random.randbytes(4 * (len(sizes) + self.is_odd()))

    # Bodies, as (parser, body, count, flags, payload bytes)

    def lookup(self):
        count = self.count(limits.LOOKUP_BLOCKS_MAX)
        keys = self.keys[: count + self.random.choice((0, 0, 1, count))]
        body = self.compare(pack_lookup, keys, -1 if self.is_odd() else self.number(LEASE_MS_MAX))
        return parse_lookup, body, count, self.random.choice((0, 128, 256)), 0

    def found(self):
        ends, count = (2**8, 2**16, 2**32, 2**64, 2**64), self.count()
        states = [BlockState(*(self.number(end) % end for end in ends)) for _ in range(count)]
        numbers = self.number(count + 1) % 2**32, self.number() % 2**32, self.number(2**64) % 2**64
        flags = self.random.choice((0, DESCRIBE, DESCRIBE, DESCRIBE | LOCATE))
        self.locate()
        return split_found, pack_found(LookupResult(*numbers, states)), count, flags, 0

    def locate(self):
        """Compare `locate_blocks` on valid states, of which some bytes are then changed."""
        count, first = self.count(), self.random.randrange(3)
        states = STATE.pack(0, 0, 2, 100, 1 + self.number() % 2**32) * count
        if self.random.random() < 0.7:
            states = self.mutate(states)[: len(states)].ljust(len(states), b"\0")
        shape = 2, self.random.choice((1, 100, 101)), self.random.choice((99, 100, 2**40))
        keys = tuple(self.keys[: first + count])
        self.compare(locate_blocks, keys, states, first, 7, ("a",), shape)

    def read(self):
        ends, items = (limits.PARTS_MAX, 2**64, limits.SLOTS), []
        for at in range(self.count()):
            begin = self.number(limits.PART_FRAMES_MAX)
            end = self.random.choice((0, 0, begin + 1, self.number(limits.PART_FRAMES_MAX)))
            items.append(GetItem(self.key(at), *map(self.number, ends), begin, end))
        body = self.compare(pack_read, items, self.number(2**64), self.number(LEASE_MS_MAX))
        return parse_read, body, len(items), 0, 0

    def parts(self):
        parts = []
        for _ in range(self.count()):
            miss = self.number(2**8) if self.random.random() < 0.2 else 0
            sizes, checksums = self.shape()
            numbers = map(self.number, (2**8, 2**64, 2**64))
            parts.append(Part(miss, *numbers, 0 if miss else sum(sizes), sizes, checksums))
        frame = Parts(*map(self.number, (2**32, 2**32, 2, 2**32, 2**64)), parts)
        payload = 0 if frame.generation else sum(part.size for part in parts) % 2**64
        return parse_parts, self.compare(pack_parts, frame), len(parts), 0, payload

    def put(self):
        condition, items = 1 + self.number(3), []
        for at in range(self.count()):
            parts = 1 + self.number(limits.PARTS_MAX)
            group = 1 + self.number(2**63) if (condition == IF_GROUP) != self.is_odd() else 0
            items.append(
                PutItem(
                    self.key(at), self.key(at + 1), self.number(INDEX_MAX),
                    self.number(limits.SLOTS), self.number(max(parts, 1)), parts, *self.shape(),
                    group, self.number(2**8), self.number(2**64),
                )
            )  # fmt: skip
        if items and self.random.random() < 0.05:
            items.append(items[0]._replace(part=self.random.choice((0, items[0].part))))
        writer = self.random.choice(NAMES) if self.random.random() < 0.3 else "w"
        body = self.compare(pack_put, items, writer, condition)
        return parse_put, body, len(items), 0, 0

    def results(self):
        zones, results = self.random.choice(ZONES), []
        for _ in range(self.count()):
            error = OverloadedError("full") if self.is_odd() else None
            outcome = REFUSED if error else self.number(4)
            held = self.random.choice(ZONES) if self.is_odd() else zones
            tier, group = self.number(2**8), self.number(2**64)
            results.append(PutResult(outcome, error, tier, group, held, self.number()))
        return parse_results, self.compare(pack_results, results), len(results), 0, 0

    # Items

    def items(self) -> None:
        """Compare the functions of items.c, which may decline any input."""
        count, first = self.count(), self.random.randrange(3)
        shapes = [self.shape() for _ in range(2)]
        chosen = [shapes[self.is_odd()] for _ in range(count)]
        frames = [sizes for sizes, _ in chosen]
        checksums = [packed for _, packed in chosen]
        keys = tuple(map(self.key, range(first + count)))
        chain = Chain(self.keys[-1], keys, 16, 0, self.random.random() < 0.2)
        indices = [self.number(99) if self.is_odd() else first + at for at in range(count)]
        self.compare(put_items, chain, indices, frames, self.number(4), 1, 2, 3)

        blocks = [LocatedBlock(0, key, 7, self.number(2**64), 9, 1, ()) for key in keys]
        items = self.compare(get_items, blocks, 1, (0, int(self.is_odd())))
        spans = [
            Miss.EVICTED
            if self.is_odd()
            else PartSpan(5, 9, sizes, packed, block.group + self.is_odd(), int(self.is_odd()))
            for block, (sizes, packed) in zip(blocks[first:], chosen, strict=True)
        ]
        if parts := self.compare(whole_parts, spans, items[first:]):
            shape = self.random.choice((None, *(sizes for sizes, _ in shapes)))
            self.compare(uniform_parts, parts, items, first + self.is_odd(), shape)

        sizes = [len(packed) + self.is_odd() for packed in checksums]
        self.compare(split, b"".join(checksums), sizes)
        rows = memoryview(bytes(12)).cast("B", (4, 3))[::2]
        self.compare(byte_count, [*checksums, rows, memoryview(b"abc")])

    # Frames

    def mutate(self, data: bytes) -> bytes:
        changed, kind = bytearray(data), self.random.random()
        at = self.random.randrange(len(data) + 1)
        if kind < 0.55:
            width = self.random.choice((1, 2, 2, 4, 4, 8))
            at -= at % width
            value = self.random.choice(EDGES) % 256**width
            changed[at : at + width] = value.to_bytes(width, "little")[: len(data) - at]
        elif kind < 0.8 and at < len(data):
            changed[at] ^= 1 << self.random.randrange(8)
        elif kind < 0.9:
            del changed[at : at + self.random.choice((1, 4, 16, 24, 64, len(data)))]
        else:
            changed[at:at] = self.random.randbytes(self.random.choice((1, 4, 16, 24, 64)))
        return bytes(changed)

    def parse(self, parser, head: bytes, body: bytes) -> None:
        header = self.compare(parse_header, head)
        if header is not DECLINED:
            # `bytes` has a terminator, which would hide a read of one byte too many from ASan.
            exact = (
                memoryview((ctypes.c_ubyte * len(body)).from_buffer_copy(body)).cast("B")
                if body
                else body
            )
            self.compare(check_body, header, exact)
            self.compare(parse_frame, head, exact)
            self.compare(parser, header, exact)

    def round(self) -> int:
        """Return the number of frames that were parsed."""
        self.odds = self.random.choice((0.0, 0.0, 0.01, 0.1))
        # These inputs cost more to build than a round of frames.
        if self.random.random() < 0.25:
            self.items()
        makers = (self.lookup, self.found, self.read, self.parts, self.put, self.results)
        parser, body, count, flags, payload = self.random.choice(makers)()
        if body is DECLINED:
            return 0
        ids = map(self.number, (2**64, 2**64, 2**64, 2**32))
        fields = (self.number(2**8), flags, *ids, count, self.number(), payload)
        frame = self.compare(pack_plain, *fields, body)
        if frame is DECLINED:
            return 0
        head = frame[:HEADER_BYTES]
        self.parse(parser, head, body)
        for _ in range(MUTATIONS):
            kind = self.random.random()
            if kind < 0.75:
                changed = self.mutate(self.mutate(body) if kind < 0.2 else body)
                self.parse(parser, head, changed)
            else:
                fields = self.mutate(head[:-4])
                checksum = crc32c(fields) ^ (kind > 0.97)
                self.parse(parser, fields + checksum.to_bytes(4, "little"), body)
        return 1 + MUTATIONS


def is_unusual(name: str, args: tuple, results) -> bool:
    """Whether these are PUT results with errors or different zones, which C leaves to Python."""
    if name != "parse_results":
        return False
    zones, errors = struct.unpack_from("<HH", args[1])
    return errors > 0 or any(len(result.zones) != zones for result in results)


def run(seed: int, frames: int) -> Counter[tuple[str, str]]:
    """Parse at least `frames` frames; return the outcomes by function."""
    fuzzer = Fuzzer(seed)
    while frames > 0:
        frames -= fuzzer.round()
    return fuzzer.outcomes
