"""Makes a process report what it holds to each connection to the socket `$CENSUS_DIR/PID`.

Python imports this at startup if its directory is on `PYTHONPATH`, also in a node's data process.
It also shortens the histories that a node keeps on purpose, so that they are full within seconds.
"""

import ctypes
import gc
import importlib
import json
import os
import pkgutil
import signal
import socket
import sys
import threading
import tracemalloc
from collections import Counter
from functools import lru_cache, partialmethod
from pathlib import Path

SHORT_LIMITS = {
    "kvorum.core.limits": {
        "AUDIT_ENGINES_MAX": 2,
        "USAGE_NAMESPACES_MAX": 4,
        "USAGE_REPORTERS_MAX": 4,
    },
    "kvorum.consensus.machines.control.namespaces": {"TOMBSTONES_MAX": 4},
    "kvorum.node.control.blocks.bulk_sessions": {"SESSION_MS": 3_000},
    "kvorum.node.control.holders.peers": {"_IDLE_S_MAX": 5.0},
    "kvorum.node.control.holders.remote_blocks": {"SOURCES_MAX": 4},
    "kvorum.node.control.rpc.interceptor": {"_PROTECTED_MAX": 4},
    "kvorum.node.engine.index.namespaces": {"_DELETED_MAX": 4},
    "kvorum.node.ipc.client": {"_DELETED_MAX": 4},
    "kvorum.node.member.groups.buffer_reasons": {"REASONS_MAX": 2},
    "kvorum.node.member.reporting.monitor": {"SAMPLES_MAX": 1},
}
"""By module. What grows must have a limit that is named here or below, or it counts as a leak."""
SHORT_SETTINGS = {
    "kvorum.consensus.embedded.settings:EmbeddedSettings": {
        "snapshot_entries": 8,
        "keep_entries": 2,
    },
    "kvorum.consensus.machines.change_feed:ChangeFeed": {"changes_max": 8},
    "kvorum.node.engine.settings:EngineSettings": {"history_blocks_max": 4},
}

_LruCache = type(lru_cache(int))


class _MallocInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = (
        ("before", ctypes.c_size_t * 4),
        ("mapped_bytes", ctypes.c_size_t),
        ("between", ctypes.c_size_t * 2),
        ("used_bytes", ctypes.c_size_t),
        ("after", ctypes.c_size_t * 2),
    )


def _malloc_bytes() -> int:
    """Return the bytes in use, which unlike resident memory do not depend on fragmentation."""
    mallinfo = getattr(ctypes.CDLL(None), "mallinfo2", None)
    if mallinfo is None:
        return 0
    mallinfo.restype = _MallocInfo
    info = mallinfo()
    return info.used_bytes + info.mapped_bytes


def census() -> str:
    """Return this process's totals, and its objects by type or by traced origin, as JSON."""
    _clear_caches()
    gc.collect()
    totals = {
        "python_blocks": sys.getallocatedblocks(),
        "malloc_bytes": _malloc_bytes(),
        "descriptors": len(list(Path("/proc/self/fd").iterdir())),
        "threads": len(list(Path("/proc/self/task").iterdir())),
    }
    types = Counter(type(one).__qualname__ for one in gc.get_objects())
    lines = {}
    if tracemalloc.is_tracing():
        statistics = tracemalloc.take_snapshot().statistics("traceback")
        lines = {" < ".join(map(str, reversed(one.traceback))): one.count for one in statistics}
    return json.dumps({"totals": totals, "kinds": lines or types})


def _serve(path: Path) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are the node's
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()
        while True:
            with server.accept()[0] as peer:
                peer.sendall(census().encode())


def _shorten_histories() -> None:
    for name, limits in SHORT_LIMITS.items():
        module = importlib.import_module(name)
        for constant, value in limits.items():
            assert hasattr(module, constant), f"{name} has no {constant}"
            setattr(module, constant, value)
    for name, settings in SHORT_SETTINGS.items():
        kind = pkgutil.resolve_name(name)
        kind.__init__ = partialmethod(kind.__init__, **settings)


def _clear_caches() -> None:
    """Empty the caches of the interpreter and of `functools`, as far as they have a limit."""
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
    for name, module in list(sys.modules.items()):
        for value in list(vars(module).values()) if name.startswith("kvorum.") else ():
            if isinstance(value, _LruCache) and value.cache_info().maxsize:
                value.cache_clear()


if __name__ == "sitecustomize":
    _shorten_histories()
    _path = Path(os.environ["CENSUS_DIR"], str(os.getpid()))
    threading.Thread(target=_serve, args=(_path,), daemon=True).start()
