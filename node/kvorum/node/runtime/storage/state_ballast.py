"""The ballast of `state_dir`, for the files that a delete or an unpin writes there."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final, NoReturn

from kvorum.system import periodic
from kvorum.system.ballast import Ballast

BALLAST_BYTES: Final = 32 << 20
"""Half of it holds both files of the log of deletes, or 160,000 unpins."""
_REFILL_S: Final = 5.0


def state_ballast(state_dir: Path) -> Ballast:
    """Return the ballast of a node's state directory."""
    return Ballast(state_dir, BALLAST_BYTES)


async def keep_filled(ballast: Ballast) -> NoReturn:
    """Refill a ballast until cancelled."""
    while True:
        await periodic.tick(_REFILL_S)
        await asyncio.to_thread(ballast.refill)
