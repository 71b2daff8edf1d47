"""On `PYTHONPATH`, keeps a data process from writing blocks while the file `held` exists.

Its drives count as healthy meanwhile, like ones with a long backlog.
"""

import sys

if "kvorum.node.data" in sys.orig_argv:
    import asyncio
    from pathlib import Path

    from kvorum.node.tiers.cold.drives import Drives
    from kvorum.node.tiers.errors import ColdDiskError

    write = Drives.write

    async def write_when_released(drives, items):
        while Path("held").exists():  # a local file
            if drives.is_stopping:
                await asyncio.sleep(4)  # longer than the last flush
                return [ColdDiskError("held")] * len(items)
            await asyncio.sleep(0.05)
        return await write(drives, items)

    Drives.write = write_when_released
