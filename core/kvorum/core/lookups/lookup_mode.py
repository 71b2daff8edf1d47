"""What a lookup does to the blocks that it finds."""

from __future__ import annotations

import enum


class LookupMode(enum.IntEnum):
    """Side effects of a lookup; the numbers equal those of `kvorum.v1.LookupMode`.

    A node holds only some segments of a long prompt, so it cannot tell whether they belong to the
    usable prefix. The client sends `PEEK` and merges the responses. It then sends `RETAIN` for the
    prefix, and `RELEASE` for any block that was leased beyond it.
    """

    USE = 0
    """Report, refresh and lease every block that is present."""
    PEEK = 1
    """Report the blocks without refreshing them, and lease those before the first miss.

    A node may decline the lease.
    """
    RETAIN = 2
    """Refresh and lease the blocks and record the order of their segments; count no hit or miss."""
    ANNOUNCE = 3
    """Record the order of segments that are about to be stored; report nothing."""
    RELEASE = 4
    """Give back the lease that `PEEK` took on these blocks; report nothing."""
