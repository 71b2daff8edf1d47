"""`kvorum shards`: lists shards and migrates slots between them."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Final

import click

from kvorum.cli.groups import Group
from kvorum.cli.options import admin_options, connection_options
from kvorum.cli.output import print_result, stacked
from kvorum.cli.parameters import SIZE_PER_S, Parsed
from kvorum.client import AsyncAdmin
from kvorum.client.admin.shards import Moves, PlannedMove
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.pacing.rate_limiter import UNLIMITED_BYTES_PER_S
from kvorum.core.parsing.values import parse_size_per_s
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ExitCode, NotFoundError, UsageError
from kvorum.tools.text import Table, format_count, format_size

POLL_S: Final = 1.0
"""Interval between progress requests."""
SILENCE_S: Final = 60.0
"""`--wait` fails after this long without a response; the migration itself continues."""

_CANCELLED_ADVICE: Final = (
    "\na plan is cancelled on request, or if its pins no longer fit; --dry-run then shows the sizes"
)

_SHARD: Final = click.IntRange(0, limits.SHARDS_MAX - 1)
_THROTTLE: Final = Parsed("rate", lambda text, _: parse_size_per_s(text or "0", "throttle"))
"""Empty text, like 0, keeps the current limit."""


@click.group("shards", cls=Group)
def command() -> None:
    """List shards, and move slots between them while the cluster serves."""


_plan_options: Final = stacked(
    click.option(
        "--weight",
        "weights",
        multiple=True,
        metavar="SHARD=SHARE",
        help="A shard's weight in this plan, 1 by default; repeatable.",
    ),
    click.option(
        "--throttle",
        "bytes_per_s",
        type=_THROTTLE,
        default=0,
        metavar="SIZE",
        help="Copy rate limit in bytes per second, such as 64MiB.",
    ),
    click.option("--dry-run", is_flag=True, help="Show the plan without starting it."),
    click.option("--wait", is_flag=True, help="Show progress until the plan has finished."),
    admin_options,
)
"""Adds the flags shared by the commands that create a plan."""


@command.command("list")
@connection_options
def list_all(*, connection: ConnectionOptions, as_json: bool) -> None:
    """List the shards with the slots that they own."""
    found = run_admin(connection, lambda admin: admin.shards.infos())
    rows: list[tuple[str, ...]] = [
        (str(one.shard), str(one.slots), f"{one.slots / limits.SLOTS:.1%}", ", ".join(one.nodes))
        for one in found
    ]
    table = Table("Shards", ("shard", "slots", "share", "nodes"), rows, ("nodes",))
    print_result(as_json, {"shards": [asdict(one) for one in found]}, table.plain())


@command.command("add")
@click.argument("shards", nargs=-1, required=True, type=_SHARD, metavar="SHARD...")
@_plan_options
def add(*, shards: Sequence[int], **options: Any) -> int:  # noqa: ANN401  # see `_plan_options`
    """Give each SHARD its share of the slots. Its nodes must be running and own none yet."""
    return _rebalance(add=shards, **options)


@command.command("remove")
@click.argument("shards", nargs=-1, required=True, type=_SHARD, metavar="SHARD...")
@_plan_options
def remove(*, shards: Sequence[int], **options: Any) -> int:  # noqa: ANN401  # see `_plan_options`
    """Move all slots off each SHARD, so that it can be retired. Refused if pins would end."""
    return _rebalance(remove=shards, **options)


@command.command("retire")
@click.argument("shards", nargs=-1, required=True, type=_SHARD, metavar="SHARD...")
@admin_options
def retire(*, shards: Sequence[int], connection: ConnectionOptions, as_json: bool) -> None:
    """Remove the members of each SHARD from the cluster; they exit. It must own no slots."""

    async def work(admin: AsyncAdmin) -> dict[int, tuple[str, ...]]:
        return {shard: await admin.shards.retire(shard) for shard in dict.fromkeys(shards)}

    retired = run_admin(connection, work)
    lines = [f"shard {at} retired: {', '.join(names)}" for at, names in retired.items() if names]
    if absent := [f"shard {at} has no members" for at, names in retired.items() if not names]:
        raise NotFoundError("; ".join([*absent, *lines]))
    value = {"retired": [name for names in retired.values() for name in names]}
    print_result(as_json, value, "\n".join(lines))


@command.command("rebalance")
@_plan_options
def rebalance(**options: Any) -> int:  # noqa: ANN401  # see `_plan_options`
    """Spread the slots evenly, or by weight, over the shards that own any."""
    return _rebalance(**options)


@command.command("status")
@click.option("--wait", is_flag=True, help="Show progress until the plan has finished.")
@admin_options
def status(*, wait: bool, connection: ConnectionOptions, as_json: bool) -> int:
    """Show the progress of the latest plan."""
    moves = run_admin(connection, _followed if wait else lambda admin: admin.shards.moves())
    print_result(as_json, asdict(moves), _described(moves))
    return ExitCode.OK


@command.command("throttle")
@click.argument("bytes_per_s", type=SIZE_PER_S.with_field("size"), metavar="SIZE")
@admin_options
def throttle(*, bytes_per_s: int, connection: ConnectionOptions, as_json: bool) -> None:
    """Limit all copies together to SIZE bytes per second, such as 64MiB; 1TiB for no limit."""
    run_admin(connection, lambda admin: admin.shards.throttle(bytes_per_s))
    text = f"moves may copy {format_size(bytes_per_s)} per second"
    print_result(as_json, {"bytes_per_s": bytes_per_s}, text)


@command.command("cancel")
@click.argument("batches", nargs=-1, type=click.IntRange(1), metavar="[BATCH...]")
@admin_options
def cancel(*, batches: Sequence[int], connection: ConnectionOptions, as_json: bool) -> None:
    """Cancel each BATCH, or all batches, whose owner has not changed yet."""
    count = run_admin(connection, lambda admin: admin.shards.cancel(batches))
    text = f"{count} {'batch' if count == 1 else 'batches'} cancelled"
    if count < len(set(batches)):
        raise NotFoundError(
            f"{text} of {len(set(batches))}: the others are unknown, or have changed their owner"
        )
    print_result(as_json, {"cancelled_batches": count}, text)


def _rebalance(  # the commands' flags
    *,
    weights: Sequence[str],
    bytes_per_s: int,
    dry_run: bool,
    wait: bool,
    connection: ConnectionOptions,
    as_json: bool,
    **shards: Sequence[int],
) -> int:
    shares = dict(map(_weight, weights))

    async def work(admin: AsyncAdmin) -> tuple[list[PlannedMove], Moves | None]:
        planned = await admin.shards.rebalance(
            add=shards.get("add", ()),
            remove=shards.get("remove", ()),
            weights=shares,
            bytes_per_s=bytes_per_s,
            dry_run=dry_run,
        )
        is_followed = wait and planned and not dry_run
        if is_followed and not as_json:
            print(_plan_text(planned), flush=True)
        return planned, await _followed(admin) if is_followed else None

    planned, moves = run_admin(connection, work)
    value = {"moves": [asdict(one) for one in planned], "dry_run": dry_run}
    if moves is None:
        begun = "" if dry_run or not planned else "\n`kvorum shards status` shows the progress"
        print_result(as_json, value, _plan_text(planned) + begun)
        return ExitCode.OK
    advice = _CANCELLED_ADVICE if moves.cancelled else ""
    print_result(as_json, value | {"status": asdict(moves)}, _described(moves) + advice)
    return ExitCode.FAILURE if moves.cancelled else ExitCode.OK


async def _followed(admin: AsyncAdmin) -> Moves:
    """Poll until the plan has finished, showing progress on a terminal; return its last state.

    Raises:
        KvorumError: a permanent error, or no response for `SILENCE_S`.
    """
    shown, responded_at = "", time.monotonic()
    while True:
        try:
            moves = await admin.shards.moves()
        except KvorumError as error:
            if not error.retryable or time.monotonic() - responded_at > SILENCE_S:
                raise
        else:
            responded_at = time.monotonic()
            text = _described(moves).partition("\n")[0]
            if text != shown and sys.stderr.isatty():
                print(text, file=sys.stderr, flush=True)
                shown = text
            if moves.is_over:
                return moves
        await asyncio.sleep(POLL_S)


def _weight(text: str) -> tuple[int, int]:
    shard, _, share = text.partition("=")
    if not (shard.isdecimal() and share.isdecimal()):
        raise UsageError(f"invalid weight {text!r}", field="--weight", limit="SHARD=SHARE")
    return int(shard), int(share)


def _plan_text(planned: Sequence[PlannedMove]) -> str:
    if not planned:
        return "the slots are balanced: nothing moves"
    return "\n".join(
        f"shard {one.source} -> {one.target}: {format_count(one.slots, 'slot')}" for one in planned
    )


def _described(moves: Moves) -> str:
    """Format the progress: one summary line, and one line per active batch."""
    if not moves.slots:
        return "no slots have moved"
    parts = [f"{moves.moved} of {moves.slots} slots moved"]
    if moves.cancelled:
        parts.append(f"{moves.cancelled} cancelled")
    if moves.moved + moves.cancelled < moves.slots:
        eta = "not known yet" if moves.eta_s is None else f"{moves.eta_s:.0f} s"
        parts.append(f"time left: {eta}")
        if moves.bytes_per_s < UNLIMITED_BYTES_PER_S:
            parts.append(f"at most {format_size(moves.bytes_per_s)} per second")
    if not moves.is_over:
        parts.append(f"driver: {moves.driver or 'none'}")
    lines = [", ".join(parts)]
    lines += [
        f"batch {one.number}: shard {one.source} -> {one.target}, "
        f"{format_count(one.slots, 'slot')}, {one.step} for {one.since_s:.0f} s"
        for one in moves.batches
        if one.step not in ("planned", "done")
    ]
    return "\n".join(lines)
