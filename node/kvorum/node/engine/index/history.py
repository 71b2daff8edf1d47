"""Remembers why blocks were dropped, so that a miss can give the reason."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Final

from kvorum.core.structures.columns import prefixed, present
from kvorum.node.engine.events.base import Miss
from kvorum.node.engine.index.namespaces import Namespace

_REASON_BITS: Final = 8
_REASON_MASK: Final = (1 << _REASON_BITS) - 1
_REASONS: Final = {int(reason): reason for reason in Miss}


class MissHistory:
    """Miss reasons of the last `blocks_max` dropped blocks.

    A key is queued once per drop and only its last entry counts. Serial number and reason share one
    integer, because the garbage collector would scan tuples.

    Attributes:
        retired: by name tag, deleted or invalidated namespaces whose blocks are being dropped.
    """

    def __init__(self, blocks_max: int) -> None:
        self.retired: dict[bytes, Namespace] = {}
        self._blocks_max = blocks_max
        self._reasons: dict[bytes, int] = {}
        self._queue: deque[bytes] = deque()  # the last has the serial number `_serial - 1`
        self._serial = 0

    def __len__(self) -> int:
        return len(self._reasons)

    def record(self, namespace: Namespace, keys: Sequence[bytes], reason: Miss) -> None:
        """Record why blocks were dropped."""
        names = prefixed(namespace.name_tag, keys)
        first = self._serial << _REASON_BITS | reason
        self._serial += len(names)
        entries = range(first, self._serial << _REASON_BITS, 1 << _REASON_BITS)
        reasons, queue = self._reasons, self._queue
        reasons.update(zip(names, entries, strict=True))
        queue.extend(names)
        while len(queue) > self._blocks_max:
            serial = self._serial - len(queue)
            oldest = queue.popleft()
            if reasons.get(oldest, -1) >> _REASON_BITS == serial:
                del reasons[oldest]

    def forget(self, namespace: Namespace, keys: Iterable[bytes]) -> None:
        """Remove the entries of `keys`."""
        reasons = self._reasons
        if reasons:
            for name in present(reasons, prefixed(namespace.name_tag, keys)):
                del reasons[name]

    def reason(self, namespace: Namespace, key: bytes) -> Miss:
        """Return the recorded reason, or NEVER_STORED."""
        known = self._reasons.get(namespace.name_tag + key)
        if known is not None:
            return _REASONS[known & _REASON_MASK]
        retired = self.retired.get(namespace.name_tag)
        return Miss.INVALIDATED if retired and key in retired.rows else Miss.NEVER_STORED

    def reasons(self, namespace: Namespace, keys: Sequence[bytes]) -> bytes:
        """Return the `reason` of each key, one byte each."""
        if namespace.name_tag in self.retired:
            return bytes([self.reason(namespace, key) for key in keys])
        names = prefixed(namespace.name_tag, keys)
        known = map(self._reasons.get, names, repeat(int(Miss.NEVER_STORED)))
        return bytes([entry & _REASON_MASK for entry in known])
