"""Equal arguments have one canonical text, and different ones never share it."""

import enum
import io
import ipaddress
import re
import threading
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import InitVar, dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from types import MappingProxyType, SimpleNamespace
from typing import NamedTuple
from uuid import UUID

import httpx2
import numpy as np
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvorum.client.prompts.canonical import ExactEncoder, canonical
from kvorum.core.errors import InvalidArgumentError


class Level(enum.IntEnum):
    ONE = 1


class Celsius(NamedTuple):
    x: int


@dataclass
class Point:
    x: object


@dataclass(slots=True)
class Slotted:
    x: object


@dataclass
class Account:
    user: InitVar[str]

    def __post_init__(self, user):
        self.owner = user


class Session(pydantic.BaseModel, extra="allow"):
    owner: str | None = None
    url: pydantic.HttpUrl | pydantic.PostgresDsn | None = None
    key: pydantic.SecretStr | None = None
    _user: object = None


class Tagged(str):
    __slots__ = ("tag",)


@dataclass
class Buffer(io.StringIO):
    pass


def with_attribute(value, name, attribute):
    setattr(value, name, attribute)
    return value


def different_values():
    return [
        *(1, 1.0, True, "1", b"1", Decimal(1), PurePosixPath("1"), Level.ONE, None, "null"),
        *([1], (1,), {1}, [[1]], [1, 2], [2, 1], ["1,2"], ["1", "2"], [], {}, set(), ""),
        *({1: 1}, {"1": 1}, {"x": 1}, Counter(x=1), MappingProxyType({"x": 1}), deque([1])),
        *(OrderedDict(x=1, y=2), OrderedDict(y=2, x=1), defaultdict(int), defaultdict(list)),
        *(Point(1), Point(2), Slotted(1), Slotted(2), Celsius(1), Account("ann"), Account("bob")),
        *(SimpleNamespace(x=1), SimpleNamespace(x=2), Fraction(1, 3), Fraction(2, 3), 1j),
        *(np.array([1]), np.array([[1]]), np.timedelta64(1, "Y"), np.timedelta64(1, "M")),
        *(np.zeros(1, [(name, "i4")]) for name in "xy"),
        *("\ud83d\ude00", "\U0001f600", re.compile("a"), re.compile("a", re.IGNORECASE)),
        *(date(2026, 1, 1), "2026-01-01", datetime(2026, 1, 1, tzinfo=UTC), UUID(int=1)),
        *map(ipaddress.ip_interface, ("10.0.0.1/8", "10.0.0.1/32")),
        *(ipaddress.ip_address("10.0.0.1"), ipaddress.ip_network("10.0.0.1")),
        *(Session(), Session(owner=None), Session(other=1), Session(key="a"), Session(key="b")),
        *(Session(url=f"{scheme}://u:{n}@a/b") for scheme in ("http", "postgres") for n in "12"),
        *(with_attribute(Session(), "_user", user) for user in ("ann", "bob")),
        *(with_attribute(Tagged("1"), "tag", tag) for tag in (1, 2)),
        *(make(f"id=1&id={n}") for make in (httpx2.QueryParams, httpx2.URL) for n in "23"),
    ]


def test_different_values_differ_and_equal_ones_do_not():
    texts = [canonical(value, "a") for value in different_values()]
    assert [text for text, count in Counter(texts).items() if count > 1] == []
    assert [canonical(value, "a") for value in different_values()] == texts


def test_classes_with_equal_names_differ():
    kinds = [Point, *(make_dataclass("Point", ["x"]) for _ in range(2))]
    kinds += [namedtuple("Point", "x") for _ in range(2)]  # noqa: PYI024  # made at run time
    assert len({canonical(kind(1), "a") for kind in kinds * 2}) == len(kinds)
    assert canonical(Point(1), "a") == f'{__name__}.Point([null,{{"x":1}}])'


LEAVES = st.none() | st.integers(0, 1) | st.text('1,"[', max_size=2) | st.binary(max_size=1)
VALUES = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.lists(inner, max_size=2).map(tuple)
        | st.frozensets(LEAVES, max_size=2)
        | st.dictionaries(LEAVES, inner, max_size=2)
        | st.builds(Point, inner)
        | st.builds(Slotted, inner)
        | inner.map(lambda user: with_attribute(Session(), "_user", user))
    ),
    max_leaves=4,
)


@settings(max_examples=50)
@given(st.lists(VALUES, min_size=5, max_size=20))
def test_values_share_a_text_only_if_they_are_equal(values):
    by_text = {}
    for value in values:
        assert by_text.setdefault(canonical(value, "a"), value) == value


def test_plain_data_keeps_the_text_of_earlier_releases():
    assert canonical({"b": [{8, 0}], 1: None}, "a") == '{"b":[set(0,8)],1:null}'
    assert canonical({1: None, "b": [{0, np.int64(8)}]}, "a") == '{"b":[set(0,8)],1:null}'
    values = [b"1", PurePosixPath("a"), np.array([1], "<i8")]
    assert canonical(values, "a") == (
        '[bytes("31"),PurePosixPath(["a","None"]),ndarray(["<i8",[1],[1]])]'
    )


def test_the_exact_encoder_tells_equal_values_apart():
    pairs = [
        ([{"a": 1, "b": 2}], [{"b": 2, "a": 1}]),
        (Point({"a": 1, "b": 2}), Point({"b": 2, "a": 1})),
        (Counter("ab"), Counter("ba")),
        ({1}, frozenset({1})),
        (np.int8(100), 100),
        (datetime(2026, 1, 1), datetime(2026, 1, 1, fold=1)),  # noqa: DTZ001  # its text has no offset
    ]
    for first, second in pairs:
        assert canonical(first, "a") == canonical(second, "a")
        assert canonical(first, "a", ExactEncoder()) != canonical(second, "a", ExactEncoder())


def test_objects_with_hidden_state_and_cycles_are_refused():
    cycle = []
    cycle.append(cycle)
    locked = with_attribute(Session(), "_user", threading.Lock())
    for value in (object(), [Point], cycle, locked, Buffer(), defaultdict(lambda: 1), 10**5_000):
        with pytest.raises(InvalidArgumentError, match="argument session"):
            canonical(value, "session")
