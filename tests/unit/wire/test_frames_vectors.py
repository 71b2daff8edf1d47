"""The vectors of `tests/vectors/wire.json`, as a foreign implementation would test against them."""

from __future__ import annotations

import importlib.util
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvorum.wire.frames import header as header_module
from kvorum.wire.frames.calls import parse_call
from kvorum.wire.frames.errors import parse_error
from kvorum.wire.frames.header import HEADER_BYTES, MODE, Header, Opcode, check_body, parse_header
from kvorum.wire.frames.lookups import parse_lookup
from kvorum.wire.frames.pulls import parse_file_pull, parse_pull
from kvorum.wire.frames.reads import parse_parts, parse_read
from kvorum.wire.frames.session import (
    parse_auth,
    parse_open,
    parse_release,
    parse_stage,
    parse_welcome,
)
from kvorum.wire.frames.tallies import parse_tally
from kvorum.wire.frames.writes import parse_put, parse_results
from tests.unit.wire.packing import parse_found, parse_verdicts

FOLDER = Path(__file__).parents[2] / "vectors"
VECTORS: list[dict[str, Any]] = json.loads((FOLDER / "wire.json").read_text(encoding="utf-8"))
DOCUMENT = (Path(__file__).parents[3] / "docs/reference/wire.md").read_text(encoding="utf-8")

PARSERS: dict[str, Callable[[Header, bytes], Any]] = {
    "auth": lambda _, body: parse_auth(body),
    "auth answered": lambda _, body: parse_welcome(body),
    "open": lambda _, body: parse_open(body),
    "lookup": lambda h, body: dict(zip(("keys", "lease_ms"), parse_lookup(h, body), strict=True)),
    "lookup answered": parse_found,
    "lookup answered with places": parse_found,
    "lookup answered by a replica that lags by 40 ms": parse_found,
    "get": parse_read,
    "get answered": parse_parts,
    "view": parse_read,
    "view answered": parse_parts,
    "release": parse_release,
    "report": parse_read,
    "report answered": parse_verdicts,
    "put": parse_put,
    "put if group": parse_put,
    "put with a trailer": parse_put,
    "put answered": parse_results,
    "stage": lambda _, body: parse_stage(body),
    "stage answered": lambda _, body: parse_stage(body),
    "commit": parse_put,
    "call": lambda _, body: parse_call(body),
    "pull": parse_pull,
    "pull file": parse_file_pull,
    "tally": lambda header, body: parse_tally(header, body).counts(),
    "tally of an engine": lambda header, body: parse_tally(header, body).supply,
    "error": lambda _, body: parse_error(body),
    "fatal": lambda _, body: parse_error(body),
}


def maker() -> Any:
    spec = importlib.util.spec_from_file_location("make_wire", FOLDER / "make_wire.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_vector_frame_parses_to_its_listed_fields(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["frame"])
    header = parse_header(data)
    assert header._asdict() == vector["header"]
    end = HEADER_BYTES + header.body_bytes
    body = data[HEADER_BYTES:end]
    check_body(header, body)
    assert data[end:].hex() == vector["payload"]
    assert len(data) == end + header.payload_bytes
    parse = PARSERS.get(vector["name"])
    plain = maker().plain
    fields = {} if parse is None else parse(header, body)
    shown = {k: plain(v) for k, v in fields.items()} if isinstance(fields, dict) else plain(fields)
    assert shown == vector["fields"]


def test_packers_reproduce_the_vectors() -> None:
    assert json.loads(json.dumps(maker().vectors())) == VECTORS


def test_every_opcode_has_a_vector_and_is_documented() -> None:
    assert {vector["header"]["opcode"] for vector in VECTORS} == set(Opcode)
    for opcode in Opcode:
        assert f"| `{opcode.name}` | {opcode.value} |" in DOCUMENT
    for bit in (1 << at for at in range(16) if not 1 << at & MODE):
        names = [name for name, value in vars(header_module).items() if value == bit]
        assert any(f"| `{name}` | {bit} |" in DOCUMENT for name in names), names
