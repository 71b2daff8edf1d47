"""Parses TOML and JSON within a limit on the nesting depth.

The limit is checked first, because the parsers need quadratic time for deeply dotted keys and
overflow the stack on deep nesting.
"""

from __future__ import annotations

import json
import re
import tomllib
from typing import Any, Final

from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError

_BOM: Final = "\ufeff"
# Closing quotes are optional, so that an unterminated string is scanned only once.
_STRING: Final = r'"(?:[^"\\\n]|\\.)*+"?'
_JSON_TOKEN: Final = re.compile(rf"{_STRING}|[\[\]{{}}]")
_TOML_TOKEN: Final = re.compile(
    r'"""(?:[^"\\]|\\[\s\S]|"(?!""))*+"{0,5}'
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    rf"|{_STRING}|'[^'\n]*+'?|#.*|[\[\]{{}}.,=\n]"
)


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
