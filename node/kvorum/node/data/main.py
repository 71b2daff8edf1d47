"""Entry point of the data process.

It exits when the control process closes the IPC connection, and the kernel kills it if that process
dies. Termination signals are ignored, so that the control process can drain first.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import signal
import socket
import sys
import time
from collections.abc import Sequence
from typing import Final, cast

import numpy.ma  # noqa: F401  # otherwise the first `np.unique` imports it, a 15 ms stall

from kvorum.core.errors import InternalError, KvorumError
from kvorum.node.data.process import DataProcess
from kvorum.node.ipc.codec import ERROR, frame, receive_frame
from kvorum.node.ipc.data_settings import DataSettings
from kvorum.node.ipc.messages import NUMBERS, Boot, MessageKind, request_codec
from kvorum.node.runtime.arena import Arena
from kvorum.node.runtime.clock import Clock
from kvorum.node.runtime.logs import use_json_logs
from kvorum.node.runtime.process import freeze_gc, run

_LOG: Final = logging.getLogger(__name__)

BOOT_S: Final = 60.0
"""Timeout for the `Boot` request."""

LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"

_PR_SET_PDEATHSIG: Final = 1
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def main(arguments: Sequence[str]) -> int:
    """Serve until the IPC connection closes; return the exit status.

    `arguments` are the descriptors of the IPC socket, the arena's two files and the descriptor
    socket.
    """
    _ignore_signals()
    _die_with_parent()
    port, file, spare, fd_socket = map(int, arguments)
    connection = socket.socket(fileno=port)
    try:
        identity, settings = _boot(connection)
    except (KvorumError, OSError, EOFError):
        return 1  # the control process exited or timed out
    logging.basicConfig(format=LOG_FORMAT, level=settings.log_level)
    if settings.json_logs:
        use_json_logs(settings.name, "data")
    boot = (NUMBERS[Boot], identity)
    clock = Clock(time.time_ns, time.monotonic_ns)
    try:
        resident_bytes = settings.capacity_bytes + settings.read_buffer_bytes
        arena = Arena(resident_bytes, file, spare, lazy_bytes=settings.decode_buffer_bytes)
        process = DataProcess(settings, arena, clock, socket.socket(fileno=fd_socket))
        freeze_gc()
        arena.prefault()
        with contextlib.closing(arena):
            run(process.serve(connection, boot))
    except KvorumError as error:
        # Only startup raises these, so report the error as the reply to `Boot`.
        with contextlib.suppress(OSError):
            connection.sendall(frame(MessageKind.ERROR, identity, ERROR.encode(error)))
        return 1
    return 0


def _boot(connection: socket.socket) -> tuple[int, DataSettings]:
    connection.settimeout(BOOT_S)
    number, identity, body = receive_frame(connection)
    if number != NUMBERS[Boot]:
        raise InternalError(f"expected Boot as the first request, got request type {number}")
    connection.setblocking(False)
    return identity, cast("Boot", request_codec(number).decode(body)).settings


def _ignore_signals() -> None:
    """Ignore termination signals, which the launcher blocked until now."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def _die_with_parent() -> None:
    """Have the kernel kill this process when its parent dies, even if the loop is busy."""
    if not sys.platform.startswith("linux"):
        return
    # A parent that has already died is detected by the closed connection instead.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
