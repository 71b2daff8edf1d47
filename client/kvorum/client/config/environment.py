"""Reads the connection of a client that was given no endpoints from `KVORUM_*` variables."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.client.config.settings import Tls
from kvorum.core import limits
from kvorum.core.config.bundle import Bundle, ClientIdentity
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import parse_addresses, parse_token
from kvorum.core.validation import check_name
from kvorum.system.files import read_bytes, read_text
from kvorum.system.machine_paths import ENGINE_BUNDLE, MOUNTED_BUNDLE

_LOG: Final = logging.getLogger(__name__)

LOCAL_PORT: Final = 7411
LOCAL_ENDPOINTS: Final = tuple(f"127.0.0.1:{LOCAL_PORT + zone}" for zone in range(3))
"""The members of `kvorum up`. One host has only the first."""

BUNDLE: Final = "KVORUM_BUNDLE"
ENDPOINTS: Final = "KVORUM_ENDPOINTS"
ZONE: Final = "KVORUM_ZONE"
HOST: Final = "KVORUM_HOST"
TOKEN: Final = "KVORUM_TOKEN"  # noqa: S105  # a variable's name
TOKEN_FILE: Final = "KVORUM_TOKEN_FILE"  # noqa: S105  # a variable's name
TLS_CA: Final = "KVORUM_TLS_CA"
TLS_CERT: Final = "KVORUM_TLS_CERT"
TLS_KEY: Final = "KVORUM_TLS_KEY"
CLUSTER: Final = "KVORUM_CLUSTER"
MOUNTED_TOKEN: Final = "kvorum.token"  # noqa: S105  # a file name
"""The key of a tenant's token in a Kubernetes Secret, and so its file in a pod."""


class ClientBundle(NamedTuple):
    """The bundle that `KVORUM_BUNDLE` names, or that is installed."""

    path: Path
    endpoints: tuple[str, ...]
    client: ClientIdentity

    def expiry(self) -> InvalidArgumentError | None:
        """Return an error if its certificate has expired."""
        if time.time() < self.client.expires_s:
            return None
        ended = time.strftime("%F %R", time.gmtime(self.client.expires_s))
        return InvalidArgumentError(
            f"the bundle's certificate expired at {ended} UTC",
            field=BUNDLE,
            hint="run `kvorum certs renew`, and replace the bundle",
        )


def complete(
    endpoints: str | Sequence[str] | None, token: str | Path | None, tls: Tls | None
) -> tuple[str | Sequence[str], str | Path | None, Tls | None]:
    """Return the arguments; without `endpoints`, the missing ones come from the environment.

    With `endpoints` no variable is read: they may hold the credentials of another cluster.
    Without any variable or credential, the cluster is the one on this machine.

    Raises:
        InvalidArgumentError: a variable is missing or invalid, or its file cannot be read.
    """
    if endpoints is not None:
        return endpoints, token, tls
    found = bundle()
    if not (found or token or tls or _token()):
        found = installed_bundle()
    if token is None:
        token = _token() or (found.path if found and found.client.token else mounted_token())
    if found and tls is None and (expiry := found.expiry()):
        _LOG.warning("%s", expiry)  # an engine starts anyway, and reads the new file later
    tls = tls or _tls_files(found)
    if listed := _variable(ENDPOINTS):
        return parse_addresses(listed, ENDPOINTS), token, tls
    if found:
        return found.endpoints, token, tls
    if token is not None or tls is not None:  # they may belong to another cluster
        raise InvalidArgumentError(
            f"credentials but no endpoints were given, and {ENDPOINTS} is not set",
            field=ENDPOINTS,
            limit="HOST:PORT,...",
        )
    return LOCAL_ENDPOINTS, None, None


def bundle() -> ClientBundle | None:
    """Return the bundle in the environment, if any; raises `InvalidArgumentError`."""
    text = _variable(BUNDLE)
    return _read_bundle(Path(text)) if text else None


def installed_bundle() -> ClientBundle | None:
    """Return this machine's bundle, if the user may read it and no variable names a cluster."""
    if names_cluster():
        return None
    readable = (path for path in (MOUNTED_BUNDLE, ENGINE_BUNDLE) if os.access(path, os.R_OK))
    return next(map(_read_bundle, readable), None)


def names_cluster() -> bool:
    """Return whether a variable has the addresses or the files of some cluster."""
    return any(map(_variable, (BUNDLE, ENDPOINTS, CLUSTER, TLS_CA, TLS_CERT, TLS_KEY)))


def _read_bundle(path: Path) -> ClientBundle:
    try:
        data = read_bytes(path, limits.PEM_FILE_BYTES_MAX, BUNDLE)
    except OSError as error:
        raise unreadable_file(BUNDLE, error) from None
    parsed = Bundle.parse(data, BUNDLE)
    return ClientBundle(path, parsed.endpoints, parsed.require_client(BUNDLE))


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


def mounted_token() -> Path | None:
    """Return the token file beside the environment's certificate or cluster file, if there is one.

    A variable cannot name it for all pods, because some have their own token, or none yet.
    """
    files = filter(None, map(_variable, (TLS_CERT, CLUSTER)))
    paths = (Path(file).parent / MOUNTED_TOKEN for file in files)
    return next((path for path in paths if os.access(path, os.R_OK)), None)


def _variable(name: str) -> str:
    return os.environ.get(name, "").strip()


def _token() -> str | Path | None:
    token = _variable(TOKEN)
    return token_file() or (parse_token(token, TOKEN) if token else None)


def tls_files() -> Tls | None:
    """Return the certificates in the environment, if any; raises `InvalidArgumentError`."""
    return _tls_files(bundle())


def _tls_files(found: ClientBundle | None) -> Tls | None:
    ca, cert, key = map(_pem_file, (TLS_CA, TLS_CERT, TLS_KEY))
    if (cert is None) is not (key is None):
        raise InvalidArgumentError(
            f"{TLS_CERT} and {TLS_KEY} must be set together",
            field=TLS_KEY if cert else TLS_CERT,
            limit="both, or neither",
        )
    if found:
        ca, cert, key = (file or found.path for file in (ca, cert, key))
    if not (ca or cert):
        return None
    tls = Tls.from_files(ca=ca, cert=cert, key=key)
    if defect := tls.current().defect():
        names = ", ".join(filter(_variable, (BUNDLE, TLS_CA, TLS_CERT, TLS_KEY)))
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
