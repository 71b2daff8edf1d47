"""The commands of the guides to one host and to systemd give hits in vLLM, from a wheel.

`vllm serve` does not work in vLLM's CPU build, so `vllm` here starts the same server with a small
model, and passes the guides' flags on.
"""

import contextlib
import itertools
import json
import re
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from tests.engines.environments import MODEL
from tests.integration.machines.containers import (
    HOME,
    build_wheel,
    guide_commands,
    in_container,
    machines,
    needs_containers,
)
from tests.integration.machines.deployment import (
    CHECK_COMMANDS,
    GPU_HOSTS,
    HOST_COMMANDS,
    deploy,
    give_wheel,
)
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800), needs_containers]

READY = "Application startup complete"
CACHED = 1024
VLLM = """#!/bin/sh
shift 2
exec python -m vllm.entrypoints.openai.api_server --model /opt/model/snapshots/{revision} \\
  --max-model-len 2048 --kv-cache-memory-bytes 200M --gpu-memory-utilization 0.2 \\
  --enforce-eager "$@"
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return build_wheel(tmp_path_factory.mktemp("wheel"))


@contextlib.contextmanager
def with_vllm(directory, names):
    model = Path(snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"]))
    with machines(directory, names, [f"--bind-ro={model.parents[1]}:/opt/model"]) as site:
        for machine in site.values():
            machine.path(f"{HOME}/env/bin/vllm").write_text(VLLM.format(revision=model.name))
            machine.path(f"{HOME}/env/bin/vllm").chmod(0o755)
        yield site


def cached_tokens(output):
    return [int(count) for count in re.findall(r'"cached_tokens":(\d+)', output)]


def status(machine, setup=""):
    return json.loads(machine.run(f"{setup}\nkvorum status --json"))


def supplied(machine, setup=""):
    """Return the supplied tokens by source, or nothing before an engine's first report."""
    return status(machine, setup)["supplied"] or {}


def test_one_host_gives_a_hit_from_its_drive_after_both_have_restarted(tmp_path, wheel):
    (up,), (serve,) = guide_commands("single-host.md", "Start it")
    ((request,),) = guide_commands("single-host.md", "See a hit")
    with with_vllm(tmp_path, ["gpu-1"]) as site:
        machine = site["gpu-1"]
        give_wheel(machine, wheel)
        machine.run("pip install kvorum-*.whl; sudo install -d -o $USER /mnt/nvme0/kvorum")
        with machine.running(up, "start vLLM"), machine.running(serve, READY):
            assert cached_tokens(machine.run(request)) == [0]
            # Saves follow the response, and vLLM kills its workers at Ctrl-C.
            eventually(lambda: status(machine)["host_total"]["blocks"] == CACHED // 128)
        with machine.running(up, "start vLLM"), machine.running(serve, READY) as log:
            assert cached_tokens(machine.run(request)) == [CACHED]
            eventually(lambda: supplied(machine).get("disk_tokens") == CACHED)
            assert not re.search(r"(?i)WARNING.*kvorum", log.read_text())


def test_a_container_without_a_network_hits_through_shared_memory(tmp_path, wheel):
    ((_, run),) = guide_commands("containers.md", "Start the engine")
    serve = in_container("vllm serve " + run.partition("vllm-kvorum ")[2], "engine")
    ((install,),) = guide_commands("single-host.md", "Start it at boot")
    ((request,),) = guide_commands("single-host.md", "See a hit")
    request = f"ip netns exec engine {request}"
    with with_vllm(tmp_path, ["gpu-1"]) as site:
        machine = site["gpu-1"]
        give_wheel(machine, wheel)
        machine.run(f"pip install kvorum-*.whl; {install}; sudo ip netns add engine")
        with machine.running(serve, READY, "root"):
            assert cached_tokens(machine.run(request, "root")) == [0]
            eventually(lambda: status(machine)["host_total"]["blocks"] == CACHED // 128)
        with machine.running(serve, READY, "root") as log:
            assert not re.search(r"(?i)WARNING.*kvorum", log.read_text())
            machine.run("sudo systemctl restart kvorum@node kvorum@host")
            machine.run("kvorum health host-0 --ready --wait 2m")
            starts = itertools.count(2)

            def is_storing():
                machine.run(request.replace("' ' 300", f"' ' {next(starts)} 100"), "root")
                return status(machine)["host_total"]["blocks"] > CACHED // 128

            eventually(is_storing, deadline_s=120)
            assert cached_tokens(machine.run(request, "root")) == [CACHED]
            assert "no shared memory" not in log.read_text()
            assert "kvorum-arena" in machine.run("cat /proc/$(pgrep VLLM::Worker)/maps", "root")


def test_three_hosts_give_a_remote_hit(tmp_path, wheel):
    with with_vllm(tmp_path, ["operator", *GPU_HOSTS]) as site, contextlib.ExitStack() as engines:
        deploy(site, wheel)
        for name in GPU_HOSTS[:2]:
            engines.enter_context(site[name].running(HOST_COMMANDS[-1], READY))
        operator = site["operator"]
        assert cached_tokens(operator.run("\n".join(CHECK_COMMANDS))) == [0, CACHED]
        eventually(lambda: supplied(operator, CHECK_COMMANDS[0]).get("remote_tokens") == CACHED)
