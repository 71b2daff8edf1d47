"""Reads the connection of a client that was given no endpoints from `KVORUM_*` variables."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvorum.client.settings import Tls
from kvorum.core import limits
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.documents import read_bytes, read_text
from kvorum.core.parsing.values import parse_addresses, parse_token
from kvorum.core.validation import check_name

ENDPOINTS: Final = "KVORUM_ENDPOINTS"
ZONE: Final = "KVORUM_ZONE"
HOST: Final = "KVORUM_HOST"
TOKEN: Final = "KVORUM_TOKEN"  # noqa: S105  # a variable's name
TOKEN_FILE: Final = "KVORUM_TOKEN_FILE"  # noqa: S105  # a variable's name
TLS_CA: Final = "KVORUM_TLS_CA"
TLS_CERT: Final = "KVORUM_TLS_CERT"
TLS_KEY: Final = "KVORUM_TLS_KEY"


def complete(
    endpoints: str | Sequence[str] | None, token: str | Path | None, tls: Tls | None
) -> tuple[str | Sequence[str], str | Path | None, Tls | None]:
    """Return the arguments; without `endpoints`, the missing ones come from the environment.

    With `endpoints` no variable is read: they may hold the credentials of another cluster.

    Raises:
        InvalidArgumentError: a variable is missing or invalid, or its file cannot be read.
    """
    if endpoints is not None:
        return endpoints, token, tls
    if not (listed := _variable(ENDPOINTS)):
        raise InvalidArgumentError(
            f"no endpoints were given and {ENDPOINTS} is not set",
            field=ENDPOINTS,
            limit="HOST:PORT,...",
        )
    endpoints = parse_addresses(listed, ENDPOINTS)
    return endpoints, _token() if token is None else token, tls or tls_files()


def preferred_zone() -> str | None:
    """Return the zone in the environment, if any; raises `InvalidArgumentError`."""
    zone = _variable(ZONE)
    return check_name(zone, ZONE) if zone else None


def preferred_host() -> str:
    """Return the name of the host node in the environment; empty for none."""
    return _variable(HOST)[: limits.NAME_CHARS_MAX]


def token_file() -> Path | None:
    """Return the token file in the environment, if any; raises `InvalidArgumentError`."""
    if not (file := _variable(TOKEN_FILE)):
        return None
    if _variable(TOKEN):
        raise InvalidArgumentError(
            f"both {TOKEN} and {TOKEN_FILE} are set", field=TOKEN_FILE, limit="one of them"
        )
    try:
        parse_token(read_text(Path(file), limits.SETTINGS_FILE_BYTES_MAX, TOKEN_FILE), TOKEN_FILE)
    except OSError as error:
        raise unreadable_file(TOKEN_FILE, error) from None
    return Path(file)


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def _token() -> str | Path | None:
    token = _variable(TOKEN)
    return token_file() or (parse_token(token, TOKEN) if token else None)


def tls_files() -> Tls | None:
    """Return the certificates in the environment, if any; raises `InvalidArgumentError`."""
    ca, cert, key = map(_pem_file, (TLS_CA, TLS_CERT, TLS_KEY))
    if (cert is None) is not (key is None):
        raise InvalidArgumentError(
            f"{TLS_CERT} and {TLS_KEY} must be set together",
            field=TLS_KEY if cert else TLS_CERT,
            limit="both, or neither",
        )
    if not (ca or cert):
        return None
    tls = Tls.from_files(ca=ca, cert=cert, key=key)
    if defect := tls.current().defect():
        names = ", ".join(name for name in (TLS_CA, TLS_CERT, TLS_KEY) if _variable(name))
        raise InvalidArgumentError(f"invalid TLS files: {defect}", field=names)
    return tls


def _pem_file(name: str) -> Path | None:
    """Return the file that a variable names, after checking that it can be read."""
    if not (text := _variable(name)):
        return None
    path = Path(text)
    try:
        if not path.is_fifo():  # a pipe can be read only once
            read_bytes(path, limits.PEM_FILE_BYTES_MAX, name)
    except OSError as error:
        raise unreadable_file(name, error) from None
    return path


def unreadable_file(name: str, error: OSError) -> InvalidArgumentError:
    """Return an error without the path, in case the variable or option holds the secret itself."""
    return InvalidArgumentError(
        f"cannot read the file in {name}: {error.strerror}", field=name, limit="the path of a file"
    )
