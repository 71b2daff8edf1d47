"""`python -m tests.chaos`: inject faults into a real cluster; exit with 1 on a violation."""

from __future__ import annotations

import argparse
import json
import logging
import statistics
import sys
import tempfile
from pathlib import Path

import uvloop

from tests import failure_report, machine_lock
from tests.chaos.run import Outcome, run


def main() -> int:
    """Parse, run, print."""
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("--duration-s", type=float, default=3_600.0, metavar="N")
    parser.add_argument("--seed", type=int, default=1, metavar="S")
    parser.add_argument("--shards", type=int, default=1, help="nodes of each zone")
    parser.add_argument("--hosts", type=int, default=0, help="host nodes with drives; 2 or more")
    parser.add_argument("--faults", default="", metavar="KIND,...", help="all kinds by default")
    parser.add_argument("--folder", type=Path, help="where logs and histories go")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.hosts and options.hosts < 2:
        parser.error("remote hits need at least 2 hosts")
    machine_lock.acquire()
    folder = options.folder or Path(tempfile.mkdtemp(prefix="kvorum-chaos-"))
    folder.mkdir(parents=True, exist_ok=True)
    logging.basicConfig(filename=folder / "clients.log", format="%(asctime)s %(message)s")
    outcome = uvloop.run(
        run(
            folder,
            duration_s=options.duration_s,
            seed=options.seed,
            shards=options.shards,
            hosts=options.hosts,
            kinds=[kind for kind in options.faults.split(",") if kind],
        )
    )
    sys.stdout.write((json.dumps(outcome.as_json()) if options.json else described(outcome)) + "\n")
    return 0 if outcome.ok else 1


def described(outcome: Outcome) -> str:
    """Return a text summary of a run."""
    found = outcome.as_json()
    lines = [f"{kind}: {count}" for kind, count in found["faults"].items()]
    lines.append(f"operations: {found['operations']}, {found['keys']} keys, {found['took_s']} s")
    lines += [f"{name}: {found[name]}" for name in ("acked_lost", "nonlinearizable_keys")]
    lines += [f"{name}: {found[name]}" for name in ("gave_up", "wrong_bytes")]
    lines.append(f"pins_lost: {found['pins_lost']} of {found['pins_checked']}")
    lines.append(f"unpins on full disks: {found['pins_freed']}")
    lines += [f"trouble: {one}" for one in found["unpins_refused"]]
    if times := found["recovery_ms"]:
        median = statistics.median(times)
        lines.append(f"recovery: median {median:.0f} ms, longest {max(times):.0f} ms")
    lines += [f"trouble: {one}" for one in (*found["silent"], *found["defects"])]
    lines += [f"violation: {one['key']}: {one['kind']}" for one in found["violations"]]
    if hosts := found["hosts"]:
        lines += [f"{name}: {count}" for name, count in (hosts["counts"] | hosts["errors"]).items()]
        lines += [f"trouble: too few {name}" for name in hosts["lacking"]]
        lines += [f"violation: {one}" for one in (*hosts["returned"], *hosts["lost"])]
    lines.append(f"histories: {Path(found['histories'][0]).parent}")
    lines.append("all of it holds" if outcome.ok else "IT DOES NOT HOLD")
    return "\n".join(lines)


if __name__ == "__main__":
    with failure_report.on_failure():
        sys.exit(main())
