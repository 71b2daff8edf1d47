"""The upkeep of three machines under the real systemd, with the guide's commands.

The tests run in order on one site, which starts with the last release. All the while, one client
reads a pinned prompt.
"""

import json
import re
import shlex

import pytest

from tests.integration.machines.containers import (
    build_wheel,
    guide_commands,
    in_container,
    machines,
    needs_containers,
    wheel_of,
)
from tests.integration.machines.deployment import (
    CHECK_COMMANDS,
    GPU_HOSTS,
    HOST_COMMANDS,
    deploy,
    give_wheel,
)
from tests.integration.support.release import NEWEST, extract_release
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1200), needs_containers]

KVORUM = 'sudo "$(command -v kvorum)"'
JOURNAL = "journalctl -u 'kvorum@*'"
CLIENT = """
import sys, time
import numpy as np
from kvorum.client import Client, Fingerprint

model = Fingerprint(model="example", weights_revision="1", tokenizer="none", adapter="none",
    rope="none", kv_dtype="float16", layout="LKHTD", layers=4, kv_heads=2, head_size=32, tp_size=1,
    pp_size=1, cp_size=1, block_tokens=64, codec_class="lossless")
tokens = list(range(256))
kv = np.random.default_rng(0).random((4, 2, 2, 256, 32)).astype(np.float16)
with Client(namespace="example", fingerprint=model) as client:
    client.connect(60)
    if sys.argv[1] == "pin":
        client.store(tokens, kv)
        client.pin(tokens)
    while sys.argv[1] == "read":
        found = client.fetch(client.lookup(tokens, budget_s=5))
        result = "hit" if np.array_equal(found.kv, kv) else "wrong"
        print(result if found.tokens == 256 else "miss", flush=True)
        time.sleep(0.5)
"""
PYTHON = f"python -c {shlex.quote(CLIENT)}"
BUNDLE = "KVORUM_BUNDLE=/etc/kvorum/engine/bundle"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return build_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    extract_release(directory)
    names = ("operator", *GPU_HOSTS, "gpu-4", "gpu-5")
    with machines(tmp_path_factory.mktemp("site"), names) as booted:
        deploy(booted, wheel_of(directory, "release"))
        for name in GPU_HOSTS:
            booted[name].run("rm *.bundle *.whl")
        booted["gpu-2"].run(f"{BUNDLE} {PYTHON} pin")
        yield booted


@pytest.fixture(scope="module")
def reader(site):
    with site["gpu-3"].running(f"{BUNDLE} {PYTHON} read", "hit\n") as log:
        yield log
        assert "wrong" not in results(log)


def results(log):
    return re.findall(r"(?m)^(?:hit|miss|wrong)$", log.read_text())


def wait_for_hit(log):
    """Return the number of results before a new hit."""
    earlier = len(results(log))
    eventually(lambda: "hit" in results(log)[earlier:], deadline_s=120)
    return results(log).index("hit", earlier)


def admin(site, command):
    return site["operator"].run(f"{CHECK_COMMANDS[0]}\n{command}")


def install_new(site, name, wheel):
    give_wheel(site[name], wheel)
    admin(site, f"scp prod/bundles/{name}.bundle {name}:")
    site[name].run("\n".join(HOST_COMMANDS[:-1]))
    admin(site, f"kvorum health {name} --ready --wait 3m")


def member_pid(machine):
    return machine.run("systemctl show --value -p MainPID kvorum@node")


def test_an_upgrade_needs_no_bundle(site, reader, wheel):
    ((pip, install),) = guide_commands("systemd.md", "Change or upgrade a machine")
    site["operator"].run("rm *.whl")
    give_wheel(site["operator"], wheel)
    site["operator"].run(pip)
    for name in GPU_HOSTS:
        if name == "gpu-2":
            assert re.search(rf"(?m)^{NEWEST}.* gpu-2", admin(site, "kvorum status"))
        if name == "gpu-3":  # the restart of its own host node may cost the reader a hit
            assert set(results(reader)) == {"hit"}
        give_wheel(site[name], wheel)
        flags = "--no-compile" if name == "gpu-1" else ""  # like uv
        site[name].run(f"{pip} {flags}\n{install}")
        wait_for_hit(reader)
    assert not re.search("(?m)^version ", admin(site, "kvorum status --check"))
    assert site["gpu-1"].run(install).startswith("nothing to change")
    assert site["gpu-1"].run("find ~/env/lib -user root -not -type l") == ""


def test_commands_find_the_cluster(site):
    machine = site["gpu-1"]
    assert "3 of 3 hosts serving" in machine.run("kvorum status")
    assert "default" in machine.run(f"{KVORUM} tenant list")
    assert "needs the admin token" in machine.call("kvorum tenant list").stderr


def test_a_container_needs_only_the_mount_also_after_a_reboot(site):
    machine = site["gpu-1"]
    machine.shut_down()
    machine.boot()
    admin(site, "kvorum health gpu-1 --ready --wait 3m; kvorum health --wait 3m")
    bridge = """
        ip netns add engine; ip link add docker0 type veth peer eth0 netns engine
        ip address add 172.17.0.1/24 dev docker0; ip link set docker0 up
        ip -n engine address add 172.17.0.2/24 dev eth0; ip -n engine link set eth0 up
        ip -n engine route add 10.99.0.0/24 via 172.17.0.1  # a default route would make DNS hang
        unshare --mount-proc sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
    """
    machine.run(bridge, "root")
    for name in GPU_HOSTS[1:]:  # in place of Docker's NAT
        site[name].run("ip route add 172.17.0.0/24 via 10.99.0.2", "root")
    doctor = machine.run(in_container("kvorum doctor", "engine"), "root")
    assert "ok   shared memory: with host node gpu-1" in doctor
    with machine.running(in_container(f"{PYTHON} read", "engine"), "hit\n", "root"):
        pass


def test_a_lost_machine_is_replaced_under_a_new_name(site, reader, wheel):
    ((replace,),) = guide_commands("systemd.md", "Replace a machine")
    first = wait_for_hit(reader)
    site["gpu-2"].cut_power()

    survivor = site["gpu-1"]
    before = member_pid(survivor)
    survivor.run("echo 'drain_s = 7' >>/etc/kvorum/node.toml", "root")
    with survivor.running(f"{KVORUM} install", "waiting: kvorum-b-0 is not ready") as log:
        admin(site, replace)
        assert member_pid(survivor) == before
        install_new(site, "gpu-5", wheel)
        eventually(lambda: "member kvorum-a-0: ready" in log.read_text(), deadline_s=300)
    assert member_pid(survivor) != before

    admin(site, "kvorum health --wait 3m")
    assert re.search(r"kvorum-b-0 .* gpu-5.example.com:7411 +up", admin(site, "kvorum status"))
    assert set(results(reader)[first:]) == {"hit"}


def test_a_fourth_machine_is_added_and_removed(site, reader, wheel):
    ((add,),) = guide_commands("systemd.md", "Add a machine")
    ((remove,),) = guide_commands("systemd.md", "Remove a machine")
    ((uninstall,),) = guide_commands("systemd.md", "Remove Kvorum")
    first = wait_for_hit(reader)
    admin(site, add)
    install_new(site, "gpu-4", wheel)
    with site["gpu-4"].running(f"{PYTHON} read", "hit\n"):
        pass
    journals = [site[name].run(JOURNAL, "root") for name in ("gpu-4", "gpu-5")]
    assert "Handshake" not in "".join(journals)
    # The test's drives share one file system.
    assert all("less room" in line for line in re.findall(".*(?:WARNING|ERROR).*", journals[0]))
    admin(site, remove)
    site["gpu-4"].run(uninstall)
    assert "gpu-4" not in admin(site, "kvorum certs renew prod; ls prod/*")
    assert set(results(reader)[first:]) == {"hit"}


def test_no_pin_is_lost(site, reader):
    def pinned_bytes():
        return [x["pinned_bytes"] for x in json.loads(admin(site, "kvorum status --json"))["nodes"]]

    eventually(pinned_bytes, holds=lambda sizes: sum(map(bool, sizes)) >= 2, deadline_s=120)
    for name in ("gpu-1", "gpu-3", "gpu-5"):
        site[name].run("systemctl stop kvorum@host", "root")
    wait_for_hit(reader)
