"""The TOML schema of the cluster file.

The tables check keys and types; the values built from them check ranges and relations. An unknown
key is an error, so a misspelt setting never silently takes its default.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

import msgspec

from kvorum.core import limits
from kvorum.core.config.codec_policy import CodecPolicy
from kvorum.core.errors import InvalidArgumentError, TooLargeError, shown
from kvorum.core.parsing.documents import parse_toml
from kvorum.core.parsing.values import parse_duration, parse_size
from kvorum.placement.tenancy import EVENTUAL

FORMAT: Final = 1

_TableT = TypeVar("_TableT", bound=msgspec.Struct)
_LOCATION: Final = re.compile(r" - at `\$\.(.+)`$")
_MISSING_KEY: Final = re.compile(r"missing required field `(.+)`")
_WRONG_TYPE: Final = re.compile(r"Expected `(\w+).*`, got `(.+)`")
_TOML_TYPES: Final = {
    "str": "a string",
    "int": "an integer",
    "float": "a float",
    "bool": "a boolean",
    "object": "a table",
    "array": "an array",
}


class _SlotRun(msgspec.Struct):
    count: int
    shard: int


class _Cluster(msgspec.Struct):
    name: str
    epoch: int
    slots: tuple[_SlotRun, ...] | None = None
    cross_zone_price: float = 0.0


class _Secrets(msgspec.Struct):
    key_secret: str
    peer_token: str
    admin_token: str


class _Member(msgspec.Struct):
    name: str
    zone: str
    shard: int
    address: str


class _Tenant(msgspec.Struct):
    name: str
    token_sha256: str


class _Namespace(msgspec.Struct):
    fingerprint: dict[str, object]
    tenant: str
    name: str
    replicas: int | None = None
    ttl_ms: int = 0
    idle_ttl_ms: int = 0
    quota_bytes: int = 0
    codec: str = CodecPolicy.RAW.value
    adaptive_ttl: bool = False
    tier: int = EVENTUAL
    at_writer: bool = False


class _Versioned(msgspec.Struct):
    format: int


class ClusterDocument(_Versioned):
    """The top-level table of a cluster file."""

    cluster: _Cluster
    secrets: _Secrets
    members: tuple[_Member, ...] = ()
    tenants: tuple[_Tenant, ...] = ()
    namespaces: tuple[_Namespace, ...] = ()


def parse_document(text: str) -> ClusterDocument:
    """Parse a cluster file and check it against the schema.

    Raises:
        InvalidArgumentError: invalid TOML, or a key is unknown, missing or of the wrong type.
        TooLargeError: the text is longer than `limits.CLUSTER_FILE_CHARS_MAX`.
    """
    if len(text) > limits.CLUSTER_FILE_CHARS_MAX:
        raise TooLargeError(
            f"cluster file too long: {len(text)} characters",
            field="cluster file",
            limit=f"{limits.CLUSTER_FILE_CHARS_MAX} characters",
        )
    values = parse_toml(text, "the cluster file", "cluster file")
    version = _convert(values, _Versioned).format
    if version != FORMAT:
        raise InvalidArgumentError(
            f"unsupported cluster file format {shown(version)}", field="format", limit=f"{FORMAT}"
        )
    _parse_units(values.get("namespaces"))
    document = _convert(values, ClusterDocument)
    _reject_unknown_keys(values, document, "")
    return document


def _parse_units(namespaces: object) -> None:
    """Replace text such as `quota_bytes = "8GiB"` and `ttl_ms = "1h"` with numbers."""
    for index, table in enumerate(namespaces if isinstance(namespaces, list) else ()):
        for key, text in table.items() if isinstance(table, dict) else ():
            # Without a unit, "500" could be seconds or milliseconds; it stays a type error.
            if not isinstance(text, str) or not text.rstrip()[-1:].isalpha():
                continue
            if key == "quota_bytes":
                table[key] = parse_size(text, f"namespaces[{index}].{key}")
            elif key in ("ttl_ms", "idle_ttl_ms"):
                seconds = parse_duration(text, f"namespaces[{index}].{key}")
                table[key] = max(round(seconds * 1_000), int(seconds > 0))


@contextmanager
def errors_at(path: str) -> Iterator[None]:
    """Make validation errors name their table: `member.zone` becomes `members[2].zone`."""
    try:
        yield
    except InvalidArgumentError as error:
        field = f"{path}.{error.field.partition('.')[2]}"
        raise type(error)(error.message, field=field, limit=error.limit, hint=error.hint) from error


def _convert(values: dict[str, Any], table: type[_TableT]) -> _TableT:
    try:
        return msgspec.convert(values, table)
    except msgspec.ValidationError as error:  # its message names types, never (secret) values
        reason, *location = _LOCATION.split(str(error))[:2]
        if missing := _MISSING_KEY.search(reason):
            location.append(missing[1])
            reason = "required key is missing"
        elif types := _WRONG_TYPE.search(reason):
            expected, actual = (_TOML_TYPES.get(name, name) for name in types.groups())
            reason = f"expected {expected}, got {actual}"
        field = re.sub(r"\[\d+\]$", "", ".".join(location))  # name a key, not an array element
        raise InvalidArgumentError(f"{field}: {reason}", field=field) from error


def _reject_unknown_keys(values: dict[str, Any], table: msgspec.Struct, prefix: str) -> None:
    """Unlike `forbid_unknown_fields`, this lists the valid keys and follows missing-key errors."""
    for key, value in values.items():
        path = prefix + key
        if key not in table.__struct_fields__:
            known = ", ".join(table.__struct_fields__)
            raise InvalidArgumentError(f"unknown key {path}", field=path, limit=f"one of {known}")
        child = getattr(table, key)
        if isinstance(child, msgspec.Struct):
            _reject_unknown_keys(value, child, f"{path}.")
        elif isinstance(child, tuple):
            for index, row in enumerate(child):
                _reject_unknown_keys(value[index], row, f"{path}[{index}].")
