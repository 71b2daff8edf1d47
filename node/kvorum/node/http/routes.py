"""Requests, responses and the entries of the route table."""

from __future__ import annotations

import enum
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Self


class Access(enum.Enum):
    """The credentials that a route needs, unless the caller is an admitted local user."""

    PUBLIC = "no token"
    METRICS = "the metrics token or the admin token"
    ADMIN = "the admin token"


@dataclass(frozen=True, slots=True)
class Request:
    """A GET or HEAD request. Header names are in lower case."""

    path: str
    query: Mapping[str, str] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True, slots=True)
class Response:
    """A complete response."""

    status: int
    body: bytes
    content_type: str
    headers: tuple[tuple[str, str], ...] = ()

    @classmethod
    def text(cls, text: str, status: int = 200) -> Self:
        """Return a plain-text response."""
        return cls(status, f"{text}\n".encode(), "text/plain; charset=utf-8")

    @classmethod
    def json(cls, value: object, status: int = 200) -> Self:
        """Return a JSON response."""
        return cls(status, json.dumps(value, allow_nan=False).encode(), "application/json")


@dataclass(frozen=True, slots=True)
class Route:
    """The handler of one path. A `KvorumError` that it raises becomes status 503."""

    handle: Callable[[Request], Awaitable[Response]]
    access: Access
