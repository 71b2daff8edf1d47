"""The process that provides Mooncake's memory.

    python -m kvorum.tools.bench.servers.mooncake MASTER BYTES READY_FILE

It writes the setup's return code to the ready file; 0 means success.
"""

from __future__ import annotations

import sys
import threading
from pathlib import Path
from typing import Final

import mooncake.store

_LOCAL_BUFFER_BYTES: Final = 16 << 20


def main(master: str, memory_bytes: str, ready: str) -> None:
    """Provide memory until killed."""
    store = mooncake.store.MooncakeDistributedStore()
    size = int(memory_bytes)
    code = store.setup("127.0.0.1", "P2PHANDSHAKE", size, _LOCAL_BUFFER_BYTES, "tcp", "", master)
    Path(ready).write_text(f"{code}\n")
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
