"""Measures the cold tier: its read and write rates, and a restart with a large index.

bench/README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

from bench.disk import reads, restart, writes
from kvorum.tools.text import Table
from tests import machine_lock


def main() -> None:
    """Run the benchmark, and print its table."""
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--folder", type=Path, help="a directory on the drive to measure")
    common.add_argument("--json", action="store_true", help="print one JSON object")
    parser = argparse.ArgumentParser(prog="python -m bench.disk", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    of_reads = commands.add_parser("reads", parents=[common], help=reads.__doc__)
    of_reads.add_argument("--tokens", type=int, default=2_048, help="of each prompt")
    of_reads.add_argument("--prompts", type=int, default=12)
    of_reads.add_argument("--rounds", type=int, default=5)
    of_reads.add_argument("--transport", choices=("tcp", "tls", "auto"), default="tcp")
    of_writes = commands.add_parser("writes", parents=[common], help=writes.__doc__)
    of_writes.add_argument("--blocks", type=int, default=128, help="of 16 MiB each")
    of_writes.add_argument("--rounds", type=int, default=5)
    of_writes.add_argument("--cold-gib", type=int, default=2_048, help="the node's cold_max")
    of_restart = commands.add_parser("restart", parents=[common], help=restart.__doc__)
    of_restart.add_argument("--blocks", type=int, nargs="+", default=[300_000, 3_000_000])
    flags = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kvorum-disk-", dir=flags.folder) as name:
        if flags.command == "reads":
            rows = reads.measure(
                Path(name), flags.tokens, flags.prompts, flags.rounds, flags.transport
            )
        elif flags.command == "writes":
            rows = writes.measure(Path(name), flags.blocks, flags.rounds, flags.cold_gib << 30)
        else:
            rows = restart.measure(Path(name), sorted(flags.blocks))
    columns = tuple(rows[0])
    cells = [tuple("-" if cell is None else str(cell) for cell in row.values()) for row in rows]
    print(json.dumps({"rows": rows}) if flags.json else Table("", columns, cells, ()).plain())


if __name__ == "__main__":
    machine_lock.acquire()
    main()
