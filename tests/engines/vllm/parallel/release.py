"""Stores the prompts of the upgrade cases with the last release of Kvorum that wrote whole rows.

`store` runs this module in a process that imports that release. Its engines are those of the other
cases, and vLLM's own offload lays their rows out.
"""

import gc
import importlib
import os
import pickle
import subprocess
import sys
from pathlib import Path

from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils

from tests.engines.vllm import engine_parts
from tests.engines.vllm.parallel import cases, deployments
from tests.integration.support.release import extract_release

RELEASE = "0.8.0"


def prepare_forks(connector_module):
    """Set up what all engines inherit. This process uses no gRPC, which a fork would break."""
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "1"
    importlib.import_module(f"kvorum.client.engines.vllm.{connector_module}")
    engine_parts.extend_time_limits()
    kv_cache_utils.init_none_hash(sha256)
    deployments.register_models()
    gc.freeze()  # a collection in a child would copy the whole heap


def store(names, endpoint, directory, checkout=None):
    """Return the `Released` of each case. Without a `checkout`, extract the release from Git."""
    if not names:
        return {}
    if checkout:
        paths = [str(package.parent) for package in checkout.glob("*/kvorum")]
    else:
        paths = [extract_release(directory, RELEASE)]
    paths += filter(None, [os.environ.get("PYTHONPATH")])  # it may have another vLLM
    subprocess.run(
        [sys.executable, "-m", __name__, endpoint, directory, *names],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(paths)},
        check=True,
    )
    return pickle.loads((directory / "released").read_bytes())  # noqa: S301  # our own


def main(endpoint, directory, *names):
    prepare_forks("tier.connector")
    released = {}
    for name in names:
        _, deployment = cases.CASES[name]
        options = {"endpoints": endpoint, "cpu_bytes_to_use": deployment.ranks * (4 << 20)}
        if deployment.format == "rows":
            options["route"] = "tier"
        with cases.started(deployment, Path(directory), name, cases.HOSTS, options) as engine:
            released[name] = cases.store_for_upgrade(engine)
    Path(directory, "released").write_bytes(pickle.dumps(released))


if __name__ == "__main__":
    main(*sys.argv[1:])
