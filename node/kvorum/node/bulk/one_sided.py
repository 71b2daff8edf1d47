"""Opens the arena and the lease board to one-sided reads through a transport plug-in.

Imported only if the node has such a transport. A failure is logged, and clients then use `GET`.
"""

from __future__ import annotations

import logging
import time
from typing import Final

from kvorum.core.errors import TooLargeError
from kvorum.core.status.conditions import LOCKED_MEMORY_HINT
from kvorum.node.ipc.data_settings import OneSidedAccess
from kvorum.offload import transports
from kvorum.offload.plugin_thread import PluginThread
from kvorum.offload.transports.protocol import CONNECTION_DATA_BYTES_MAX

_LOG: Final = logging.getLogger(__name__)

REGISTER_S: Final = 120.0
"""RDMA registration pins every page of the arena."""
CLOSE_S: Final = 5.0


class ArenaRegistration:
    """The node's side of the transport `name`. Both methods block for a limited time.

    Attributes:
        access: what clients need to connect; None unless the memory is registered.
    """

    def __init__(self, name: str) -> None:
        self.access: OneSidedAccess | None = None
        self._name = name
        self._thread = PluginThread(name)
        self._registration: transports.Registration | None = None

    def open(self, arena: memoryview, board: memoryview, *, loopback: bool) -> None:
        """Load the transport and register the memory."""

        def register() -> bytes:
            regions = [arena.toreadonly(), board.cast("B").toreadonly()]
            self._registration = transports.load(self._name).register(regions, loopback=loopback)
            if self._thread.is_closed:  # it took too long
                self._deregister()
            return bytes(self._registration.connection_data)

        try:
            data = self._thread.call(register, time.monotonic() + REGISTER_S)
            _check_size(data)
        except Exception as error:  # noqa: BLE001  # whatever a plug-in raises
            message = "one-sided reads are off: transport=%s: %s; %s"
            _LOG.warning(message, self._name, error, LOCKED_MEMORY_HINT)
            self.close()
            return
        self.access = OneSidedAccess(self._name, data, arena.nbytes, len(board))
        _LOG.info("one-sided reads are on: transport=%s", self._name)

    def close(self) -> None:
        """End remote access. Idempotent."""
        self.access = None
        try:
            if self._registration is not None and not self._thread.is_closed:
                self._thread.call(self._deregister, time.monotonic() + CLOSE_S)
        except Exception:  # noqa: BLE001  # whatever a plug-in raises
            _LOG.exception("the arena may still be readable: transport=%s", self._name)
        self._thread.close()

    def _deregister(self) -> None:
        if self._registration is not None:
            self._registration.close()


def _check_size(data: bytes) -> None:
    if len(data) > CONNECTION_DATA_BYTES_MAX:
        raise TooLargeError(
            f"the connection data has {len(data)} bytes",
            field="connection_data",
            limit=f"{CONNECTION_DATA_BYTES_MAX} bytes",
        )
