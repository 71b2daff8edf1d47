"""The event loop of a node's processes: uvloop, or asyncio's own where there is no such thing.

Every message of gRPC is several turns of the loop, and asyncio makes each of them in Python.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


def run(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine to its end on a new loop, as `asyncio.run` does."""
    try:
        import uvloop  # noqa: PLC0415  # not there on every system
    except ImportError:
        asyncio.run(main)
    else:
        uvloop.run(main)


def looked_at(done: asyncio.Future[Any]) -> None:
    """Look at a failure that nobody may be left to hear of, or the loop logs it as a defect."""
    if not done.cancelled():
        done.exception()
