"""`SharedLeases` are released once, and only by the process that acquired them."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from math import inf

import pytest

from kvorum.client.types.results import SharedLeases


class FakeSharedMemory:
    viewed_until = 0.0

    def valid(self, leases: Sequence[object]) -> bool:
        return not leases


def test_leases_are_released_once() -> None:
    releases: list[int] = []
    held = SharedLeases(FakeSharedMemory(), [], inf, lambda: releases.append(1))  # type: ignore[arg-type]
    assert held.valid
    held.release()
    held.release()
    assert releases == [1]
    assert not held.valid


def test_leases_expire_regardless_of_the_lease_board() -> None:
    held = SharedLeases(FakeSharedMemory(), [], time.monotonic(), lambda: None)  # type: ignore[arg-type]
    assert not held.valid


def test_forked_child_does_not_release_its_parents_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: the child must not interleave its writes on the parent's connection."""
    releases: list[int] = []
    held = SharedLeases(FakeSharedMemory(), [], inf, lambda: releases.append(1))  # type: ignore[arg-type]
    monkeypatch.setattr("kvorum.client.types.results.os.getpid", os.getppid)
    held.release()
    assert not releases
