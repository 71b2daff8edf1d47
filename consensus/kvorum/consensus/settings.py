"""Settings and fixed limits that the consensus backends share."""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass
from typing import Final

from kvorum.core.config.settings import INTEGER, SIZE, check_fields, require, setting

COMMAND_BYTES_LIMIT: Final = 1 << 20
VOTERS_MAX: Final = 7
APPLY_ENTRIES_MAX: Final = 256
"""Entries applied before yielding to the event loop."""


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """Settings of one replica and its group.

    Attributes:
        cluster: the cluster's name; frames, files and keys of other clusters are rejected.
        group: the group's name.
        node: this replica's name; one of `voters`.
        voters: names of all replicas, fixed for the group's lifetime. An even number tolerates no
            more failures than one voter fewer.
        command_bytes_max: maximum size of one command.
        proposals_max, proposals_bytes_max: maximum number and total size of pending proposals.
        reads_max: maximum number of pending read barriers.
    """

    cluster: str
    group: str
    node: str
    voters: tuple[str, ...]
    _: KW_ONLY
    command_bytes_max: int = setting(256 << 10, SIZE, above=0, high=COMMAND_BYTES_LIMIT)
    proposals_max: int = setting(4_096, INTEGER, 1)
    proposals_bytes_max: int = 64 << 20
    reads_max: int = setting(16_384, INTEGER, 1)

    @property
    def peers(self) -> tuple[str, ...]:
        """The other voters, sorted."""
        return tuple(sorted(set(self.voters) - {self.node}))

    def _check_group(self, name_form: re.Pattern[str], name_limit: str) -> None:
        """Check each declared field, and the constraints between the settings above."""
        for name in ("cluster", "group"):
            require(self, f"consensus.{name}", name_form.fullmatch(getattr(self, name)), name_limit)
        require(self, "consensus.voters", all(map(name_form.fullmatch, self.voters)), name_limit)
        are_distinct = 0 < len(set(self.voters)) == len(self.voters) <= VOTERS_MAX
        require(self, "consensus.voters", are_distinct, f"1 to {VOTERS_MAX} distinct names")
        require(self, "consensus.node", self.node in self.voters, "one of voters")
        check_fields(self, "consensus.")
        has_room = self.proposals_bytes_max >= self.command_bytes_max
        require(self, "consensus.proposals_bytes_max", has_room, "at least command_bytes_max")
