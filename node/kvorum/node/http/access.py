"""Decides whether an HTTP request may use a route."""

from __future__ import annotations

import base64
import hmac
import logging
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvorum.core.errors import InvalidArgumentError, KvorumError
from kvorum.core.parsing.values import is_loopback_host, parse_token
from kvorum.node.config import NodeConfig
from kvorum.node.control.auth import Metadata, credentials
from kvorum.node.http.routes import Access, Request, Response
from kvorum.system.files import read_text
from kvorum.system.local_peers import Gate

_LOG: Final = logging.getLogger(__name__)

TOKEN_BYTES_MAX: Final = 4_096
_SCRAPER: Final = "prometheus"
"""The account of Prometheus's packages. A node without TLS has no metrics token to give it."""
_PROXY_HEADERS: Final = ("forwarded", "x-forwarded-for", "x-forwarded-proto", "x-real-ip")
_CHALLENGE: Final = (("www-authenticate", 'Basic realm="Kvorum", charset="UTF-8"'),)


class AccessPolicy:
    """Admits the owner and `allow_users` on loopback, and others that send a token.

    A caller on another machine must send it over an encrypted connection.

    Args:
        require_admin: raises a `KvorumError` unless the metadata carries an admin token.
        config: its `metrics_token_file` is read for each request, so the token can be rotated.

    Raises:
        InvalidArgumentError: the metrics token cannot be read.
    """

    def __init__(self, require_admin: Callable[[Metadata], None], config: NodeConfig) -> None:
        self._require_admin = require_admin
        self._metrics_token_file = config.metrics_token_file
        scrapers = config.allow_users if config.tls else f"{config.allow_users},{_SCRAPER}"
        self._gates = {Access.ADMIN: Gate(config.allow_users), Access.METRICS: Gate(scrapers)}
        if config.metrics_token_file:
            self._metrics_token()

    def refusal(
        self, access: Access, request: Request, connection: socket.socket, peer: str, *, tls: bool
    ) -> Response | None:
        """Return the response that refuses a request from the IP address `peer`, or None."""
        if access is Access.PUBLIC:
            return None
        local = is_loopback_host(peer.removeprefix("::ffff:"))
        if not (tls or local):
            return Response.text(f"{request.path} needs HTTPS and {access.value}", 403)
        token = _token(request)
        if token and self._accepts(access, token):
            return None
        text = f"{request.path} needs {access.value}, as a bearer token or a password"
        if local and _is_addressed_to_loopback(request):
            try:
                self._gates[access].check(connection)
            except KvorumError as error:
                text = f"{text}: {error}"
            else:
                return None
        return replace(Response.text(text, 401), headers=_CHALLENGE)

    def _accepts(self, access: Access, token: str) -> bool:
        if access is Access.METRICS and self._metrics_token_file:
            try:
                if hmac.compare_digest(token.encode(), self._metrics_token()):
                    return True
            except InvalidArgumentError as error:
                _LOG.warning("metrics token unavailable: %s", error)
        try:
            self._require_admin(credentials(token))
        except KvorumError:
            return False
        return True

    def _metrics_token(self) -> bytes:
        path, field = Path(self._metrics_token_file), "metrics_token_file"
        try:
            return parse_token(read_text(path, TOKEN_BYTES_MAX, field), field).encode()
        except OSError as error:
            raise InvalidArgumentError(
                f"cannot read {path}: {error.strerror}", field=field
            ) from error


def _is_addressed_to_loopback(request: Request) -> bool:
    """Whether the caller itself chose a loopback address.

    A local browser also connects from loopback when a web site resolves its own name to 127.0.0.1
    (DNS rebinding), and so does a local proxy for its remote callers.
    """
    if any(name in request.headers for name in _PROXY_HEADERS):
        return False
    host = request.headers.get("host", "").lower()
    name, colon, port = host.rpartition(":")
    return is_loopback_host((name if colon and port.isdigit() else host).strip("[]"))


def _token(request: Request) -> str:
    """Return the bearer token, or the password that a browser sends; empty if there is none."""
    scheme, _, value = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return value.strip()
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(value.strip(), validate=True).decode().partition(":")[2].strip()
        except ValueError:
            return ""
    return ""
