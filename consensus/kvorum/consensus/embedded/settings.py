"""Settings and fixed limits of the embedded backend."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from kvorum.consensus.settings import GroupSettings
from kvorum.core.config.settings import DURATION, INTEGER, SIZE, require, setting

FORMAT_VERSION: Final = 2
"""Version of the wire and disk formats."""

FRAME_BYTES_MAX: Final = 2 << 20
BATCH_BYTES_MAX: Final = 1 << 20
BATCH_ENTRIES_MAX: Final = 4_096
SNAPSHOT_PIECE_BYTES: Final = 256 << 10

_NAME: Final = re.compile(r".{1,128}", re.DOTALL)
_NAME_LIMIT: Final = "1 to 128 characters"


@dataclass(frozen=True, slots=True)
class EmbeddedSettings(GroupSettings):
    """Settings of one replica, its timers and its files.

    Attributes:
        rejoin: whether this replica starts with an empty disk after losing its previous one.
            Without it, the replica finds that out from the first peer that knew the previous disk.
        heartbeat_s: interval between the leader's heartbeats.
        election_min_s, election_max_s: range of the randomized election timeout.
        quorum_silence_s: time without responses from a quorum after which a leader steps down.
        tick_s: timer resolution. A replica sleeps until its next deadline, but at least this long.
        inflight_max: maximum unacknowledged messages with entries per peer.
        segment_bytes: size at which the WAL starts a new segment.
        snapshot_entries, snapshot_log_bytes: log growth, in entries or bytes, that triggers a
            snapshot.
        keep_entries, keep_bytes: maximum number and size of the entries before a snapshot that are
            kept, also in memory, for slightly lagging replicas.
        log_bytes_max: proposals are rejected while the log is larger.
        snapshot_bytes_max: maximum size of one snapshot.
        disk_reserve_bytes: proposals are rejected while less disk space is free, counting ballast.
        ballast_bytes: disk space that is set aside for the log in advance.
    """

    rejoin: bool = False
    heartbeat_s: float = 0.125
    election_min_s: float = 0.5
    election_max_s: float = 1.0
    quorum_silence_s: float = 0.75
    tick_s: float = setting(0.03, DURATION, above=0)
    inflight_max: int = setting(8, INTEGER, 1)
    segment_bytes: int = setting(16 << 20, SIZE, above=0)
    snapshot_entries: int = setting(50_000, INTEGER, 2)
    snapshot_log_bytes: int = 64 << 20
    keep_entries: int = setting(5_000, INTEGER, 0)
    keep_bytes: int = setting(8 << 20, SIZE, 0)
    log_bytes_max: int = 1 << 30
    snapshot_bytes_max: int = setting(8 << 30, SIZE, above=0)
    disk_reserve_bytes: int = setting(64 << 20, SIZE, 0)
    ballast_bytes: int = 0

    @property
    def quorum(self) -> int:
        """The size of a majority."""
        return len(self.voters) // 2 + 1

    @property
    def sleep_s_max(self) -> float:
        """The longest time between ticks.

        A stall of the event loop is measured by how late a tick is, so up to this much of it goes
        unnoticed. That must not use up an election timeout.
        """
        return self.election_min_s / 3

    def validate(self) -> None:
        """Check each setting and the constraints between settings.

        Raises:
            InvalidArgumentError: a setting is invalid; the error names it and its limit.
        """
        self._check_group(_NAME, _NAME_LIMIT)
        fits = self.segment_bytes <= self.snapshot_log_bytes < self.log_bytes_max
        limit = "at least segment_bytes, below log_bytes_max"
        require(self, "consensus.snapshot_log_bytes", fits, limit)
        self._check_timers()

    def _check_timers(self) -> None:
        is_fine = self.tick_s <= self.heartbeat_s / 2
        require(self, "consensus.tick_s", is_fine, "at most heartbeat_s / 2")
        is_frequent = self.heartbeat_s * 3 < self.election_min_s
        require(self, "consensus.heartbeat_s", is_frequent, "below election_min_s / 3")
        is_range = self.election_min_s < self.election_max_s
        require(self, "consensus.election_max_s", is_range, "above election_min_s")
        is_within = self.election_min_s <= self.quorum_silence_s <= self.election_max_s
        require(self, "consensus.quorum_silence_s", is_within, "election_min_s to election_max_s")
