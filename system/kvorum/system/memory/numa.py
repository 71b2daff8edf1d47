"""Spreads shared memory evenly over a machine's sockets.

Linux puts a page near the thread that first touches it. An arena could then fill one socket, and a
GPU worker that is bound to that socket would run out of memory.
"""

from __future__ import annotations

import ctypes
import logging
import os
import platform
from pathlib import Path
from typing import Final

_LOG: Final = logging.getLogger(__name__)

_NODES: Final = Path("/sys/devices/system/node")
_SYSTEM_CALLS: Final = {"x86_64": (237, 239), "aarch64": (235, 236)}
"""The numbers of `mbind` and `get_mempolicy`, for which the C library has no functions."""
_MPOL_DEFAULT: Final = 0
_MPOL_INTERLEAVE: Final = 3
_NODES_MAX: Final = 1_024
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def interleave(mapping: memoryview) -> None:
    """Interleave the future pages of a mapped memory file, whichever process touches them.

    A policy that the process was started with, as by `numactl`, takes precedence.
    """
    nodes = _nodes_with_cpus()
    if not nodes or platform.machine() not in _SYSTEM_CALLS:
        return
    mbind, get_mempolicy = _SYSTEM_CALLS[platform.machine()]
    policy = ctypes.c_int(_MPOL_DEFAULT)
    _call(get_mempolicy, ctypes.addressof(policy), 0, 0, 0, 0)
    if policy.value != _MPOL_DEFAULT:
        return
    bits = sum(1 << node for node in nodes).to_bytes(_NODES_MAX // 8, "little")
    mask = ctypes.create_string_buffer(bits)
    start = ctypes.addressof(ctypes.c_char.from_buffer(mapping))
    place = start, len(mapping), _MPOL_INTERLEAVE, ctypes.addressof(mask), _NODES_MAX + 1, 0
    if _call(mbind, *place) and len(nodes) > 1:  # a container's seccomp profile may forbid it
        reason = os.strerror(ctypes.get_errno())
        _LOG.info("cannot interleave the arena over %d NUMA nodes: %s", len(nodes), reason)


def _nodes_with_cpus() -> set[int]:
    """Leave out the others, which may be the GPUs' own memory."""
    return {int(cpu.parent.name.removeprefix("node")) for cpu in _NODES.glob("node*/cpu[0-9]*")}


def _call(*arguments: int) -> int:
    result: int = _LIBC.syscall(*map(ctypes.c_long, arguments))
    return result
