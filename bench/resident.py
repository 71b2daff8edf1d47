"""Measures the resident memory of a process tree."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

_KIB: Final = 1024


def resident_bytes(pid: int) -> int:
    """Return the resident memory of a process and its descendants, in bytes.

    Anonymous and file-backed memory count by proportional set size. Shared memory counts once, from
    the process that maps the most: it maps the arena and every staging area. Clients that also map
    the arena do not reduce the result.
    """
    process = psutil.Process(pid)
    family = (pid, *(one.pid for one in process.children(recursive=True)))
    rolled = [_rollup(one) for one in family]
    own = sum(one["Pss_Anon"] + one["Pss_File"] for one in rolled)
    return own + max(_shared(one) for one in family)


def _rollup(pid: int) -> Mapping[str, int]:
    return _table(Path(f"/proc/{pid}/smaps_rollup"))


def _shared(pid: int) -> int:
    return _table(Path(f"/proc/{pid}/status"))["RssShmem"]


def _table(path: Path) -> Mapping[str, int]:
    """Return the sizes in a /proc table, in bytes."""
    fields = (line.split() for line in path.read_text().splitlines())
    return {one[0].rstrip(":"): int(one[1]) * _KIB for one in fields if one[-1] == "kB"}
