"""Loans: given back once, and by the process that got them alone."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from math import inf

import pytest

from kvorum.client.results import SharedLeases


class Shared:
    def valid(self, leases: Sequence[object]) -> bool:
        return not leases


def test_a_loan_is_given_back_once() -> None:
    ended: list[int] = []
    loan = SharedLeases(Shared(), [], inf, lambda: ended.append(1))  # type: ignore[arg-type]
    assert loan.valid
    loan.release()
    loan.release()
    assert ended == [1]
    assert not loan.valid


def test_a_loan_ends_with_its_time_whatever_the_board_says() -> None:
    loan = SharedLeases(Shared(), [], time.monotonic(), lambda: None)  # type: ignore[arg-type]
    assert not loan.valid


def test_a_forked_child_does_not_end_its_parents_loan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Goal: the child would speak on the parent's connection, in the middle of what it says."""
    ended: list[int] = []
    loan = SharedLeases(Shared(), [], inf, lambda: ended.append(1))  # type: ignore[arg-type]
    monkeypatch.setattr("kvorum.client.results.os.getpid", os.getppid)
    loan.release()
    assert not ended
