"""Counts the Python bytecodes that an operation executes in the client and in the nodes.

    python -m bench.bytecodes [--json] [--cases blocks,long1,long4,copies,strong] [--top N]
                              [--baseline PYTHON]

The processes are real and use TCP, without busy polling, stripes or hedges. Unlike a time, the
count hardly depends on the machine or its load. It does depend on the version of Python, and says
nothing about the work in C or in the kernel.

`blocks` and the long lookups report the cheapest of ten calls, which is one without timers. Calls
of `copies` and `strong` take too long for that, so what an idle cluster executes in the same time
is subtracted; their figures vary more. `data` and `control` are sums over the nodes' two kinds of
processes, of which only the former serves the short calls.

--top lists the most expensive functions, and --baseline adds the ratio to the Kvorum of another
interpreter.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from bench.bytecodes.cases import CASES
from bench.bytecodes.meter import Counts
from kvorum.tools.bench.installation import CURRENT, Installation
from tests import machine_lock

_HERE: Final = Path(__file__).resolve().parent


def run(cases: Sequence[str], installation: Installation = CURRENT) -> dict[str, Counts]:
    """Return the counts of each operation of the cases."""
    python = installation.python or sys.executable
    with tempfile.TemporaryDirectory() as sockets:
        done = subprocess.run(
            [python, "-m", "bench.bytecodes.cases", *cases],
            cwd=_HERE.parents[1],
            env={**os.environ, "PYTHONPATH": str(_HERE / "site"), "KVORUM_BYTECODES": sockets},
            stdout=subprocess.PIPE,
            check=True,
        )
    operations: dict[str, Counts] = json.loads(done.stdout)
    return operations


def totals(counts: Counts) -> dict[str, int]:
    """Return the bytecodes of each role, and of `all`."""
    by_role = {role: round(sum(functions.values())) for role, functions in counts.items()}
    return {**by_role, "all": sum(by_role.values())}


def _row(name: str, counts: Counts, baseline: Counts | None) -> dict[str, Any]:
    row: dict[str, Any] = {"operation": name, "bytecodes": totals(counts)}
    if baseline is not None:
        row["baseline"] = totals(baseline)
        row["over_baseline"] = {
            role: round(count / row["baseline"][role], 2)
            for role, count in row["bytecodes"].items()
            if row["baseline"][role]
        }
    return row


def _print(row: dict[str, Any], counts: Counts, top: int) -> None:
    ratios = {role: f"({ratio:.2f})" for role, ratio in row.get("over_baseline", {}).items()}
    cells = [f"{role} {n:>9,} {ratios.get(role, ''):6}" for role, n in row["bytecodes"].items()]
    print(f"{row['operation']:34}", *cells)
    for role, functions in counts.items():
        for name in sorted(functions, key=functions.__getitem__, reverse=True)[:top]:
            print(f"    {role:8}{functions[name]:9,.0f}  {'/'.join(name.split('/')[-2:])}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description="Count bytecodes per operation.")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--cases", default="blocks,long1,copies", help=", ".join(CASES))
    parser.add_argument("--top", type=int, default=0, metavar="N", help="functions to list")
    parser.add_argument("--baseline", type=Path, metavar="PYTHON", help="another Kvorum to count")
    options = parser.parse_args()
    cases = options.cases.split(",")
    if unknown := set(cases) - set(CASES):
        parser.error(f"unknown cases {sorted(unknown)}: expected some of {list(CASES)}")
    baseline = run(cases, Installation.at(options.baseline)) if options.baseline else {}
    operations = run(cases)
    rows = [_row(name, counts, baseline.get(name)) for name, counts in operations.items()]
    if options.json:
        print(json.dumps({"rows": rows}))
        return
    for row in rows:
        _print(row, operations[row["operation"]], options.top)


if __name__ == "__main__":
    machine_lock.acquire()
    main()
