"""What a lookup does to the blocks that it finds."""

from __future__ import annotations

import enum


class LookupMode(enum.IntEnum):
    """Side effects of a lookup; the numbers equal those of `kvorum.v1.LookupMode`.

    A node holds only some segments of a long prompt, so it cannot tell whether they belong to the
    usable prefix. The client sends `PEEK`, merges the responses, and sends `RETAIN` for the prefix.
    """

    USE = 0
    """Report, refresh and lease every block that is present."""
    PEEK = 1
    """Report the blocks; neither refresh nor lease them."""
    RETAIN = 2
    """Refresh and lease the blocks and record the order of their segments; count no hit or miss."""
    ANNOUNCE = 3
    """Record the order of segments that are about to be stored; report nothing."""
