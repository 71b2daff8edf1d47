"""The host nodes in `kvorum status`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from kvorum.client.admin.hosts import HostInfo
from kvorum.core.status.host_status import by_urgency, host_status, host_totals
from kvorum.core.status.supply import supply_status
from kvorum.tools.text import Table, format_size

ROWS_MAX: Final = 12
_ABSENT: Final = "has not joined since the restore: give it the new host token, or stop it"
_COLUMNS: Final = (
    *("host", "state", "supplied", "local hits", "remote hits"),
    *("fill", "arena", "disk fill", "disk", "blocks"),
)


def host_reports(hosts: Iterable[HostInfo]) -> list[dict[str, Any]]:
    """Return the hosts as the JSON report has them."""
    return [
        {
            "name": host.name,
            "zone": host.zone,
            "address": host.address,
            "version": host.version,
            "http_url": host.http_url or None,
            "silent_s": host.silent_s,
            **host_status(host.problem, host.counters),
        }
        for host in hosts
    ]


def shown_hosts(hosts: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the hosts that get a row of their own."""
    return by_urgency(hosts)[:ROWS_MAX]


def host_tables(hosts: Sequence[dict[str, Any]], absent: Sequence[str]) -> tuple[Table, Table]:
    """Return the table of the hosts, and that of their problems, with the `absent` ones."""
    shown, others = shown_hosts(hosts), by_urgency(hosts)[ROWS_MAX:]
    rows = [_row(host["name"], host["state"], [host]) for host in shown]
    for name, group in ((f"{len(others)} more in --json", others), ("all hosts", hosts)):
        if group and len(hosts) > 1:
            serving = sum(not host["problem"] for host in group)
            rows.append(_row(name, f"{serving}/{len(group)} serve", group))
    problems: list[tuple[str, ...]] = [
        (text, host["name"]) for host in shown for text in _problems(host)
    ]
    problems += [(_ABSENT, name) for name in absent]
    heads = ("trouble", "host")
    table = Table("Host nodes", _COLUMNS, rows, ("host", "state"))
    if len(hosts) == 1 and not hosts[0]["remote_hit_blocks"]:
        table = table.without("remote hits")
    if not any(host["disk"] for host in hosts):
        table = table.without("disk fill").without("disk")
    return (
        table,
        Table("Problems of host nodes", heads, problems, heads),
    )


def _problems(host: dict[str, Any]) -> Iterator[str]:
    if host["problem"] and host["state"] != "leaving":
        yield host["problem"]
        if host["single_pins"]:
            yield f"it had pinned blocks with one copy: {host['single_pins']}"
        return
    disk = host["disk"]
    if disk and disk["state"] != "ok":
        yield f"disk: {disk['state']}"
    if host["copy_problem"]:
        yield host["copy_problem"]
    if host["single_pins"]:
        yield f"pinned blocks with one copy: {host['single_pins']}"
    if host["slow_holders"]:
        yield f"avoids slow holders: {', '.join(host['slow_holders'])}"


def _row(name: str, state: str, hosts: Sequence[dict[str, Any]]) -> tuple[str, ...]:
    sums = host_totals(hosts)
    looked_up = sums["local_hit_blocks"] + sums["remote_hit_blocks"] + sums["missed_blocks"]
    supplied = supply_status([sums])
    return (
        name,
        state,
        "-" if supplied is None or supplied["share"] is None else f"{supplied['share']:.1%}",
        _share(sums["local_hit_blocks"], looked_up),
        _share(sums["remote_hit_blocks"], looked_up),
        _share(sums["used_bytes"], sums["arena_bytes"]),
        format_size(sums["arena_bytes"]) if sums["arena_bytes"] else "-",
        _share(sums["disk_used_bytes"], sums["disk_size_bytes"]),
        format_size(sums["disk_size_bytes"]) if sums["disk_size_bytes"] else "-",
        str(sums["blocks"]) if sums["arena_bytes"] else "-",
    )


def _share(part: int, whole: int) -> str:
    return f"{part / whole:.1%}" if whole else "-"
