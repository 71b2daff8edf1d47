"""`kvorum backup`: takes or verifies a backup."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Final

import click
import msgspec

from kvorum.cli.options import observer_options
from kvorum.cli.output import print_result
from kvorum.cli.parameters import SIZE_PER_S
from kvorum.client import AsyncAdmin
from kvorum.tools.backup import series
from kvorum.tools.backup.export import BackupRun
from kvorum.tools.backup.format import Summary, read_manifest, verify
from kvorum.tools.backup.storage import open_storage
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import ExitCode, FileError, UsageError

_THROTTLE_DEFAULT: Final = "128MiB"


@click.command("backup")
@click.argument("location")
@click.option(
    "--verify",
    "only_verify",
    is_flag=True,
    help="Check the existing backup at LOCATION instead. Needs no cluster.",
)
@click.option(
    "--from-survivors",
    is_flag=True,
    help="Read the surviving replicas without a quorum, and report what may be lost.",
)
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="COUNT",
    help="Write to a new subdirectory of LOCATION, then delete all but this many of this "
    "cluster's backups there.",
)
@click.option(
    "--throttle",
    "bytes_per_s",
    type=SIZE_PER_S,
    default=_THROTTLE_DEFAULT,
    show_default=True,
    metavar="SIZE",
    help="Bytes per second; 0 for no limit.",
)
@observer_options
def command(  # noqa: PLR0913  # click gives each flag as an argument
    *,
    location: str,
    only_verify: bool,
    from_survivors: bool,
    keep: int | None,
    bytes_per_s: int,
    connection: ConnectionOptions,
    as_json: bool,
) -> int:
    """Back up tenants, namespaces, settings, usage and the strong tier while the cluster serves.

    LOCATION is an empty directory, or a URL such as s3://bucket/prefix. Needs the admin token. The
    eventual tier is a cache and is not included. Keep the cluster file too: a restore needs its
    key_secret. Exits with 1 if an entry was unreadable.

    \b
      kvorum backup /backups/monday
      kvorum backup /backups/monday --verify
      kvorum backup s3://bucket/kvorum --keep 7
      kvorum backup /backups/rescue --from-survivors    (two zones are lost for good)
    """  # noqa: D301  # click needs a real backspace character
    if only_verify and (from_survivors or keep):
        other = "--keep" if keep else "--from-survivors"
        raise UsageError(f"--verify and {other} exclude each other", field="--verify")
    others: list[str] = []
    if only_verify:
        storage = open_storage(series.newest(location))
        manifest = read_manifest(storage)
        verify(storage, manifest)
        summary = manifest.summary
    else:

        async def take(target: str, admin: AsyncAdmin) -> Summary:
            run = BackupRun(
                admin,
                open_storage(target),
                zone=connection.zone,
                bytes_per_s=bytes_per_s or float("inf"),
                retry_s=connection.timeout_s,
                from_survivors=from_survivors,
            )
            try:
                return await run.run()
            except BaseException:
                if keep:  # no later run prunes an incomplete backup
                    with contextlib.suppress(FileError):
                        run.discard()
                raise

        def write(target: str) -> Summary:
            return run_admin(connection, partial(take, target))

        if keep:
            target, summary = series.write_next(location, write)
            others = series.prune(location, target, keep)
        else:
            summary = write(location)
    head = f"{'verified the backup of' if only_verify else 'backed up'} {summary.contents()}"
    value = {**msgspec.to_builtins(summary), "losses": summary.losses(), "not_pruned": others}
    lines = [head, *summary.losses()]
    if others:
        lines.append(f"kept, because they are incomplete or of another cluster: {' '.join(others)}")
    print_result(as_json, value, "\n".join(lines))
    return ExitCode.FAILURE if summary.missing and not summary.from_survivors else ExitCode.OK
