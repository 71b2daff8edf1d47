"""Reads the records of a request log: JSON Lines, JSON that spans lines, CSV, or a directory."""

from __future__ import annotations

import csv
import gzip
import io
import json
import re
import zlib
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, TextIO, TypeAlias

from kvorum.client.prompts.analysis.agent_traces import is_session, parse_session
from kvorum.client.prompts.analysis.block_hashes import (
    HashedRequest,
    infer_id_tokens,
    with_id_tokens,
)
from kvorum.client.prompts.analysis.requests import Request, parse_requests, records_of
from kvorum.core.errors import InvalidArgumentError

LINE_CHARS_MAX: Final = 64 << 20
_READ_CHARS: Final = 1 << 20
_PADDING: Final = "\ufeff\x1a \t\n,"
_OPENING: Final = re.compile(r'\[\s*(\{|$)|\{$|\{.*\}\{"')
"""Starts JSON that spans lines, or files that had no last line break and were concatenated."""
_LOG_NAME: Final = re.compile(r"[^.].*\.(jsonl?|ndjson|csv)(\.gz)?", re.IGNORECASE)
_BETWEEN_RECORDS: Final = re.compile(r"[\s,\[\]\ufeff\x1a]*")
_CSV_HEADER: Final = re.compile(
    r'(?=.*\b(?:proxy_server_request|messages|hash_ids)\b)[\w" .-]+([,;\t])[\w" .,;\t-]*',
    re.IGNORECASE,
)
_HEADER_CHARS_MAX: Final = 4_096
_SAMPLE_ENTRIES: Final = 1_000
"""Entries from which a trace's tokens per id are inferred."""
_DECODER: Final = json.JSONDecoder(strict=False)
_ERRORS: Final = (InvalidArgumentError, RecursionError, ValueError)


class BadLine(NamedTuple):
    """A line that holds no request. Lines count from 1."""

    line: int
    reason: str


Entry: TypeAlias = Request | HashedRequest | BadLine


def read_log(source: BinaryIO | Path) -> Iterator[Entry]:
    """Yield the requests of a seekable file from its start, or of the files in a directory.

    A file may be gzipped, and in any UTF.

    Raises:
        InvalidArgumentError: the directory has no log, or one that cannot be read.
    """
    return _read_directory(source) if isinstance(source, Path) else _read_sized(source)


def _read_directory(directory: Path) -> Iterator[Entry]:
    path = directory
    try:
        paths = [one for one in sorted(directory.iterdir()) if _LOG_NAME.fullmatch(one.name)]
        if not (paths := list(filter(Path.is_file, paths))):
            raise InvalidArgumentError(
                f"{directory} has no log",
                field="log",
                hint="expected files named *.json, *.jsonl, *.ndjson or *.csv, with or without .gz",
            )
        for path in paths:
            with path.open("rb") as file:
                for entry in _read_sized(file):
                    if isinstance(entry, BadLine):
                        yield BadLine(entry.line, f"in {path.name}: {entry.reason}")
                    else:
                        yield entry
    except OSError as error:
        message = f"cannot read {path}: {error.strerror or error}"
        raise InvalidArgumentError(message, field="log") from error


def _read_sized(file: BinaryIO) -> Iterator[Entry]:
    """Read a file, and give each request of a trace its tokens per id."""
    entries, id_tokens = _read_file(file), 0
    for entry in entries:
        batch = [entry]
        if isinstance(entry, HashedRequest) and not (id_tokens or entry.id_tokens):
            batch += islice(entries, _SAMPLE_ENTRIES)
            id_tokens = infer_id_tokens([one for one in batch if isinstance(one, HashedRequest)])
        for one in batch:
            yield _sized(one, id_tokens) if isinstance(one, HashedRequest) else one


def _sized(request: HashedRequest, id_tokens: int) -> Entry:
    try:
        return with_id_tokens(request, id_tokens)
    except InvalidArgumentError as error:
        return BadLine(request.line, error.message)


def _read_file(file: BinaryIO) -> Iterator[Entry]:
    file.seek(0)
    is_gzip = file.read(2) == b"\x1f\x8b"
    file.seek(0)
    data: Any = gzip.GzipFile(fileobj=file, mode="rb") if is_gzip else file
    number, text = 0, None
    try:
        encoding = json.detect_encoding(data.read(4))
        data.seek(0)
        errors = "surrogateescape" if encoding.startswith("utf-8") else "replace"
        text = io.TextIOWrapper(data, encoding, errors)
        for entry in _read_lines(text):
            number = entry.line
            yield entry
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        yield BadLine(number + 1, f"the rest of the file cannot be decompressed: {error}")
    finally:
        if text is not None and not text.closed:
            text.detach()  # the caller owns the file


def _read_lines(text: TextIO) -> Iterator[Entry]:
    number, is_first = 0, True
    while line := text.readline(LINE_CHARS_MAX):
        number += 1
        if not (stripped := line.strip(_PADDING)):
            continue
        try:
            value = _decode_line(stripped, is_cut=len(line) >= LINE_CHARS_MAX)
        except _ERRORS as error:
            if is_first and _OPENING.match(stripped):
                yield from _read_stream(text, line, number)
                return
            if is_first and (header := _CSV_HEADER.fullmatch(stripped[:_HEADER_CHARS_MAX])):
                yield from _read_csv(text, stripped, header[1], number)
                return
            while line and not line.endswith("\n"):
                line = text.readline(LINE_CHARS_MAX)
            yield BadLine(number, _reason(error))
        else:
            is_first = False
            yield from _entries(number, value)


def _decode_line(line: str, *, is_cut: bool) -> object:
    if is_cut:
        raise InvalidArgumentError(f"longer than {LINE_CHARS_MAX} characters")
    line.encode()
    return _DECODER.decode(line)


def _read_stream(text: TextIO, buffer: str, number: int) -> Iterator[Entry]:
    """Read records that follow each other or are in arrays, whatever their line breaks."""
    at = 0
    while True:
        start = gap.end() if (gap := _BETWEEN_RECORDS.match(buffer, at)) else at
        number, at = number + buffer.count("\n", at, start), start
        try:
            value, end = _DECODER.raw_decode(buffer, at)
            buffer[at:end].encode()
        except _ERRORS as error:
            rest = buffer[at:]
            if len(rest) < LINE_CHARS_MAX and (more := text.read(max(len(rest), _READ_CHARS))):
                buffer, at = rest + more, 0
                continue
            if rest:
                yield BadLine(number, f"the file is not read from here on: {_reason(error)}")
            return
        yield from _entries(number, value)
        number, at = number + buffer.count("\n", at, end), end


def _read_csv(text: TextIO, header: str, delimiter: str, number: int) -> Iterator[Entry]:
    """Read the rows below the header in line `number`, as a database exports them."""
    names = [name.strip('" ').lower() for name in header.split(delimiter)]
    # The limit is one for the whole process, and its default is shorter than many prompts.
    csv.field_size_limit(max(csv.field_size_limit(), LINE_CHARS_MAX))
    lines = iter(lambda: text.readline(LINE_CHARS_MAX), "")
    rows = csv.reader(lines, delimiter=delimiter, skipinitialspace=True)
    line = number + 1
    try:
        for row in rows:
            if any(row):
                cells = zip(names, row, strict=False)
                yield from _entries(line, {name: cell or None for name, cell in cells})
            line = number + rows.line_num + 1
    except csv.Error as error:
        yield BadLine(line, f"the file is not read from here on: {error}")


def _entries(number: int, value: object) -> Iterator[Entry]:
    for record in records_of(value):
        try:
            if is_session(record):
                for one in parse_session(number, record):
                    yield one if isinstance(one, HashedRequest) else BadLine(number, one.message)
            else:
                yield from parse_requests(number, record)
        except _ERRORS as error:
            yield BadLine(number, _reason(error))


def _reason(error: Exception) -> str:
    if isinstance(error, UnicodeEncodeError):
        return "not valid UTF-8"
    if isinstance(error, json.JSONDecodeError):
        return f"invalid JSON at column {error.colno}: {error.msg.removesuffix(' at')}"
    if isinstance(error, InvalidArgumentError):
        return error.message
    return "the JSON is nested too deeply, or has a number that is too long"
