"""Times every operation through every interface, each beside a floor or a peer.

bench/README.md has the method.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import click

from bench.operations import floors, worker, workload
from bench.operations.workload import OPERATIONS, Size, Times
from kvorum.cli import LocalCluster, LocalSettings
from kvorum.tools.bench.installation import CURRENT, Installation
from kvorum.tools.bench.servers import launch
from tests import machine_lock

_SIZES: Final = ("1x65536", "313x64", "313x98304")
_START_S: Final = 120.0

Measure = Callable[[str, str, Size, float], tuple[Times, Times]]


class Cell(NamedTuple):
    """One operation through one interface."""

    tier: str
    operation: str
    size: Size
    interface: str


@contextlib.contextmanager
def peers(scratch: Path) -> Iterator[dict[str, Any]]:
    """Run the raw socket, Redis and the echo server; yield their addresses."""
    setup, ready = launch.Setup(scratch, 0), scratch / "echo.ready"
    command = ["env", "-C", str(Path.cwd()), sys.executable, "-m", "bench.operations.plain_grpc"]
    with (
        launch.raw_socket(setup) as socket,
        launch.redis(setup) as redis,
        launch.process("echo", [*command, str(ready)], scratch) as echo,
    ):
        launch.wait_for_text("echo", echo, ready, "\n")
        address = json.loads(ready.read_text())
        yield {"socket": socket.target, "redis": redis.target, "echo": address}


@contextlib.contextmanager
def subject(installation: Installation, targets: Mapping[str, Any]) -> Iterator[Measure]:
    """Run three members, a host node and a worker; yield the function that measures there."""
    settings = LocalSettings(
        hosts=1, memory_bytes=512 << 20, resp=True, start_s=_START_S, wrap=installation.node
    )
    command = installation.script(Path(worker.__file__))
    with (
        LocalCluster(settings) as cluster,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as own,
    ):

        def measure(*cell: object) -> Any:  # noqa: ANN401  # see `Measure`
            assert own.stdout  # for the type checker
            print(json.dumps(cell), file=own.stdin, flush=True)
            if not (line := own.stdout.readline()):
                raise click.ClickException(f"the worker exited with status {own.wait()} in {cell}")
            return json.loads(line)

        resp_port = int(cluster.resp_endpoints[0].rpartition(":")[2])
        nodes = {"members": cluster.endpoints, "host": cluster.hosts[0].name}
        print(json.dumps({**targets, **nodes, "resp_port": resp_port}), file=own.stdin)
        try:
            yield measure
        finally:
            own.kill()


def summarize(cell: Cell, rounds: Sequence[Sequence[Sequence[float]]]) -> dict[str, Any]:
    """Return a cell's medians, from each installation's times and floors by round."""
    own, *others = rounds
    row = cell._asdict() | {
        "us": round(1e6 * median(time_s for time_s, _ in own)),
        "over_floor": round(median(time_s / floor_s for time_s, floor_s in own), 2),
    }
    for baseline in filter(None, others):
        pairs = zip(baseline, own, strict=True)
        row["speedup"] = round(median(old[0] / new[0] for old, new in pairs), 2)
    return row


def table(rows: Sequence[Mapping[str, Any]], names: Sequence[str]) -> str:
    """Return the rows in Markdown, with a column for each interface."""
    texts = defaultdict[tuple[str, str, Size], dict[str, str]](dict)
    for row in rows:
        text = f"{_rounded(row['us'] / 1000)} ms, {_rounded(row['over_floor'])}x"
        if "speedup" in row:
            text += f" ({row['speedup']:.2f})"
        texts[row["tier"], row["operation"], row["size"]][row["interface"]] = text
    lines = [
        ["Namespace", "Operation", "Blocks x bytes", *names],
        ["---"] * 3 + ["---:"] * len(names),
    ]
    for (tier, operation, size), cells in texts.items():
        label = f"{size.blocks} x {size.block_bytes:,}"
        lines.append([tier, operation, label, *(cells.get(name, "") for name in names)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _rounded(number: float) -> str:
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def _size(text: str) -> Size:
    return Size(*map(int, text.split("x")))


@click.command()
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--seconds", default=0.3, show_default=True, help="For each cell and round.")
@click.option("--tier", "tiers", type=click.Choice(list(worker.POLICIES)), multiple=True)
@click.option("--interface", "names", type=click.Choice(worker.INTERFACES), multiple=True)
@click.option(
    "--size",
    "sizes",
    type=_size,
    multiple=True,
    default=_SIZES,
    show_default=True,
    metavar="BLOCKSxBYTES",
    help="Up to 1,024 blocks, and 64 MiB in all.",
)
@click.option(
    "--baseline",
    type=click.Path(path_type=Path, exists=True),
    metavar="PYTHON",
    help="Add in brackets how many times as fast a cell is as with this interpreter's Kvorum.",
)
@click.option("--json", "as_json", is_flag=True)
def main(  # noqa: PLR0913  # its options
    rounds: int,
    seconds: float,
    tiers: Sequence[str],
    names: Sequence[str],
    sizes: Sequence[Size],
    baseline: Path | None,
    *,
    as_json: bool,
) -> None:
    """Print the time of each call, and its ratio to that of the interface's floor."""
    tiers, names = tiers or list(worker.POLICIES), names or worker.INTERFACES
    installations = [CURRENT, Installation.at(baseline)] if baseline else [CURRENT]
    samples = defaultdict[Cell, list[list[Sequence[float]]]](lambda: [[] for _ in installations])
    with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        targets = stack.enter_context(peers(Path(scratch))) | {"scratch": scratch}
        socket = floors.RawSocket(targets["socket"])
        subjects = [stack.enter_context(subject(one, targets)) for one in installations]
        for turn, tier, size, name in itertools.product(range(rounds), tiers, sizes, names):
            for at in sorted(range(len(subjects)), reverse=bool(turn % 2)):
                times, floor = subjects[at](tier, name, size, seconds)
                if name == "command":
                    floor = dict.fromkeys(times, floors.python_start_s())
                elif times and not floor:
                    floor = workload.measure(socket, size, seconds / 8)
                for operation, time_s in times.items():
                    pair = time_s, floor[operation]
                    samples[Cell(tier, operation, size, name)][at].append(pair)
    cells = itertools.starmap(Cell, itertools.product(tiers, OPERATIONS, sizes, names))
    rows = [summarize(cell, samples[cell]) for cell in cells if samples[cell][0]]
    print(json.dumps({"rows": rows}) if as_json else table(rows, names))


if __name__ == "__main__":
    machine_lock.acquire()
    main()
