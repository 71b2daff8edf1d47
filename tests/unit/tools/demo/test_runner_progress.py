"""`reminders` prints progress during a long step."""

from __future__ import annotations

import queue

from kvorum.tools.demo.runner import reminders

TIMEOUT_S = 20.0


def test_reminders_repeat_until_the_step_ends() -> None:
    messages: queue.Queue[str] = queue.Queue()
    with reminders(messages.put, "loading", every_s=0.01):
        for _ in range(2):
            assert messages.get(timeout=TIMEOUT_S).startswith("still loading")
    while not messages.empty():
        messages.get()
    with reminders(messages.put, "loading", every_s=TIMEOUT_S):
        pass
    assert messages.empty()
