"""Logs the leaders of a consensus group, on either backend."""

from __future__ import annotations

import logging
from typing import Final

from kvorum.consensus.interface import Event, LeaderChanged

_LOG: Final = logging.getLogger(__name__)


class ElectionLogger:
    """Logs at most two lines per term: its leader, and the first loss of that leader.

    A follower on an unreliable link can lose and find the same leader many times.
    """

    def __init__(self, group: str, node: str) -> None:
        self._group = group
        self._node = node
        self._elected: LeaderChanged | None = None
        self._is_lost = False

    def on_event(self, event: Event) -> None:
        """Handle an event of the local replica."""
        if not isinstance(event, LeaderChanged) or event == self._elected:
            return
        previous, group = self._elected, self._group
        if previous is not None and not self._is_lost:
            self._is_lost = True
            if previous.leader == self._node:
                _LOG.info("leadership lost: group=%s term=%d", group, previous.term)
            elif event.leader is None:
                _LOG.info(
                    "leader lost: group=%s leader=%s term=%d", group, previous.leader, previous.term
                )
        if event.leader is not None:
            self._elected = event
            self._is_lost = False
            _LOG.info("leader elected: group=%s leader=%s term=%d", group, event.leader, event.term)
