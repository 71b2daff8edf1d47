"""Reads a log of OpenAI-style requests, one JSON value per line, as sequences of text sections."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import re
import zlib
from collections.abc import Iterator
from typing import Any, BinaryIO, Final, NamedTuple

from kvorum.core.errors import InvalidArgumentError, shown

LINE_CHARS_MAX: Final = 64 << 20
TOOL: Final = "tool definition"
PROMPT: Final = "prompt"
"""Roles of the sections that are not messages."""

PLACEHOLDER: Final = re.compile(r"\ufffc(media|token) (\w+)\n")
"""Stands in a section's text for an image, a file or a token id."""

_WRAPPERS: Final = ("body", "request")
_PROMPT_FIELDS: Final = frozenset({"messages", "prompt", "input"})
_CALL_FIELDS: Final = ("name", "tool_call_id", "tool_calls", "function_call", "refusal")


class Section(NamedTuple):
    """A tool definition or a message; `place` names it in the request, such as "messages[0]"."""

    role: str
    place: str
    text: str


class Request(NamedTuple):
    """A request's sections in prompt order. Only requests of equal `scope` share prefixes."""

    line: int
    model: str
    scope: int
    sections: list[Section]


class BadLine(NamedTuple):
    """A line that holds no request. Lines count from 1."""

    line: int
    reason: str


def read_log(file: BinaryIO) -> Iterator[Request | BadLine]:
    """Yield the requests of a seekable file from its start. It may be gzipped, in any UTF."""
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
        while line := text.readline(LINE_CHARS_MAX):
            number += 1
            if len(line) < LINE_CHARS_MAX:
                yield from _parse(number, line.strip("\ufeff\x1a \t\n,"))
                continue
            while line and not line.endswith("\n"):
                line = text.readline(LINE_CHARS_MAX)
            yield BadLine(number, f"longer than {LINE_CHARS_MAX} characters")
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        yield BadLine(number + 1, f"the rest of the file cannot be decompressed: {error}")
    finally:
        if text is not None and not text.closed:
            text.detach()  # the caller owns the file


def _parse(number: int, line: str) -> list[Request] | list[BadLine]:
    try:
        line.encode()
        value = json.loads(line, strict=False) if line.strip() else []
        records = value if isinstance(value, list) else [value]
        return [request for record in records for request in _requests(number, _body(record))]
    except UnicodeEncodeError:
        reason = "not valid UTF-8"
    except json.JSONDecodeError as error:
        reason = f"invalid JSON at column {error.colno}: {error.msg.removesuffix(' at')}"
    except InvalidArgumentError as error:
        reason = error.message
    except (RecursionError, ValueError):
        reason = "the JSON is nested too deeply, or has a number that is too long"
    return [BadLine(number, reason)]


def _body(record: object) -> dict[str, Any]:
    """Return the request body in a record, which may wrap it as an object or as JSON text."""
    if not isinstance(record, dict):
        raise _unexpected("the request", record, "an object")
    if any(record.get(name) is not None for name in _PROMPT_FIELDS):
        return record
    for name in _WRAPPERS:
        inner = record.get(name)
        if isinstance(inner, str) and inner.lstrip().startswith("{"):
            inner = json.loads(inner)
        if isinstance(inner, dict):
            return {"model": record.get("model"), **_body(inner)}
    raise InvalidArgumentError('no "messages", "prompt" or "input"')


def _requests(number: int, body: dict[str, Any]) -> Iterator[Request]:
    model = str(body.get("model") or "")
    scope = hash((model, str(body.get("cache_salt") or "")))
    head = [
        Section(TOOL, f"{name}[{at}]", _json(tool))
        for name in ("tools", "functions")
        for at, tool in enumerate(_list(body.get(name) or [], name))
    ]
    head += [
        Section("system", name, _content(body[name], name))
        for name in ("system", "instructions")
        if body.get(name)
    ]
    name = next(name for name in ("messages", "prompt", "input") if body.get(name) is not None)
    value = body[name]
    if value == []:
        raise InvalidArgumentError(f"{name} is empty")
    if name == "messages" or (name == "input" and _is_list_of(value, dict)):
        turns = [_message(one, f"{name}[{at}]") for at, one in enumerate(_list(value, name))]
        yield Request(number, model, scope, head + turns)
        return
    for prompt in value if _is_list_of(value, str | list) else [value]:
        if _is_list_of(prompt, int):
            text = "".join(f"\ufffctoken {token}\n" for token in prompt)
        else:
            text = _content(prompt, name)
        yield Request(number, model, scope, [*head, Section(PROMPT, name, text)])


def _message(message: object, place: str) -> Section:
    if not isinstance(message, dict):
        raise _unexpected(place, message, "an object")
    role = message.get("role")
    if role is None and "type" in message:  # a call or its result in the Responses API
        return Section(str(message["type"]), place, _json(message))
    if not isinstance(role, str):
        raise _unexpected(f"{place}.role", role, "a string")
    text = _content(message.get("content"), f"{place}.content")
    extras = [_json(message[name]) for name in _CALL_FIELDS if message.get(name)]
    return Section(role.strip().lower(), place, "\n".join([text, *extras]))


def _content(content: object, place: str) -> str:
    """Return the text of a string, a part or a list of parts."""
    if content is None or isinstance(content, str):
        return content or ""
    if isinstance(content, list):
        return "\n".join(_content(part, f"{place}[{at}]") for at, part in enumerate(content))
    if not isinstance(content, dict):
        raise _unexpected(place, content, "a string or a list of parts")
    if isinstance(content.get("text"), str) or content.get("type") == "text":
        return _content(content.get("text"), f"{place}.text")
    if not re.search("image|audio|video|file|document", str(content.get("type", [*content]))):
        return _json(content)
    digest = hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
    return f"\ufffcmedia {digest[:16]}\n"


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _is_list_of(value: object, kind: Any) -> bool:  # noqa: ANN401  # a type or a union
    return isinstance(value, list) and all(isinstance(one, kind) for one in value)


def _list(value: object, place: str) -> list[object]:
    if not isinstance(value, list):
        raise _unexpected(place, value, "a list")
    return value


def _unexpected(place: str, value: object, expected: str) -> InvalidArgumentError:
    found = "missing" if value is None else shown(value)
    return InvalidArgumentError(f"{place} is {found}, expected {expected}")
