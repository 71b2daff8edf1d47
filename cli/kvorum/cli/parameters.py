"""Click parameter types for sizes, durations and addresses, and reading of files named by flags.

This module does not import the client, so that `kvorum node` does not load it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import click
from click.core import ParameterSource

from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.values import (
    parse_duration,
    parse_host,
    parse_number,
    parse_rate,
    parse_size,
    parse_size_per_s,
    parse_unit_price,
    quote_input,
    split_list,
)
from kvorum.system.local_peers import Users

_INPUTS: Final = "kvorum.inputs"
"""The key in `click.Context.meta` of each parsed parameter, with its text and its value."""


class Parsed(click.ParamType):  # type: ignore[type-arg]  # not generic in click 8.2
    """A value that a parser reads, such as one of `kvorum.core.parsing.values`."""

    def __init__(self, name: str, parse: Callable[[str, str], object]) -> None:
        self.name = name
        self._parse = parse

    def with_field(self, field: str) -> Parsed:
        """Return this type with another `field` in its errors than the parameter's flag."""
        return Parsed(self.name, lambda text, _: self._parse(text, field))

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> object:
        """Parse text; a default may be parsed already."""
        if not isinstance(value, str):
            return value
        parsed = self._parse(value, param.opts[0] if param else self.name)
        if param and ctx:
            ctx.meta.setdefault(_INPUTS, []).append((param, value, parsed))
        return parsed


@contextmanager
def quoting_inputs(context: click.Context) -> Iterator[None]:
    """Make an error about the value of a `Parsed` parameter quote its text.

    The error's field must be the parameter's name or its flag, with or without the dashes.
    """
    try:
        yield
    except InvalidArgumentError as error:
        for param, text, value in context.meta.get(_INPUTS, ()):
            flag = param.opts[0]
            label = flag if isinstance(param, click.Option) else param.human_readable_name
            for field in (param.name, flag, flag.removeprefix("--")):
                quote_input(error, field, text, value, label)
        raise


def is_given(parameter: str) -> bool:
    """Return whether the command line or the environment has set a parameter of this command."""
    source = click.get_current_context().get_parameter_source(parameter)
    return source is not ParameterSource.DEFAULT


def is_on_command_line(parameter: str) -> bool:
    """Like `is_given`, without the environment."""
    source = click.get_current_context().get_parameter_source(parameter)
    return source is ParameterSource.COMMANDLINE


def _parse_users(text: str, field: str) -> str:
    Users(text, field).check_names()
    return text


SIZE: Final = Parsed("size", parse_size)
"""Bytes, from text such as 512MiB."""
ADDRESSES: Final = Parsed("host:port,...", lambda text, _: split_list(text))
"""A tuple of endpoints, from a comma-separated list. The client validates them."""
HOST: Final = Parsed("host", parse_host)
"""A DNS name or an IP address."""
USERS: Final = Parsed("users", _parse_users)
"""The text of `allow_users`, whose names exist on this machine."""
NUMBER: Final = Parsed("number", parse_number)
"""A float, from text such as 0.7 or 70%."""
RATE: Final = Parsed("rate", parse_rate)
"""Bytes per second, from text such as 4GB/s or 25Gbit."""
SIZE_PER_S: Final = Parsed("rate", parse_size_per_s)
"""Whole bytes per second, from a rate or a size."""
GB_PRICE: Final = Parsed("price", parse_unit_price)
GIB_PRICE: Final = Parsed("price", lambda text, field: parse_unit_price(text, field, "GiB"))
HOUR_PRICE: Final = Parsed("price", lambda text, field: parse_unit_price(text, field, "hour|hr|h"))


def duration(min_s: float = 0.0, max_s: float = math.inf) -> Parsed:
    """Return the type of a number of seconds within a range, from text such as 90 or 5m."""

    def parse(text: str, field: str) -> float:
        seconds = parse_duration(text, field)
        if not min_s <= seconds <= max_s:
            limit = f"{min_s:g} to {max_s:.10g} s" if max_s < math.inf else f"at least {min_s:g} s"
            raise InvalidArgumentError(f"{field} is {shown(text)}", field=field, limit=limit)
        return seconds

    return Parsed("duration", parse)
