"""Prepares a process of a host node for the benchmark; `site/sitecustomize.py` calls it."""

from __future__ import annotations

import os
import socket
from typing import Final

from bench.host import threads

NO_PAYLOAD: Final = "KVORUM_BENCH_NO_PAYLOAD"
FLOW_BYTES_PER_S: Final = "KVORUM_BENCH_FLOW_BYTES_PER_S"
_SO_MAX_PACING_RATE: Final = 47


def prepare() -> None:
    """Name the threads, and do what the environment variables of this module select."""
    threads.publish_names()
    if rate := os.environ.get(FLOW_BYTES_PER_S):
        _limit_flows(int(rate))
    if os.environ.get(NO_PAYLOAD):
        from bench.host import no_payload  # noqa: PLC0415  # its imports delay the start

        no_payload.patch_node()


def _limit_flows(bytes_per_s: int) -> None:
    """Limit what each accepted TCP connection sends. It inherits the option from its listener."""
    listen = socket.socket.listen

    def listen_paced(listener: socket.socket, *backlog: int) -> None:
        if listener.family != socket.AF_UNIX:
            listener.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, bytes_per_s)
        listen(listener, *backlog)

    socket.socket.listen = listen_paced
