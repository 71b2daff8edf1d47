"""A bounded feed of a state machine's recent changes, for watchers.

Every replica derives the same feed from the log, so a watcher can resume on any of them. The feed
is not part of the state: after a snapshot is restored it starts at that revision, and a watcher
that is further behind must read the full state.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

CHANGES_MAX: Final = 65_536
CHANGE_BYTES_MAX: Final = 16 << 20
_CHANGE_BYTES: Final = 160  # overhead per change, besides its name and value


class Change(NamedTuple):
    """One change to a state machine.

    Attributes:
        revision: the machine's revision after the change.
        kind: the type of entry, defined by the machine.
        name: the entry's key.
        value: its new value; empty if it was deleted.
    """

    revision: int
    kind: int
    name: bytes
    value: bytes


class ChangeFeed:
    """Keeps the most recent changes, up to `changes_max` and `bytes_max`."""

    def __init__(self, changes_max: int = CHANGES_MAX, bytes_max: int = CHANGE_BYTES_MAX) -> None:
        self._changes: deque[Change] = deque()
        self._changes_max = changes_max
        self._bytes_max = bytes_max
        self._bytes = 0
        self._after = 0

    @property
    def after(self) -> int:
        """The feed contains every change after this revision."""
        return self._after

    def reset(self, revision: int) -> None:
        """Empty the feed and start it after `revision`."""
        self._changes.clear()
        self._bytes = 0
        self._after = revision

    def add(self, change: Change) -> None:
        """Append a change, dropping the oldest ones if the feed is full."""
        self._changes.append(change)
        self._bytes += _size(change)
        while len(self._changes) > self._changes_max or self._bytes > self._bytes_max:
            oldest = self._changes.popleft()
            self._bytes -= _size(oldest)
            self._after = oldest.revision

    def since(self, revision: int, count: int, prefix: bytes = b"") -> list[Change] | None:
        """Return the changes after `revision`, oldest first, or None if some were dropped.

        Only names that start with `prefix` are included. `count` is the maximum, except that the
        changes of one revision are never split.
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
