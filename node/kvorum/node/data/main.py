"""The data process's program: started by the control process, and never without it.

The control process says when to end, by closing the connection; signals that a terminal or an
operator sends to both processes mean the control process alone, which drains first. Should it die,
the kernel ends this process, too.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import logging
import signal
import socket
import sys
import time
from collections.abc import Sequence
from typing import Final, cast

import numpy.ma  # noqa: F401  # or the first `np.unique` does it, and stops the loop for 15 ms

from kvorum.core.errors import InternalError, KvorumError
from kvorum.node import runtime
from kvorum.node.arena import Arena
from kvorum.node.clock import Clock
from kvorum.node.data.process import DataProcess
from kvorum.node.data.settings import DataSettings
from kvorum.node.ipc.codec import ERROR, frame, receive_frame
from kvorum.node.ipc.messages import NUMBERS, Answer, Boot, request_shape

_LOG: Final = logging.getLogger(__name__)

BOOT_S: Final = 60.0
"""Seconds that the control process may take to say the settings: it maps the arena meanwhile."""

LOG_FORMAT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"

_PR_SET_PDEATHSIG: Final = 1
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def main(arguments: Sequence[str]) -> int:
    """Serve until the control process ends the connection; return the exit status.

    Args:
        arguments: descriptors of the port, of the arena's memory file, and of the socket beside the
            port that carries descriptors.
    """
    _outlive_signals()
    _die_with_parent()
    port, file, aside = map(int, arguments)
    connection = socket.socket(fileno=port)
    try:
        identity, settings = _boot(connection)
    except (KvorumError, OSError, EOFError):
        return 1  # the control process is gone, or says nothing
    logging.basicConfig(format=LOG_FORMAT, level=settings.log_level)
    boot = (NUMBERS[Boot], identity)
    clock = Clock(time.time_ns, time.monotonic_ns)
    try:
        arena = Arena.attach(file, settings.capacity_bytes)
        process = DataProcess(settings, arena, clock, socket.socket(fileno=aside))
        _spare_the_collector()
        runtime.run(process.serve(connection, boot))
    except KvorumError as error:
        # Before the port serves; after it, nothing raises these.
        with contextlib.suppress(OSError):
            connection.sendall(frame(Answer.ERROR, identity, ERROR.encode(error)))
        return 1
    return 0


def _boot(connection: socket.socket) -> tuple[int, DataSettings]:
    connection.settimeout(BOOT_S)
    number, identity, body = receive_frame(connection)
    if number != NUMBERS[Boot]:
        raise InternalError("the first request brings no settings")
    connection.setblocking(False)
    return identity, cast("Boot", request_shape(number).decode(body)).settings


def _spare_the_collector() -> None:
    """Let the garbage collector pass over all that is there now, and stays to the end.

    Among it are the columns of the index, however long they grow. At 300,000 keys a full collection
    stopped the loop for 33 ms before, and for 2 ms since.
    """
    gc.collect()
    gc.freeze()


def _outlive_signals() -> None:
    """Ignore what ends processes; blocked until now, so that there was no gap."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def _die_with_parent() -> None:
    """Have the kernel kill this process when its parent dies: it may be too busy to notice."""
    if not sys.platform.startswith("linux"):
        return
    # A parent that is gone already will not be noticed this way; the connection's end tells.
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
