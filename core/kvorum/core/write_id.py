"""The ID with which a client can find out whether a strong-tier write was applied."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from kvorum.core.errors import InvalidArgumentError, shown

WRITE_ID_FIELD: Final = "write_id"
_TEXT: Final = re.compile(r"write:([0-9a-f]{32}):([0-9]{1,18}):([0-9]{1,18})")


class WriteId(NamedTuple):
    """Identifies one request.

    Attributes:
        client: 32 random hexadecimal digits.
        sequence: the request's number, from 1.
        lowest: the lowest number that the client may still resolve.
    """

    client: str
    sequence: int
    lowest: int

    def __str__(self) -> str:
        return f"write:{self.client}:{self.sequence}:{self.lowest}"


def is_write_id(text: str) -> bool:
    """Return whether `text` has the form of a write ID."""
    return _TEXT.fullmatch(text) is not None


def parse_write_id(text: str) -> WriteId:
    """Parse a write ID, or raise `InvalidArgumentError`."""
    match = _TEXT.fullmatch(text)
    if match is None or not 1 <= int(match[3]) <= int(match[2]):
        raise InvalidArgumentError(
            f"invalid write ID {shown(text)}",
            field=WRITE_ID_FIELD,
            limit="write:CLIENT:SEQUENCE:LOWEST, with 1 <= LOWEST <= SEQUENCE",
        )
    return WriteId(match[1], int(match[2]), int(match[3]))
