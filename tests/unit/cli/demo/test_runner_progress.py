"""Reminders: what takes long is not silent."""

from __future__ import annotations

import queue

from kvorum.cli.demo.runner import reminders

PATIENCE_S = 20.0


def test_a_long_step_is_heard_of_until_it_is_over() -> None:
    heard: queue.Queue[str] = queue.Queue()
    with reminders(heard.put, "loading", every_s=0.01):
        for _ in range(2):
            assert heard.get(timeout=PATIENCE_S).startswith("still loading")
    while not heard.empty():
        heard.get()
    with reminders(heard.put, "loading", every_s=PATIENCE_S):
        pass
    assert heard.empty()
