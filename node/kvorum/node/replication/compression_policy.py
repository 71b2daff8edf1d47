"""Thrift: whether compressing a namespace's blocks for the way to a peer pays. Pure.

Two things are measured on the blocks themselves: the share of their bytes that is saved, and what a
second of processor time saves. Bytes between zones are dear: at one cent for a gigabyte in each
direction and four for an hour of a core, compressing and expanding pay from 1 MB a second on. The
bound is far above that, since the processor has other things to do.
"""

from __future__ import annotations

from typing import Final

SHARE_MIN: Final = 0.05
"""Share of its bytes that compression must save of a namespace, and of a part."""
SAVED_PER_S_MIN: Final = 16 << 20
"""Bytes that a second of processor time must save."""
SAMPLE_BYTES: Final = 4 << 20
"""Payload after which a namespace is judged."""
REST_S_MIN: Final = 30.0
REST_S_MAX: Final = 1_800.0


class CompressionPolicy:
    """What compression came to for one namespace, and whether to go on.

    One that does not pay is left alone, and tried again after a time that doubles.
    """

    __slots__ = ("_payload_bytes", "_rest_s", "_resting_until_s", "_saved_bytes", "_took_s")

    def __init__(self) -> None:
        self._payload_bytes = 0
        self._saved_bytes = 0
        self._took_s = 0.0
        self._rest_s = REST_S_MIN
        self._resting_until_s = 0.0

    def is_worth(self, now_s: float) -> bool:
        """Return whether to compress the next blocks."""
        return now_s >= self._resting_until_s

    def note(self, now_s: float, payload_bytes: int, saved_bytes: int, took_s: float) -> None:
        """Take in what became of some blocks, and judge once there is enough of them.

        Args:
            now_s: the time.
            payload_bytes: their size.
            saved_bytes: how much smaller they became.
            took_s: processor time that it took.
        """
        self._payload_bytes += payload_bytes
        self._saved_bytes += saved_bytes
        self._took_s += took_s
        if self._payload_bytes < SAMPLE_BYTES:
            return
        is_thrifty = (
            self._saved_bytes >= SHARE_MIN * self._payload_bytes
            and self._saved_bytes >= SAVED_PER_S_MIN * self._took_s
        )
        if is_thrifty:
            self._rest_s = REST_S_MIN
        else:
            self._resting_until_s = now_s + self._rest_s
            self._rest_s = min(2 * self._rest_s, REST_S_MAX)
        self._payload_bytes = self._saved_bytes = 0
        self._took_s = 0.0
