"""Runs this benchmark on the host nodes and the connector of another checkout.

The traffic, the simulated GPU and vLLM are this checkout's, so only Kvorum differs.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.serving.paced.workloads import LONG, Scale
from bench.serving.report import Row

SUFFIX: Final = "@baseline"


def problem(checkout: Path) -> str:
    """Return why a checkout cannot be measured; empty if it can."""
    if not any(checkout.glob("native/kvorum/native/_native*.so")):
        return f"{checkout} has no compiled module; use an absolute path, and run make there"
    return ""


def rows(checkout: Path, system: str, names: Sequence[str], scale: Scale) -> list[Row]:
    """Return a row for each workload."""
    roots = sorted(str(package.parent.resolve()) for package in checkout.glob("*/kvorum"))
    command = [
        *(sys.executable, "-m", "bench.serving", "--paced", "--json", f"--systems={system}"),
        *(f"--conversations={scale.conversations}", f"--tokens-per-s={scale.tokens_per_s}"),
        *(["--long"] if scale.shape == LONG.shape else []),
        *("--workloads", *names),
    ]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(roots)}
    measured = json.loads(subprocess.check_output(command, env=variables))
    return [row | {"system": system + SUFFIX} for row in measured["rounds"]]
