"""`kvorum restore`: restores a backup into a running cluster."""

from __future__ import annotations

import click
import msgspec

from kvorum.cli.options import admin_options
from kvorum.cli.output import print_result
from kvorum.client import AsyncAdmin
from kvorum.tools.backup.format import read_manifest
from kvorum.tools.backup.restore import RestoreRun
from kvorum.tools.backup.series import to_restore
from kvorum.tools.backup.storage import open_storage
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.text import format_count


@click.command("restore")
@click.argument("location")
@click.option(
    "--replace-tenants",
    is_flag=True,
    help="Give tenants the tokens that they have in the backup, and remove the other tenants.",
)
@admin_options
def command(
    *, location: str, replace_tenants: bool, connection: ConnectionOptions, as_json: bool
) -> None:
    """Restore the backup at LOCATION, a directory or a URL such as s3://bucket/prefix.

    The cluster needs the key_secret of the one that was backed up; its shards may differ. The whole
    backup is verified first. Only what the cluster lacks is added, so an interrupted restore can
    be run again. Of a series written with `kvorum backup --keep`, the newest is restored,
    unless it is of a rebuilt cluster into which the earlier ones were not restored.
    """
    storage = open_storage(to_restore(location))
    manifest = read_manifest(storage)

    async def restore(admin: AsyncAdmin) -> RestoreRun:
        run = RestoreRun(
            admin, storage, manifest, connection.timeout_s, replace_tenants=replace_tenants
        )
        await run.run()
        return run

    done = run_admin(connection, restore)
    counts, summary = done.counts, manifest.summary
    created = (
        f"created {format_count(counts['tenants'], 'tenant')} and "
        f"{format_count(counts['namespaces'], 'namespace')}; entries: {counts['stored']} stored, "
        f"{counts['present']} already present, {counts['expired']} expired"
    )
    lines = [
        f"restored the backup of {summary.contents()}",
        created,
        *summary.losses(),
    ]
    if done.absent_hosts:
        lines.append(
            "host nodes that have not joined yet, and need this cluster's host token: "
            + " ".join(done.absent_hosts)
        )
    value = {
        **counts,
        "absent_hosts": done.absent_hosts,
        "backup": msgspec.to_builtins(summary),
        "losses": summary.losses(),
    }
    print_result(as_json, value, "\n".join(lines))
