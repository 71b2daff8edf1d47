"""The engines' virtual environments, which `make test-engines` creates."""

import json
import os
import subprocess
import sys
from pathlib import Path

from kvorum.system.memory import malloc

ROOT = Path(__file__).resolve().parents[2]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def python_of(engine):
    """Return the interpreter of an engine's environment; exit with advice if it is missing."""
    python = ROOT / ".venv" / "engines" / engine / "bin" / "python"
    if not python.exists():
        sys.exit(f"{python} does not exist; run: make test-engines ENGINES={engine}")
    return python


def engine_environment():
    """Return the variables for an engine process: no usage reporting, one thread, loopback."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("KVORUM_")}
    inherited.pop("PYTHONDONTWRITEBYTECODE", None)
    return inherited | {
        "DO_NOT_TRACK": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "LMCACHE_TRACK_USAGE": "false",
        "VLLM_NO_USAGE_STATS": "1",
        # Bound OpenMP threads spin, which starves everything else on a small machine.
        "OMP_NUM_THREADS": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        # Kvorum's client sets these, which also speeds up CPU inference. Baselines get them too.
        "MALLOC_MMAP_THRESHOLD_": str(malloc.MMAP_BYTES),
        "MALLOC_TRIM_THRESHOLD_": str(malloc.TRIM_BYTES),
        "VLLM_HOST_IP": "127.0.0.1",
        "GLOO_SOCKET_IFNAME": "lo",
    }


def run_module(engine, module):
    """Run a module in an engine's environment, and return the JSON on its last line."""
    done = subprocess.run(
        [python_of(engine), "-m", module],
        cwd=ROOT,
        env=engine_environment(),
        stdout=subprocess.PIPE,
        check=True,
    )
    return json.loads(done.stdout.splitlines()[-1])


def run_pytest(engine, path, *arguments):
    """Run tests in an engine's environment, with output on stderr; return whether all pass."""
    command = [python_of(engine), "-m", "pytest", "-q", "-W", "ignore", str(path), *arguments]
    done = subprocess.run(
        command, cwd=ROOT, env=engine_environment(), stdout=sys.stderr, check=False
    )
    return done.returncode == 0
