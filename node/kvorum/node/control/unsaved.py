"""Finds what a requested stop loses, which makes the node's command fail."""

from __future__ import annotations

from kvorum.core.errors import KvorumError
from kvorum.node.ipc.client import RemoteDriver
from kvorum.node.ipc.messages import FinishCold


async def finish_writes(driver: RemoteDriver) -> str:
    """End the writes to the drives, and describe the blocks that they lack; empty if none."""
    try:
        unwritten = await driver.apply(FinishCold())
    except KvorumError as error:
        return f"the last blocks may not be on disk: {error}"
    if not unwritten.blocks:
        return ""
    return f"{unwritten.blocks} blocks are not on disk, because {unwritten.reason}"
