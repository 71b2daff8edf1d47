"""Write wire.json: one frame of every kind, as hex and field by field.

    python -m tests.vectors.make_wire

An implementation in another language parses `frame` and must find `header` and `fields`, and packs
these and must get `frame`. `docs/reference/wire.md` says what the fields are.
"""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any, Final

from kvorum.core.checksum import frame_checksums
from kvorum.core.errors import ArenaFullError, NotOwnerError
from kvorum.core.status.supply import SUPPLY_COUNTS
from kvorum.core.status.tally import Tally
from kvorum.wire.frames.calls import CallOpen, Method, pack_call
from kvorum.wire.frames.errors import pack_error
from kvorum.wire.frames.header import (
    DESCRIBE,
    FATAL,
    FDS,
    LAST,
    LOCATE,
    REPLY,
    SUPPLY,
    TRAILER,
    Opcode,
    parse_header,
)
from kvorum.wire.frames.lookups import pack_lookup
from kvorum.wire.frames.pulls import FileRange, PullArgs, PullItem, pack_file_pull, pack_pull
from kvorum.wire.frames.reads import (
    GetItem,
    Part,
    Parts,
    ReadArgs,
    pack_parts,
    pack_read,
    pack_verdicts,
)
from kvorum.wire.frames.session import (
    Auth,
    AuthResult,
    OpenArgs,
    ViewLease,
    pack_auth,
    pack_open,
    pack_release,
    pack_stage,
    pack_welcome,
)
from kvorum.wire.frames.shm_locations import pack_places
from kvorum.wire.frames.tallies import pack_tally
from kvorum.wire.frames.writes import (
    IF_ABSENT,
    IF_GROUP,
    PutArgs,
    PutItem,
    PutResult,
    pack_put,
    pack_results,
)
from tests.unit.wire.packing import BlockState, LookupResult, pack_found, pack_frame

TARGET: Final = Path(__file__).with_name("wire.json")
EPOCH: Final = 0x0807060504030201
KEY: Final = bytes(range(64))
PARENT: Final = bytes(range(64, 128))


def checksums(data: bytes, *sizes: int) -> bytes:
    """Return the packed CRC-32C of consecutive frames."""
    return struct.pack(f"<{len(sizes)}I", *frame_checksums(memoryview(data), sizes))


def plain(value: object) -> Any:  # whatever JSON has
    """Return a value as JSON has it: bytes as hex, named tuples as objects."""
    if isinstance(value, bytes):
        return value.hex()
    if hasattr(value, "_asdict"):
        return {name: plain(inner) for name, inner in value._asdict().items()}
    if isinstance(value, list | tuple):
        return [plain(inner) for inner in value]
    if isinstance(value, Exception):
        parts = {name: getattr(value, name) for name in ("message", "field", "limit")}
        retry_ms = round(1_000 * (getattr(value, "retry_after_s", None) or 0))
        return {"code": int(value.code), **parts, "retry_after_ms": retry_ms}  # type: ignore[attr-defined]
    return value


def frame(
    name: str,
    opcode: Opcode,
    body: bytes,
    fields: object,
    payload: bytes = b"",
    **header: int,
) -> dict[str, Any]:
    """Return one vector."""
    header = {"epoch": EPOCH, "incarnation": 7, "payload_bytes": len(payload)} | header
    data = pack_frame(opcode, 42, body, **header)
    return {
        "name": name,
        "frame": (data + payload).hex(),
        "header": parse_header(data)._asdict(),
        "fields": plain(fields),
        "payload": payload.hex(),
    }


def vectors() -> list[dict[str, Any]]:
    """Return all vectors."""
    return [*_session(), *_reads(), *_writes(), *_others(), *_calls(), *_pulls(), *_tallies()]


def _session() -> list[dict[str, Any]]:
    auth = Auth(b"\7" * 32, bytes(range(1, 33)))
    welcome = AuthResult(300_000, 32, 64, 4_096, 1 << 29, 1 << 26, 1 << 26, "kvorum-a-0", "a")
    opening = OpenArgs(KEY, "prompts")
    ends = REPLY | LAST
    return [
        frame("auth", Opcode.AUTH, pack_auth(*auth), auth),
        frame(
            "auth answered",
            Opcode.AUTH,
            pack_welcome(welcome),
            welcome,
            flags=ends | FDS,
        ),
        frame("open", Opcode.OPEN, pack_open(*opening), opening),
        frame("open answered", Opcode.OPEN, b"", {}, flags=ends, handle=1),
    ]


def _reads() -> list[dict[str, Any]]:
    ends = REPLY | LAST
    state = BlockState(0, 0, 1, 65_536, 99)
    found = LookupResult(1, 5_000, 1_700_000_005_000, [state, BlockState(2, 0, 0, 0, 0)])
    both, layout = LookupResult(2, 0, 0, [state, state._replace(group=100)]), (0, 2, 11)
    sums = [checksums(text, 11, 11) for text in (b"first frame" * 2, b"other frame" * 2)]
    places = pack_places(layout, [(4_097, 3, 8_192), (4_100, 1, 0)], sums)
    items = [GetItem(KEY, 0, 99, 0), GetItem(PARENT, 1, 0, 16_383, 2, 5)]
    data = b"first frame" + b"other frame" + b"xyz" + b"a longer one"
    parts = [
        Part(0, 0, 99, 0, 22, (11, 11), checksums(data[:22], 11, 11)),
        Part(6),
        Part(0, 1, 100, 0, 15, (3, 12), checksums(data[22:], 3, 12)),
    ]
    shown = [parts[0]._replace(offset=8_192), parts[1], parts[2]._replace(offset=4_096)]
    got = Parts(64, 0, 0, 0, 0, parts)
    seen = Parts(0, 3, 12, 10_000, 1_700_000_010_000, shown)
    return [
        frame(
            "lookup",
            Opcode.LOOKUP,
            pack_lookup([KEY, PARENT], 5_000),
            {"keys": [KEY.hex(), PARENT.hex()], "lease_ms": 5_000},
            handle=1,
            count=2,
            flags=DESCRIBE,
            deadline_ms=5,
        ),
        frame(
            "lookup answered",
            Opcode.LOOKUP,
            pack_found(found),
            found,
            flags=ends | DESCRIBE,
            count=2,
        ),
        frame(
            "lookup answered with places",
            Opcode.LOOKUP,
            pack_found(both) + places,
            both._replace(places=places),
            flags=ends | DESCRIBE | LOCATE,
            count=2,
        ),
        frame(
            "lookup answered by a replica that lags by 40 ms",
            Opcode.LOOKUP,
            pack_found(found),
            found,
            flags=ends | DESCRIBE,
            count=2,
            deadline_ms=40,
        ),
        frame(
            "get",
            Opcode.GET,
            pack_read(items, 7),
            ReadArgs(7, 0, items),
            handle=1,
            count=2,
        ),
        frame("get answered", Opcode.GET, pack_parts(got), got, data, flags=ends, count=3),
        frame(
            "view",
            Opcode.VIEW,
            pack_read(items[:1], 0, 10_000),
            ReadArgs(0, 10_000, items[:1]),
            handle=1,
            count=1,
        ),
        frame("view answered", Opcode.VIEW, pack_parts(seen), seen, flags=ends, count=3),
        frame(
            "release",
            Opcode.RELEASE,
            pack_release([ViewLease(3, 12)]),
            [ViewLease(3, 12)],
            count=1,
        ),
        frame(
            "report",
            Opcode.REPORT,
            pack_read(items),
            ReadArgs(0, 0, items),
            handle=1,
            count=2,
        ),
        frame(
            "report answered",
            Opcode.REPORT,
            pack_verdicts([True, False]),
            [True, False],
            flags=ends,
            count=2,
        ),
    ]


def _writes() -> list[dict[str, Any]]:
    ends = REPLY | LAST
    data = b"equal frames" + b"of two, " + b"lengths"
    items = [
        PutItem(KEY, PARENT, 3, 0, 0, 1, (6, 6), checksums(data[:12], 6, 6), size=12),
        PutItem(PARENT, KEY, 4, 0, 0, 1, (8, 7), checksums(data[12:], 8, 7), codec=1, size=15),
    ]
    staged = [items[0]._replace(offset=4_096)]
    blank = [items[0]._replace(frame_crc32c=bytes(8))]
    chosen = [items[0]._replace(if_group=99)]
    results = [
        PutResult(1, None, 1, 101, ("a",), 2),
        PutResult(3, None, 1, 0, (), 2),
        PutResult(4, NotOwnerError("another shard owns the slot", field="items[2]", limit="0")),
        PutResult(4, ArenaFullError("the arena is full", retry_after_s=0.25)),
    ]
    return [
        frame(
            "put",
            Opcode.PUT,
            pack_put(items, "engine-1"),
            PutArgs(IF_ABSENT, "engine-1", items, 27),
            data,
            handle=1,
            count=2,
        ),
        frame(
            "put if group",
            Opcode.PUT,
            pack_put(chosen, "engine-1", IF_GROUP),
            PutArgs(IF_GROUP, "engine-1", chosen, 12),
            data[:12],
            handle=1,
            count=1,
        ),
        frame(
            "put with a trailer",
            Opcode.PUT,
            pack_put(blank, "engine-1"),
            PutArgs(IF_ABSENT, "engine-1", blank, 12),
            data[:12] + items[0].frame_crc32c,
            flags=TRAILER,
            handle=1,
            count=1,
        ),
        frame(
            "put answered",
            Opcode.PUT,
            pack_results(results),
            results,
            flags=ends,
            count=4,
        ),
        frame("stage", Opcode.STAGE, pack_stage(1 << 20), 1 << 20),
        frame(
            "stage answered",
            Opcode.STAGE,
            pack_stage(1 << 20),
            1 << 20,
            flags=ends | FDS,
        ),
        frame(
            "commit",
            Opcode.COMMIT,
            pack_put(staged, "engine-1"),
            PutArgs(IF_ABSENT, "engine-1", staged, 12),
            handle=1,
            count=1,
        ),
    ]


def _others() -> list[dict[str, Any]]:
    error = ArenaFullError("the arena is full", field="arena", limit="1 GiB", retry_after_s=0.25)
    ends = REPLY | LAST
    return [
        frame("error", Opcode.ERROR, pack_error(error), error, flags=ends),
        frame("fatal", Opcode.ERROR, pack_error(error), error, flags=ends | FATAL),
        frame("ping", Opcode.PING, b"hello", {}),
        frame("cancel", Opcode.CANCEL, b"", {}),
    ]


def _calls() -> list[dict[str, Any]]:
    opening = CallOpen(Method.REPLICATE, "Bearer " + "p" * 16)
    call = Opcode.CALL
    return [
        frame("call", call, pack_call(*opening), opening, b"\x0a\x00", count=1),
        frame("call ended by the caller", call, b"", {}, flags=LAST),
        frame("call answered", call, b"", {}, b"\x08\x07", flags=REPLY, handle=1, count=1),
    ]


def _pulls() -> list[dict[str, Any]]:
    request = PullArgs("default", "llama", [PullItem(KEY, 9, 4), PullItem(PARENT, 9, 4)])
    ranges = [FileRange(3, 4_300, 4)]
    pull, last = Opcode.PULL, REPLY | LAST
    return [
        frame("pull", pull, pack_pull(request), request, count=2),
        frame("pull answered", pull, b"\0", {}, b"data", flags=REPLY, count=1),
        frame("pull answered with a miss", pull, b"\2", {}, flags=last, count=1),
        frame("pull file", Opcode.PULL_FILE, pack_file_pull(ranges), ranges, count=1),
        frame("pull file answered", Opcode.PULL_FILE, b"", {}, b"data", flags=last),
    ]


def _tallies() -> list[dict[str, Any]]:
    tally, opcode = Tally(8, 2, 4_096, 1, 512, {1: 3}), Opcode.TALLY
    supply = Tally(supply=dict(zip(SUPPLY_COUNTS, (700, 128, 256, 384, 64), strict=True)))
    return [
        frame("tally of an engine", opcode, pack_tally(supply), supply.supply, flags=SUPPLY),
        frame("tally", opcode, pack_tally(tally), tally.counts(), count=1),
        frame("tally answered", opcode, b"", {}, flags=REPLY | LAST),
    ]


if __name__ == "__main__":
    TARGET.write_text(json.dumps(vectors(), indent=1) + "\n", encoding="utf-8")
