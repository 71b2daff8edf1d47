"""A change feed: what changed since a revision, or that too much did.

Every replica makes the same feed from the same log, so a watcher may go on at another one. A feed
is bounded and is no part of the state: a replica that took a snapshot begins at its revision, and
who is further behind reads the state instead.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

CHANGES_MAX: Final = 65_536
CHANGE_BYTES_MAX: Final = 16 << 20
_CHANGE_BYTES: Final = 160  # what one costs besides its name and value


class Change(NamedTuple):
    """One change.

    Attributes:
        revision: grows with every change of the machine.
        kind: what changed; the machine names its kinds.
        name: which one.
        value: what it is now; empty if it is gone.
    """

    revision: int
    kind: int
    name: bytes
    value: bytes


class ChangeFeed:
    """The latest changes.

    Args:
        changes_max: changes that are kept.
        bytes_max: bytes of them that are kept.
    """

    def __init__(self, changes_max: int = CHANGES_MAX, bytes_max: int = CHANGE_BYTES_MAX) -> None:
        self._changes: deque[Change] = deque()
        self._changes_max = changes_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._after = 0

    @property
    def after(self) -> int:
        """The revision after which every change is known."""
        return self._after

    def begin(self, revision: int) -> None:
        """Know of nothing up to a revision."""
        self._changes.clear()
        self._bytes = 0
        self._after = revision

    def add(self, change: Change) -> None:
        """Take the latest change; the oldest go if there are too many."""
        self._changes.append(change)
        self._bytes += _size(change)
        while len(self._changes) > self._changes_max or self._bytes > self._bytes_max:
            oldest = self._changes.popleft()
            self._bytes -= _size(oldest)
            self._after = oldest.revision

    def since(self, revision: int, count: int, prefix: bytes = b"") -> list[Change] | None:
        """Return changes after a revision, the oldest first; None if some are not known any more.

        Args:
            revision: the last one that the watcher knows.
            count: changes at most; those of one revision come together even so.
            prefix: what the names begin with.
        """
        if revision < self._after:
            return None
        found: list[Change] = []
        for change in self._newer(revision):
            if len(found) >= count and change.revision != found[-1].revision:
                break
            if change.name.startswith(prefix):
                found.append(change)
        return found

    def _newer(self, revision: int) -> list[Change]:
        newer = []
        for change in reversed(self._changes):
            if change.revision <= revision:
                break
            newer.append(change)
        newer.reverse()
        return newer


def _size(change: Change) -> int:
    return _CHANGE_BYTES + len(change.name) + len(change.value)
