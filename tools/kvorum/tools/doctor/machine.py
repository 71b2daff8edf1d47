"""The checks that need no cluster: certificates, the C module and the process's limits."""

from __future__ import annotations

import math
import resource
import time
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from kvorum import native
from kvorum.core.status.conditions import LOCKED_MEMORY_HINT
from kvorum.system import cgroups, native_module
from kvorum.system.tls_files import TlsMaterial
from kvorum.tools.text import format_size

_EXPIRY_WARNING_S: Final = 14 * 86_400
_DESCRIPTORS_BASE: Final = 128
_DESCRIPTORS_PER_NODE: Final = 16
_MEMORY_BYTES_MIN: Final = 512 << 20
_UNLIMITED: Final = 1 << 60
"""Version 1 of cgroups reports no limit as a huge number."""


class Finding(NamedTuple):
    """The result of one check. Only "fail" keeps a worker from using the cluster."""

    check: str
    status: Literal["ok", "warn", "fail"]
    detail: str
    remedy: str = ""


def finding(
    check: str, detail: str, *, passes: bool, remedy: str, is_fatal: bool = True
) -> Finding:
    """Return a finding that has the remedy only if it is needed."""
    if passes:
        return Finding(check, "ok", detail)
    return Finding(check, "fail" if is_fatal else "warn", detail, remedy)


def certificates(material: TlsMaterial) -> Iterator[Finding]:
    """Check that the files belong together and are within their validity period."""
    from cryptography import x509  # noqa: PLC0415  # slow to load

    if defect := material.defect():
        yield Finding("certificates", "fail", defect, "check --tls-ca, --tls-cert and --tls-key")
        return
    now_s = time.time()
    for name, pem in (("the CA", material.ca), ("the client certificate", material.cert)):
        if pem is None:
            continue
        found = x509.load_pem_x509_certificates(pem)
        one = max(found, key=lambda ca: ca.not_valid_after_utc) if pem is material.ca else found[0]
        start, end = one.not_valid_before_utc, one.not_valid_after_utc
        yield finding(
            "certificates",
            f"{name} is valid from {start:%F %R} to {end:%F %R} UTC",
            passes=start.timestamp() <= now_s < end.timestamp() - _EXPIRY_WARNING_S,
            remedy="check this host's clock, or replace it with `kvorum certs`",
            is_fatal=not start.timestamp() <= now_s < end.timestamp(),
        )


def limits(nodes: int) -> Iterator[Finding]:
    """Check the C module, and the limits that a worker started from this shell inherits."""
    yield finding(
        "C module",
        native.DESCRIPTION,
        passes=native.ENABLED,
        remedy=f"transfers are much slower without it: {native_module.REMEDY}",
        is_fatal=False,
    )
    files, needed = (
        _limit(resource.RLIMIT_NOFILE),
        _DESCRIPTORS_BASE + _DESCRIPTORS_PER_NODE * nodes,
    )
    yield finding(
        "descriptors",
        f"the limit is {files:.0f}, and one client needs about {needed}",
        passes=files >= needed,
        remedy="raise it with `ulimit -n`, or LimitNOFILE in systemd",
    )
    memory = min(*cgroups.memory_limits(), _limit(resource.RLIMIT_AS), math.inf)
    yield finding(
        "memory",
        _describe(memory),
        passes=memory >= _MEMORY_BYTES_MIN,
        remedy="raise the container's memory limit, or `ulimit -v`",
        is_fatal=False,
    )
    locked = _limit(resource.RLIMIT_MEMLOCK)
    note = "" if locked == math.inf else f"; {LOCKED_MEMORY_HINT}"
    yield Finding("locked memory", "ok", _describe(locked) + note)


def _limit(kind: int) -> float:
    soft, _ = resource.getrlimit(kind)
    return math.inf if soft == resource.RLIM_INFINITY else soft


def _describe(limit_bytes: float) -> str:
    return (
        "no limit" if limit_bytes >= _UNLIMITED else f"the limit is {format_size(int(limit_bytes))}"
    )
