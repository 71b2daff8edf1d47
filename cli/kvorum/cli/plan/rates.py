"""The rates of a node, from the CPU time that a GB costs; see docs/reference/plan.md.

Each cost is the highest that was measured for its path.
"""

from __future__ import annotations

from typing import Final

from kvorum.core.zone_prices import GB

TLS_CPU_S: Final = 0.93
LOCAL_STORE_CPU_S: Final = 0.26
LOCAL_FETCH_CPU_S: Final = 0.02
CLIENT_CPU_S: Final = 0.21
"""In the engine, for a store or a fetch through shared memory."""
CLIENT_BYTES_PER_S: Final = 3.6 * GB
"""What one rank fetches through shared memory."""

_LOOP_CPU_S: Final = 0.1
"""The part of a store that runs on the node's event loop, which more CPUs do not divide."""


def node_rate(cpus: float, cpu_s: float) -> float:
    """Return the bytes per second of a node on a path that costs `cpu_s` per GB."""
    return GB / max(cpu_s / cpus, _LOOP_CPU_S)
