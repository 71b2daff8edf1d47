"""Reads text, TOML and JSON within limits on size and nesting depth.

The limits are checked first, because the parsers need quadratic time for deeply dotted keys and
overflow the stack on deep nesting. `read_bytes` is the only function in `kvorum.core` that does
I/O; only the edges of the program call it.
"""

from __future__ import annotations

import codecs
import json
import re
import tomllib
from pathlib import Path
from typing import Any, Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError, TooLargeError

_BOM: Final = "\ufeff"
# Closing quotes are optional, so that an unterminated string is scanned only once.
_STRING: Final = r'"(?:[^"\\\n]|\\.)*+"?'
_JSON_TOKEN: Final = re.compile(rf"{_STRING}|[\[\]{{}}]")
_TOML_TOKEN: Final = re.compile(
    r'"""(?:[^"\\]|\\[\s\S]|"(?!""))*+"{0,5}'
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    rf"|{_STRING}|'[^'\n]*+'?|#.*|[\[\]{{}}.,=\n]"
)


def read_bytes(path: Path, bytes_max: int, field: str) -> bytes:
    """Return the contents of a file or pipe, reading at most one byte more than `bytes_max`.

    Raises:
        OSError: the file cannot be read.
        TooLargeError: it is larger than `bytes_max`.
    """
    with path.open("rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise TooLargeError(f"{path} is too large", field=field, limit=f"{bytes_max} bytes")
    return data


def read_text(path: Path, bytes_max: int, field: str) -> str:
    """Return the text of a file, with Unix line endings and without a byte order mark.

    Raises:
        OSError: the file cannot be read.
        TooLargeError: it is larger than `bytes_max`.
        InvalidArgumentError: it is not text.
    """
    data = read_bytes(path, bytes_max, field)
    try:
        text = data.decode(encoding_of(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise InvalidArgumentError(
            f"{path} is not UTF-8 text: invalid byte in line {line}", field=field
        ) from None  # the cause holds the contents, which may be secret
    return text.replace("\r\n", "\n").replace("\r", "\n")


def encoding_of(start: bytes) -> str:
    """Return the codec of a text that begins with `start`: UTF-8, or UTF-16 if it is marked so."""
    is_utf16 = start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return "utf-16" if is_utf16 else "utf-8-sig"


def parse_toml(text: str, what: str, field: str) -> dict[str, Any]:
    """Parse TOML; `what` names the text in errors.

    Raises:
        InvalidArgumentError: it is malformed or nested deeper than `limits.DOCUMENT_DEPTH_MAX`.
    """
    _check_depth(_TOML_TOKEN, text, limits.DOCUMENT_DEPTH_MAX, what, field)
    try:
        return tomllib.loads(text.removeprefix(_BOM))
    except ValueError as error:  # also covers oversized integers
        raise InvalidArgumentError(
            f"{what} is not TOML: {error}", field=field, limit="TOML 1.0"
        ) from error


def parse_json(
    text: str, what: str, field: str, depth_max: int = limits.DOCUMENT_DEPTH_MAX
) -> object:
    """Parse JSON; `what` names the text in errors.

    Raises:
        InvalidArgumentError: it is malformed or nested deeper than `depth_max`.
    """
    _check_depth(_JSON_TOKEN, text, depth_max, what, field)
    try:
        return json.loads(text.removeprefix(_BOM))
    except ValueError as error:
        raise InvalidArgumentError(f"{what} is not JSON: {error}", field=field) from error


def _check_depth(tokens: re.Pattern[str], text: str, depth_max: int, what: str, field: str) -> None:
    """Limit the nesting of brackets and the parts of a dotted key, outside strings and comments."""
    brackets = dots = 0
    for match in tokens.finditer(text):
        char = text[match.start()]
        if char == ".":
            dots += 1
        elif char not in "\"'":
            dots = 0
            brackets += (char in "[{") - (char in "]}")
        if max(brackets, dots) > depth_max:
            line = text.count("\n", 0, match.start()) + 1
            raise InvalidArgumentError(
                f"{what} is nested too deeply in line {line}",
                field=field,
                limit=f"depth {depth_max}",
            )
