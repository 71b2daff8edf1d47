"""Measures how fast one core of this host moves payload through TLS."""

from __future__ import annotations

import socket
import ssl
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Final

from kvorum import native
from kvorum.core.checksum import FrameSums
from kvorum.tools.bench.certificates import Certificates
from kvorum.tools.bench.stream import Stream
from kvorum.tools.doctor.machine import Finding
from kvorum.tools.errors import CommandError

_FRAME_BYTES: Final = 1 << 20
_FRAMES: Final = 128


def check() -> Finding:
    """Return the rates, which limit each connection that carries payload."""
    try:
        with tempfile.TemporaryDirectory(prefix="kvorum-doctor-") as folder:
            send_gb_s, receive_gb_s = measure(Certificates(Path(folder)).paths)
    except (OSError, CommandError) as error:
        return Finding(
            "TLS rate", "warn", f"not measured: {error}", "check that TMPDIR is writable"
        )
    library = native.extension.TLS_LIBRARY if native.ENABLED else ssl.OPENSSL_VERSION
    detail = f"one core sends {send_gb_s:.1f} GB/s and receives {receive_gb_s:.1f} GB/s ({library})"
    return Finding("TLS rate", "ok", detail)


def measure(tls: Mapping[str, str]) -> tuple[float, float]:
    """Return the GB sent and received per CPU second, with checksums, over a socket pair.

    CPU time hardly depends on what else the host runs. `tls` has the files `ca`, `cert` and `key`.
    """
    sending, receiving = socket.socketpair()
    with sending, receiving, ThreadPoolExecutor(2) as pool:
        sender = pool.submit(_rate_gb_s, lambda: Stream(sending, tls), Stream.send)
        receiver = pool.submit(
            _rate_gb_s, lambda: Stream(receiving, tls, is_server=True), Stream.receive
        )
        return sender.result(), receiver.result()


def _rate_gb_s(
    connect: Callable[[], Stream], move: Callable[[Stream, list[memoryview], FrameSums], None]
) -> float:
    frame = [memoryview(bytearray(_FRAME_BYTES))]
    with closing(connect()) as stream:
        started_ns = time.thread_time_ns()
        for _ in range(_FRAMES):
            move(stream, frame, FrameSums([_FRAME_BYTES]))
        return _FRAMES * _FRAME_BYTES / max(time.thread_time_ns() - started_ns, 1)
