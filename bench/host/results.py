"""The benchmark's rows, and the costs by route that `kvorum plan` takes from them. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from bench.host.cluster import ENGINES, HOME, MEMBER, REMOTE, process_name
from bench.host.shapes import SHAPES
from bench.host.threads import MAIN, Thread
from kvorum.tools.plan.rates import Route

Row: TypeAlias = dict[str, Any]

STORE: Final = "store"
LOCAL_LOAD: Final = "local_load"
DISK_LOAD: Final = "disk_load"
REMOTE_LOAD: Final = "remote_load"
OPERATIONS: Final = (STORE, LOCAL_LOAD, DISK_LOAD, REMOTE_LOAD)

SERIAL: Final = "serial"
BYTES: Final = "bytes"
FLOWS: Final = "flows"
PARTS: Final = {
    BYTES: "Real bytes at a size that fits: all CPU time",
    FLOWS: "Real bytes over TCP connections of a limited rate: the flows that a remote hit uses",
    SERIAL: "Real sizes without the work on payload: the CPU time that more cores do not divide",
}

_CLIENT_LOOP: Final = "client"


def costs(used: Mapping[Thread, float], size_gb: float) -> Row:
    """Return the fields of a row for the CPU seconds that some GB took."""
    by_process: dict[str, Counter[str]] = {}
    for thread, seconds in sorted(used.items()):
        if (thread.process, thread.name) == (ENGINES, MAIN):  # the benchmark's own work
            continue
        by_process.setdefault(thread.process, Counter())[thread.name] += 1000 * seconds / size_gb
    nodes = [threads for name, threads in by_process.items() if name not in (ENGINES, MEMBER)]
    loops = [by_process.get(process_name(host, "data"), {}).get(MAIN, 0) for host in (HOME, REMOTE)]
    busiest = max(filter(_is_serial, used), key=used.__getitem__)
    return {
        "engine_ms_per_gb": round(by_process[ENGINES].total(), 1),
        "node_ms_per_gb": round(sum(threads.total() for threads in nodes), 1),
        "loop_ms_per_gb": round(sum(loops), 1),
        "busiest_thread": f"{busiest.process}/{busiest.name}",
        "gb_per_s_max": round(size_gb / used[busiest], 2),
        "threads_ms_per_gb": {
            process: {name: round(ms, 1) for name, ms in threads.most_common()}
            for process, threads in by_process.items()
        },
    }


def _is_serial(thread: Thread) -> bool:
    """Return whether a thread runs an event loop."""
    return thread.name == (_CLIENT_LOOP if thread.process == ENGINES else MAIN)


def route_costs(rows: Sequence[Row]) -> dict[str, Row]:
    """Return the plan's table: the worst figures of each route whose rows are all there."""
    table = {}
    for route in Route:
        own = [row for row in rows if SHAPES[row["shape"]].route is route]
        entry = {operation: _operation_costs(own, operation) for operation in OPERATIONS}
        flows = [row["flows"] for row in own if row["part"] == FLOWS]
        if flows and all(entry.values()):
            table[route.value] = {**entry, "flows": min(flows)}
    return table


def _operation_costs(rows: Iterable[Row], operation: str) -> Row | None:
    own = [row for row in rows if row["operation"] == operation]
    real = [row for row in own if row["part"] == BYTES]
    # TLS cannot run without payload, so a remote load has no serial part.
    serial = real if operation == REMOTE_LOAD else [row for row in own if row["part"] == SERIAL]
    if not (real and serial):
        return None
    sources = {"engine_ms_per_gb": real, "node_ms_per_gb": real, "loop_ms_per_gb": serial}
    # The plan divides by the costs, and that of a load without a request may round to 0.
    return {key: max(0.1, *(row[key] for row in source)) for key, source in sources.items()}
