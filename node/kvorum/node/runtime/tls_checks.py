"""Checks a node's certificate by handshaking with it in memory, as a peer would.

This needs only `ssl`, so both of the node's processes apply the same rules to a new certificate.
"""

from __future__ import annotations

import contextlib
import functools
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from kvorum.system.tls_files import TlsFiles, TlsMaterial

CHAIN: Final = "(chain)"
"""The key in `problems` for everything except names."""

_NO_CHECK_TIME: Final = ssl.VerifyFlags(0x200000)  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME
_FLIGHTS_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class Validity:
    """The validity period of a certificate, as Unix times."""

    not_before_s: float
    not_after_s: float


def node_files(cert: str, key: str, ca: str, names: Sequence[str]) -> TlsFiles:
    """Return files that refuse a replacement with a problem that the one in use does not have.

    So a certificate of a new CA is adopted only together with a bundle that has that CA, and the
    certificate of another node never is.

    Raises:
        OSError, TooLargeError: see `TlsFiles`.
    """

    def veto(old: TlsMaterial, new: TlsMaterial) -> str | None:
        known = problems(old, names)
        return next((text for key, text in problems(new, names).items() if key not in known), None)

    return TlsFiles({"cert": cert, "key": key, "ca": ca}, veto)


def problems(material: TlsMaterial, names: Sequence[str]) -> dict[str, str]:
    """Return why peers would reject well-formed material, by missing name or `CHAIN`."""
    return dict(_problems(material, tuple(names)))


@functools.lru_cache(maxsize=2)
def _problems(material: TlsMaterial, names: tuple[str, ...]) -> dict[str, str]:
    # Loading a key can take tens of milliseconds, so the contexts are reused.
    server, trusting = material.context(server_side=True, any_strength=True), _trusting(material)
    found = {}
    try:
        _handshake(server, material.context(any_strength=True), None)
    except ssl.SSLError as error:
        found[CHAIN] = (
            "the certificate does not verify against the CA bundle as both a server and a client: "
            f"{getattr(error, 'verify_message', None) or error.reason}"
        )
    described = _describe(server, trusting)
    listed = ", ".join(value for _, value in described.get("subjectAltName", ())) or "none"
    for name in names if described else ():
        try:
            _handshake(server, trusting, name, mutual=False)
        except ssl.SSLError:
            found[name] = f"the certificate lacks the name {name} (its alternative names: {listed})"
        except ValueError:
            continue  # not a DNS name, such as "a..b": only gRPC can compare it
    return found


def validities(material: TlsMaterial) -> dict[str, Validity]:
    """Return the validity of the "certificate" and of its "ca", where they can be determined."""
    server = material.context(server_side=True, any_strength=True)
    leaf = _describe(server, _trusting(material))
    bundle: list[dict[str, Any]] = [*server.get_ca_certs()]
    issuers = [one for one in bundle if one["subject"] == leaf.get("issuer")] or bundle
    found = {"certificate": _validity(leaf)} if leaf else {}
    if issuers:
        found["ca"] = max(map(_validity, issuers), key=lambda one: one.not_after_s)
    return found


def _validity(described: dict[str, Any]) -> Validity:
    return Validity(*(ssl.cert_time_to_seconds(described[at]) for at in ("notBefore", "notAfter")))


def _describe(server: ssl.SSLContext, trusting: ssl.SSLContext) -> dict[str, Any]:
    """Return the fields of the certificate; none if it cannot serve at all."""
    try:
        return _handshake(server, trusting, None, mutual=False)
    except ssl.SSLError:
        return {}


def _trusting(material: TlsMaterial) -> ssl.SSLContext:
    """Return a client context that accepts the certificate, whatever its issuer and dates."""
    context = TlsMaterial(ca=material.cert).context(any_strength=True)
    context.verify_flags |= _NO_CHECK_TIME
    return context


def _handshake(
    server: ssl.SSLContext, caller: ssl.SSLContext, name: str | None, *, mutual: bool = True
) -> dict[str, Any]:
    """Connect `caller` to `server` in memory, and return the server's certificate."""
    server.verify_mode = ssl.CERT_REQUIRED if mutual else ssl.CERT_NONE
    caller.check_hostname = name is not None
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = (caller.wrap_bio(down, up, server_hostname=name), server.wrap_bio(up, down, True))
    for end in ends * _FLIGHTS_MAX:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return dict(ends[0].getpeercert() or {})
