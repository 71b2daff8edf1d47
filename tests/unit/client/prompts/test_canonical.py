"""Equal arguments have one canonical text, and different ones never share it."""

import enum
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import PurePosixPath
from typing import NamedTuple

import numpy as np
import pytest

from kvorum.client.prompts.canonical import canonical
from kvorum.core.errors import InvalidArgumentError


class Level(enum.IntEnum):
    ONE = 1


class Celsius(NamedTuple):
    x: int


@dataclass
class Point:
    x: int


def test_different_values_differ():
    values = [
        *(1, 1.0, True, "1", b"1", Decimal(1), PurePosixPath("1"), Level.ONE, None, "null"),
        *([1], {1}, [[1]], [1, 2], [2, 1], ["1,2"], ["1", "2"], [], {}, set(), ""),
        *(
            {1: 1},
            {"1": 1},
            {"x": 1},
            Point(1),
            Point(2),
            Celsius(1),
            np.array([1]),
            np.array([[1]]),
            "\ud800",
        ),
        *(date(2026, 1, 1), "2026-01-01", datetime(2026, 1, 1, tzinfo=UTC)),
    ]
    assert len({canonical(value, "a") for value in values}) == len(values)


def test_the_order_of_mappings_and_sets_is_ignored():
    assert canonical({"b": ({8, 0},), 1: None}, "a") == '{"b":[set(0,8)],1:null}'
    assert canonical({1: None, "b": [{0, np.int64(8)}]}, "a") == '{"b":[set(0,8)],1:null}'


def test_objects_and_cycles_are_refused():
    cycle = []
    cycle.append(cycle)
    for value in (object(), [Point], cycle):
        with pytest.raises(InvalidArgumentError, match="argument session"):
            canonical(value, "session")
