"""What `kvorum plan` predicts for the requests that a system has served."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from bench.serving import models
from bench.serving.paced import workloads
from bench.serving.traffic import Turn
from kvorum.tools.plan.estimate import GPU_HOSTS, OFFLOAD

_ENGINES: Final = len(workloads.ENGINE_HOSTS)
_POD_MEMORY: Final = "2200MiB"
"""The limit for which the chart gives a host node the benchmark's arena."""
_CACHES: Final = {
    "offload": (OFFLOAD, workloads.HOST_MEMORY_BYTES, 0),
    "offload_fs": (OFFLOAD, workloads.HOST_MEMORY_BYTES, workloads.HOST_DISK_BYTES),
    "kvorum_hosts": (GPU_HOSTS, _POD_MEMORY, workloads.HOST_DISK_BYTES),
}
_STICKY: Final = {"agents": (_ENGINES * workloads.STICKY - 1) / (_ENGINES - 1), "random": 0.0}
"""The plan sends the other requests to any engine, which includes their last one."""
_PLAN_S: Final = 120.0


def hit_ratio(
    system: str, workload: str, log: Sequence[Turn], scale: workloads.Scale
) -> float | None:
    """Return the plan's hit ratio for a request log; None where the plan has no model."""
    if system not in _CACHES or workload not in _STICKY or not log:
        return None
    placement, memory, disk = _CACHES[system]
    flags = {
        "kv-bytes-per-token": scale.token_bytes,
        "prefill-rate": scale.tokens_per_s,
        "requests-per-s": _ENGINES,
        "engines": _ENGINES,
        "gpus": 1,
        "engine-cache": _ENGINES * scale.gpu_cache_bytes,
        "running-requests": models.RUNNING_REQUESTS,
        "sticky": round(_STICKY[workload], 6),
        "same-zone": 1,
        "host-memory": memory,
        "host-disk": disk,
        "disk-writes-per-day": "1M",  # the benchmark does not limit wear
    }
    # The plan assumes equal hosts, so each engine gets the plan for a fleet of hosts like its own.
    sizes = [workloads.ENGINE_HOSTS.count(host) for host in workloads.ENGINE_HOSTS]
    ratios = {size: _plan(placement, flags | {"host-gpus": size}, log) for size in set(sizes)}
    return round(statistics.mean(ratios[size] for size in sizes), 4)


def _plan(placement: str, flags: Mapping[str, object], log: Sequence[Turn]) -> float:
    lines = "".join(json.dumps({"prompt": turn.prompt}) + "\n" for turn in log)
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "config.json")
        config.write_text("{}")
        command = [
            sys.executable,
            "-m",
            "kvorum.cli.main",
            "plan",
            str(config),
            "--log=-",
            "--json",
        ]
        command += [f"--{name}={value}" for name, value in flags.items()]
        plan = json.loads(subprocess.check_output(command, input=lines.encode(), timeout=_PLAN_S))
    (choice,) = [one for one in plan["choices"] if one["placement"] == placement]
    return float(plan["engine_hit_ratio"] + choice["hit_ratio"])
