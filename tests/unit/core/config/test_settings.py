"""Declaring, loading and validating settings, on a class that has each kind."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from operator import attrgetter

import pytest

from kvorum.core.config import settings
from kvorum.core.config.settings import check_fields, choice, load, require_order, setting
from kvorum.core.errors import InvalidArgumentError


@dataclass(frozen=True, slots=True, kw_only=True)
class Pool:
    threads_min: int = setting(1, settings.INTEGER, 1, 64)
    threads_max: int = setting(8, settings.INTEGER, 1, 64)

    def __post_init__(self):
        check_fields(self)
        require_order(self, "threads_min", "threads_max")


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    name: str
    verbose: bool = False
    strict: bool = setting(False, settings.BOOLEAN)
    label: str = setting("a", settings.TEXT, 1, 3)
    mode: str = choice("auto", ("auto", "off"))
    memory: int = setting(0, settings.SIZE, 0, 1 << 30)
    share: float = setting(0.5, settings.NUMBER, above=0, below=1)
    wait_s: float | None = setting(None, settings.DURATION, 0, 3_600)
    link: float = setting(1.0, settings.RATE, above=0)
    repair: int = setting(0, settings.SIZE_PER_S, 0)
    price: float = setting(0.0, settings.PRICE, 0, 1)
    pool: Pool = field(default_factory=Pool)

    def __post_init__(self):
        check_fields(self)


@pytest.mark.parametrize(
    ("name", "given", "expected"),
    [
        ("name", " a b\r\n", " a b"),
        ("verbose", "Yes", True),
        ("strict", True, True),
        ("label", "abc", "abc"),
        ("mode", " OFF ", "off"),
        ("memory", "1GiB", 1 << 30),
        ("memory", 1e9, 10**9),
        ("share", "70%", 0.7),
        ("wait_s", "1h", 3_600.0),
        ("wait_s", 0, 0),
        ("link", "8Gbps", 1e9),
        ("link", 0.5, 0.5),
        ("repair", "64MiB/s", 64 << 20),
        ("price", "$0.02/GB", 0.02),
        ("pool.threads_max", " 64 ", 64),
        ("pool.threads_min", 8, 8),
    ],
)
def test_a_value_is_read_by_its_kind(name, given, expected):
    value = attrgetter(name)(load(Server, {"name": "s", name: given}))
    assert (value, type(value)) == (expected, type(expected))


@pytest.mark.parametrize(
    ("name", "given", "advice"),
    [
        ("name", 7, "text"),
        ("verbose", 1, "true or false"),
        ("label", "", "1 to 3 characters"),
        ("label", "abcd", "1 to 3 characters"),
        ("mode", "on", "one of auto, off"),
        ("memory", (1 << 30) + 1, "0 to 1073741824"),
        ("memory", 1.5, "an integer"),
        ("memory", True, "an integer"),
        ("memory", math.inf, "an integer"),
        ("share", 0, "above 0, below 1"),
        ("share", "100%", "above 0, below 1"),
        ("share", math.nan, "above 0, below 1"),
        ("wait_s", [1], "a number"),
        ("link", "1Gb", "bits as 8Gbit"),
        ("repair", "10Gb", "bits as 8Gbit"),
        ("repair", "1Gb/s", "bits as 8Gbit"),
        ("pool.threads_max", "2.5", "a whole number"),
        ("pool.threads_max", 0, "1 to 64"),
        ("pool.threads_min", 9, "at most threads_max, which is 8"),
        ("memmory", 1, "did you mean memory?"),
        ("pol", {}, "did you mean pool?"),
        ("threads_max", 1, "did you mean pool.threads_max?"),
        ("xyz", 1, "memory, mode, name"),
    ],
)
def test_an_error_names_the_setting_and_says_what_it_takes(name, given, advice):
    with pytest.raises(InvalidArgumentError) as caught:
        load(Server, {"name": "s", name: given})
    assert caught.value.field == name
    assert advice in caught.value.limit + caught.value.hint


def test_a_setting_without_a_default_is_required():
    with pytest.raises(InvalidArgumentError, match="name is not set"):
        load(Server, {})


@pytest.mark.parametrize("given", [{"strict": 1}, {"memory": "1GiB"}, {"share": None}])
def test_an_argument_of_the_wrong_type_is_refused(given):
    with pytest.raises(InvalidArgumentError) as caught:
        Server(name="s", **given)
    assert caught.value.field in given


def test_a_whole_float_is_stored_as_an_integer():
    assert repr(Pool(threads_max=1e1).threads_max) == "10"
