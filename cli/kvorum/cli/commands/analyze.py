"""`kvorum analyze`: reports how much of a request log a prefix cache could reuse."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import asdict
from decimal import Decimal
from pathlib import Path
from typing import Any, Final

import click

from kvorum.cli.output import common_options
from kvorum.cli.parameters import SIZE
from kvorum.client.prompts.analysis import Cause, Report, Reuse, analyze
from kvorum.core import limits
from kvorum.core.pricing import PriceList, format_amount, parse_price
from kvorum.tools.inputs import open_log
from kvorum.tools.text import Table, format_size

_SHOWN_MAX: Final = 10
"""Bad lines and models in the text report."""
_MOVE: Final = "Move it behind the static text; in a conversation, behind the last turn."
_KINDS: Final = {
    "timestamp": ("A timestamp", _MOVE),
    "uuid": ("A UUID", _MOVE),
    "id": ("An id", _MOVE),
    "user": ("A user's name or details", _MOVE),
    "media": ("An image or file", "Put the static text first."),
    "text": ("Varying text", _MOVE),
    "tool_order": ("Reordered definitions", "Send the tools and their JSON keys in one order."),
    "tool_set": ("Changing definitions", "Send the same tools each time, with optional ones last."),
    "history": (
        "A dropped or edited turn",
        "Only append to a conversation, or shorten it rarely and by a lot.",
    ),
}


@click.command("analyze")
@click.argument("log", type=click.Path(allow_dash=True), default="-")
@click.option(
    "--tokenizer",
    metavar="NAME",
    help="Hugging Face model name or tokenizer.json; without it, tokens are estimated.",
)
@click.option(
    "--block-tokens",
    type=click.IntRange(1, limits.BLOCK_TOKENS_MAX),
    default=limits.BLOCK_TOKENS_DEFAULT,
    show_default=True,
    help="Tokens per block; only whole blocks are reused.",
)
@click.option(
    "--kv-bytes-per-token",
    type=SIZE,
    default="128KiB",
    show_default=True,
    help="KV size of one token. The default is that of Llama 3.1 8B in 16 bits.",
)
@click.option(
    "--list-price",
    metavar="PRICE",
    default="2.50/1M",
    show_default=True,
    help="Price of uncached prompt tokens, per token or such as 0.15/1M.",
)
@click.option(
    "--top", type=click.IntRange(0), default=5, show_default=True, help="Causes to report."
)
@common_options
def command(  # noqa: PLR0913  # one per flag
    *,
    log: str,
    tokenizer: str | None,
    block_tokens: int,
    kv_bytes_per_token: int,
    list_price: str,
    top: int,
    as_json: bool,
) -> None:
    """Report the prefix reuse in a log of requests, and what breaks it.

    LOG has OpenAI-style requests, LiteLLM's spend logs, or a trace of Mooncake, Dynamo or aiperf.
    It is JSON Lines, JSON or CSV, which may be gzipped, or a directory of such files; the default
    is standard input. Bad lines are reported and skipped. No cluster is needed.
    """
    prices = PriceList(parse_price(list_price, "--list-price"))
    is_directory = log not in ("", "-") and Path(log).is_dir()
    with nullcontext(Path(log)) if is_directory else open_log(log) as file:
        report = analyze(file, block_tokens=block_tokens, prices=prices, tokenizer=tokenizer)
    value = {
        "requests": report.requests,
        "tokens": report.tokens,
        "estimated": tokenizer is None and _has_text(report),
        "tokenizer": tokenizer,
        "models": report.models,
        "block_tokens": block_tokens,
        "kv_bytes_per_token": kv_bytes_per_token,
        "list_price": format_amount(prices.list_price),
        "list_cost": format_amount(prices.list_cost(report.tokens)),
        "current": _reuse_json(report.current, report, kv_bytes_per_token),
        "reordered": _reuse_json(report.reordered, report, kv_bytes_per_token),
        "causes": [
            {**asdict(cause), "examples": [one._asdict() for one in cause.examples]}
            for cause in report.causes[:top]
        ],
        "bad_line_count": report.bad_line_count,
        "bad_lines": [one._asdict() for one in report.bad_lines],
        "hashed_requests": report.hashed_requests,
        "shortened_requests": report.shortened_requests,
        "requests_per_s": report.requests_per_s,
        "notes": report.notes,
    }
    if as_json:  # ASCII, because a log may contain lone surrogates and C1 controls
        click.echo(json.dumps(value))
    else:
        click.echo("\n".join(map(_printable, _lines(report, value, top))))


def _has_text(report: Report) -> bool:
    return report.hashed_requests < report.requests


def _reuse_json(reuse: Reuse, report: Report, kv_bytes: int) -> dict[str, Any]:
    return {
        "reused_tokens": reuse.tokens,
        "reuse_ratio": reuse.tokens / max(report.tokens, 1),
        "hit_requests": reuse.requests,
        "saved": format_amount(reuse.saved),
        "cache": [
            {"percent": percent, "tokens": tokens, "bytes": tokens * kv_bytes}
            for percent, tokens in reuse.cache_tokens.items()
        ],
    }


def _lines(report: Report, value: dict[str, Any], top: int) -> Iterator[str]:
    source = f"by {value['tokenizer']}" if value["tokenizer"] else "estimated; see --tokenizer"
    if not _has_text(report):
        source = "as logged"
    rate = "" if report.requests_per_s is None else f" ({report.requests_per_s:.3g} per second)"
    yield f"Requests: {report.requests:,}{rate}"
    yield f"Prompt tokens: {report.tokens:,} ({source})"
    if len(report.models) > 1:
        models = [f"{name or 'unnamed'} ({count:,})" for name, count in report.models.items()]
        more = ", ..." * (len(models) > _SHOWN_MAX)
        yield f"Models, with no reuse between them: {', '.join(models[:_SHOWN_MAX])}{more}"
    yield from report.notes
    yield ""
    yield from _table(report, value).plain().split("\n")
    yield ""
    yield (
        f"Assumes blocks of {value['block_tokens']} tokens, "
        f"{format_size(value['kv_bytes_per_token'])} of KV per token, one replica, and a list "
        f"price of {format_amount(Decimal(value['list_price']).scaleb(6))} per million tokens."
    )
    if not _has_text(report):
        yield ""
        yield "Without text, nothing can be reordered, and what breaks reuse cannot be found."
    elif not report.causes:
        yield ""
        yield "Found nothing that breaks reuse by a whole block."
    for number, cause in enumerate(report.causes[:top], 1):
        yield from ("", "What breaks reuse:") if number == 1 else ("",)
        yield from _cause_lines(number, cause, report.tokens)
    if report.bad_lines:
        yield ""
        yield f"Bad lines, skipped: {report.bad_line_count:,}"
        yield from (f"  line {line}: {reason}" for line, reason in report.bad_lines[:_SHOWN_MAX])
        if report.bad_line_count > _SHOWN_MAX:
            yield f"  and {report.bad_line_count - _SHOWN_MAX:,} more"


def _table(report: Report, value: dict[str, Any]) -> Table:
    columns = {"as logged": report.current}
    if _has_text(report):
        columns["static text first"] = report.reordered
    cost, reuses = Decimal(value["list_cost"]), columns.values()
    places = 2 if cost >= 1 else 2 - cost.adjusted()

    def size(tokens: int) -> str:
        return f"{format_size(tokens * value['kv_bytes_per_token'])} ({tokens:,} tokens)"

    rows = [
        (
            "reusable tokens",
            *(f"{one.tokens:,} ({one.tokens / max(report.tokens, 1):.1%})" for one in reuses),
        ),
        (
            "requests with a hit",
            *(f"{one.requests:,} ({one.requests / report.requests:.1%})" for one in reuses),
        ),
        (
            f"money saved, of {cost:,.{places}f}",
            *(f"{one.saved:,.{places}f} ({one.saved / (cost or 1):.1%})" for one in reuses),
        ),
        *(
            (
                f"cache for {percent}% of the reuse",
                *(size(one.cache_tokens[percent]) for one in reuses),
            )
            for percent in report.current.cache_tokens
        ),
    ]
    return Table("", ("", *columns), rows, left=("",))


def _cause_lines(number: int, cause: Cause, tokens: int) -> Iterator[str]:
    title, advice = _KINDS[cause.kind]
    yield f"{number}. {title} in {cause.place}"
    yield (
        f"   Costs {cause.lost_tokens:,} tokens ({cause.lost_tokens / tokens:.1%}) in "
        f"{cause.requests:,} of the requests"
        + ("." if cause.fixed_by_reordering else "; reordering does not recover them.")
    )
    yield from (f"     log line {line}: {excerpt}" for line, excerpt in cause.examples)
    yield f"   {advice}"


def _printable(line: str) -> str:
    """Escape what a terminal would interpret, or could not encode."""
    text = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line)
    encoding = sys.stdout.encoding or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)
