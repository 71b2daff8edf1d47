"""Formats results (stdout) and errors (stderr), and defines `--json` and `--debug`.

There are three forms: JSON lines, rich tables on a terminal, and plain text for pipes and logs.
This module does not import the client, so that `kvorum node` does not load it.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeVar

import click

from kvorum.core.errors import KvorumError
from kvorum.tools.errors import (
    CommandError,
    ExitCode,
    NotFoundError,
    UnconfirmedError,
    UsageError,
    exit_code_for,
)

JsonObject = Mapping[str, Any]


_PARTS: Final = ("field", "limit", "reason", "hint")


FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


def print_json(value: JsonObject) -> None:
    """Write `value` as one line of JSON on stdout and flush."""
    print(json.dumps(value, ensure_ascii=False, separators=(", ", ": ")), flush=True)


def print_result(as_json: bool, value: JsonObject, text: str) -> None:
    """Write a result as JSON or as text."""
    if as_json:
        print_json(value)
    else:
        print(text, flush=True)


def print_progress(text: str) -> None:
    """Write a line on stderr and flush."""
    print(text, file=sys.stderr, flush=True)


@contextlib.contextmanager
def unless_output_fails() -> Iterator[None]:
    """End the block at a failed write, for a service that must outlive its terminal or pipe."""
    try:
        yield
    except OSError:
        drop_failed_output()


def drop_failed_output() -> None:
    """Discard what stdout and stderr cannot take, which would change the exit status to 120."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except OSError:
            descriptor = stream.fileno()
            original = os.dup(descriptor)
            with open(os.devnull, "wb") as sink:  # noqa: PTH123  # a name that `os` defines
                os.dup2(sink.fileno(), descriptor)
            stream.flush()
            os.dup2(original, descriptor)  # a full disk may have room again later
            os.close(original)


def is_terminal() -> bool:
    """Whether stdout is a terminal."""
    return sys.stdout.isatty()


def report(error: Exception, *, as_json: bool) -> ExitCode:
    """Write `error` as one line and return its exit code.

    JSON goes to stdout unless that fails; text goes to stderr.
    """
    value, exit_code = describe(error)
    if as_json:
        try:
            print_json({"error": value})
        except OSError:
            # silence the final flush
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        else:
            return exit_code
    with unless_output_fails():
        print(_line(value), file=sys.stderr, flush=True)
    return exit_code


def describe(error: Exception) -> tuple[dict[str, Any], ExitCode]:
    """Return the JSON form of `error`, or of the first error in a group, and its exit code."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    match error:
        case KvorumError():
            return _value(error.code.name, error, retryable=error.retryable), exit_code_for(error)
        case CommandError():
            value = _value(error.code, error, retryable=error.exit_code is ExitCode.UNAVAILABLE)
            if isinstance(error, UnconfirmedError):
                value["nodes"] = list(error.nodes)
            if isinstance(error, NotFoundError):
                value["reason"] = error.reason or None
            return value, error.exit_code
        case click.ClickException():
            return _describe_click(error), ExitCode.USAGE
        case _:
            text = f"{type(error).__name__}: {error}"
            internal = CommandError(text, hint="--debug shows the traceback")
            return _value("INTERNAL", internal), ExitCode.FAILURE


def _describe_click(error: click.ClickException) -> dict[str, Any]:
    field = ""
    match error:
        case click.NoSuchOption():
            field = error.option_name
        case click.BadParameter(param=click.Parameter() as param):
            field = param.opts[0] if param.param_type_name == "option" else str(param.name)
        case click.BadOptionUsage():
            field = error.option_name
    message = error.format_message()
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is not None:
        if isinstance(error, click.NoSuchOption) and isinstance(context.command, click.Group):
            message += f" Flags go after the command: {context.command_path} COMMAND {field}."
        message += f" See {context.command_path} --help"
    return _value(UsageError.code, UsageError(message, field=field))


def _value(
    code: str, error: KvorumError | CommandError, *, retryable: bool = False
) -> dict[str, Any]:
    return {
        "code": code,
        "message": error.message,
        "field": error.field or None,
        "limit": error.limit or None,
        "hint": error.hint or None,
        "retryable": retryable,
    }


def _line(value: Mapping[str, Any]) -> str:
    """Return an error as one line, however many its message has."""
    message = " | ".join(str(value["message"]).splitlines())
    details = [f"{part}: {value[part]}" for part in _PARTS if value.get(part)]
    return "; ".join([f"kvorum: {value['code']}: {message}", *details])


def stacked(*options: Callable[[Any], Any]) -> Callable[[FunctionT], FunctionT]:
    """Return one decorator for several flags, which the help lists in this order."""

    def decorate(function: FunctionT) -> FunctionT:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


common_options: Final = stacked(
    click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line."),
    click.option(
        "--debug",
        is_flag=True,
        expose_value=False,
        help="Log everything, and show tracebacks.",
    ),
)
"""Adds `--json` (as `as_json`) and `--debug`, which only `kvorum.cli.main` reads."""
