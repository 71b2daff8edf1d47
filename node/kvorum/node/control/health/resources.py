"""Watches a node's disk, certificates, file descriptors and connections."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import time
from pathlib import Path
from typing import Final, NoReturn

from kvorum.core.parsing.values import split_address
from kvorum.core.status.conditions import CONDITIONS
from kvorum.node.config import NodeConfig
from kvorum.node.control.certificates import NodeCertificates
from kvorum.node.control.health import connections
from kvorum.node.control.rpc.interceptor import Admission
from kvorum.node.runtime.process import descriptor_limit
from kvorum.system import periodic

_LOG: Final = logging.getLogger(__name__)

DISK_FREE_BYTES_MIN: Final = 64 << 20
_DESCRIPTORS_FREE_MIN: Final = 16
_POLL_S: Final = 0.25
_REPORT_S: Final = 30.0
"""How long closing a connection is reported."""


class Resources:
    """The state of what a node needs from its host.

    Args:
        config: the node's settings.
        address: where its gRPC server listens.
        admission: knows the connections of peers and operators.
        certificates: None without TLS.
        state_folder: None for an edge, which writes nothing.

    Attributes:
        conditions: whether each of `CONDITIONS` that concerns the host holds.
    """

    def __init__(
        self,
        config: NodeConfig,
        address: str,
        admission: Admission,
        certificates: NodeCertificates | None,
        state_folder: Path | None = None,
    ) -> None:
        self.conditions: dict[str, bool] = {}
        self._config = config
        self._port = split_address(address)[1]
        self._admission = admission
        self._certificates = certificates
        self._state_folder = state_folder
        self._full_until_s = 0.0

    def not_ready(self) -> tuple[str, ...]:
        """Return the conditions that fail readiness. A node at its connection limit serves."""
        active = (name for name, holds in self.conditions.items() if holds)
        return tuple(CONDITIONS[name] for name in active if name != "connections_full")

    async def run(self, idle_poll_s: float = _POLL_S) -> NoReturn:
        """Poll until cancelled; at `idle_poll_s` while all is well and connections are few."""
        keep = int(connections.connections_max(self._config) * connections.KEPT_SHARE)
        while True:
            used = _open_descriptors()
            if used > keep:
                await self._close_idle(keep)
            expiry_s = {} if self._certificates is None else self._certificates.expiry_s()
            self.conditions = {
                "disk_low": self._is_disk_low(),
                "certificate_expired": any(at_s < time.time() for at_s in expiry_s.values()),
                "descriptors_low": descriptor_limit() - used < _DESCRIPTORS_FREE_MIN,
                "connections_full": time.monotonic() < self._full_until_s,
            }
            is_strained = 2 * used > keep or any(self.conditions.values())
            await periodic.tick(_POLL_S if is_strained else idle_poll_s)

    async def _close_idle(self, keep: int) -> None:
        protected = tuple(self._admission.protected)
        with contextlib.suppress(OSError):  # no descriptor is left to list them with
            if await asyncio.to_thread(connections.close_idle, self._port, keep, protected):
                if time.monotonic() >= self._full_until_s:
                    _LOG.warning("closing idle client connections: limit=%d", keep)
                self._full_until_s = time.monotonic() + _REPORT_S

    def _is_disk_low(self) -> bool:
        with contextlib.suppress(OSError):  # the log and the payload store report a failed disk
            if self._state_folder is not None:
                return shutil.disk_usage(self._state_folder).free < DISK_FREE_BYTES_MIN
        return False


def _open_descriptors() -> int:
    folder = connections.DESCRIPTORS  # a `Path` would double the time
    try:
        size = os.stat(folder).st_size  # noqa: PTH116
        return size or len(os.listdir(folder))  # noqa: PTH208  # before Linux 6.2
    except OSError as error:
        return descriptor_limit() if error.errno in (errno.EMFILE, errno.ENFILE) else 0
