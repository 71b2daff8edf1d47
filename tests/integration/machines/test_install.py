"""`kvorum install` under the real systemd, from a wheel and with the guides' own commands.

The tests share one site, and each leaves it serving. A program with the Python client stands in for
the engines; tests/engines/vllm/test_deployment_guides.py has the real ones.
"""

import json
import shlex
import textwrap
import tomllib

import pytest

from tests.integration.machines.containers import (
    USER,
    build_wheel,
    guide_commands,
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

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(900), needs_containers]

KVORUM = 'sudo "$(command -v kvorum)"'
ADMIN = CHECK_COMMANDS[0]
BUNDLE = "KVORUM_BUNDLE=/etc/kvorum/engine/bundle"
ENGINE = """
import sys
import numpy as np
from kvorum.client import Client, Fingerprint

model = Fingerprint(model="example", weights_revision="1", tokenizer="none", adapter="none",
    rope="none", kv_dtype="float16", layout="LKHTD", layers=4, kv_heads=2, head_size=32, tp_size=1,
    pp_size=1, cp_size=1, block_tokens=64, codec_class="lossless")
action, seed = sys.argv[1], int(sys.argv[2])
tokens = [seed, *range(255)]
kv = np.random.default_rng(seed).random((4, 2, 2, 256, 32)).astype(np.float16)
with Client(namespace="example", fingerprint=model) as client:
    if action == "store":
        client.store(tokens, kv)
    hit = client.lookup(tokens)
    print(hit.tokens == 256 and np.array_equal(client.fetch(hit).kv, kv))
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    return build_wheel(tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def site(tmp_path_factory, wheel):
    with machines(tmp_path_factory.mktemp("site"), ("operator", *GPU_HOSTS, "gpu-4")) as booted:
        deploy(booted, wheel)
        give_wheel(booted["gpu-4"], wheel)
        booted["gpu-4"].run(HOST_COMMANDS[0])
        yield booted


def engine(machine, action, seed, variables=BUNDLE):
    return machine.run(f"{variables} python -c {shlex.quote(ENGINE)} {action} {seed}") == "True\n"


def admin(site, command):
    return site["operator"].run(f"{ADMIN}\n{command}")


def pids(machine):
    return machine.run("systemctl show --value -p MainPID kvorum@node kvorum@host").split()


def installed(machine):
    """Return all that an installation could change."""
    paths = "/etc/kvorum /etc/systemd/system /etc/tmpfiles.d /etc/passwd"
    script = f"find {paths} -printf '%p %u %m %C@\\n' || true; find /mnt/nvme? -maxdepth 1"
    return machine.run(script, "root"), pids(machine)


def settings(machine, role):
    return tomllib.loads(machine.path(f"/etc/kvorum/{role}.toml").read_text())


def test_three_gpu_hosts_give_a_remote_hit_over_mutual_tls(site):
    assert engine(site["gpu-1"], "store", 1)
    eventually(lambda: engine(site["gpu-2"], "load", 1))
    assert "ok   shared memory: with host node gpu-2" in site["gpu-2"].run(
        f"{BUNDLE} kvorum doctor"
    )
    without = site["gpu-1"].call(
        "kvorum status --endpoints gpu-2.example.com:7411 --tls-ca /etc/kvorum/ca.pem --timeout 2"
    )
    assert without.returncode == 4
    assert "example" in admin(site, "kvorum namespace list")
    assert "3 of 3 hosts serving" in admin(site, "kvorum status --check")


def test_units_are_valid_and_run_as_their_user_with_private_secrets(site):
    machine = site["gpu-3"]
    verified = machine.call("systemd-analyze verify /etc/systemd/system/kvorum@*.service", "root")
    assert (verified.returncode, verified.stderr) == (0, "")
    assert machine.run(f"ps -o user= -p {','.join(pids(machine))}").split() == ["kvorum"] * 2
    assert "mnt-nvme1.mount" in machine.run("systemctl show -p After kvorum@host")
    readable = machine.run("find /etc/kvorum -type f -readable -not -name '.*' -printf '%P\\n'")
    public = {"ca.pem", "node.pem", "host.pem", "node.toml", "host.toml"}
    assert set(readable.split()) == {*public, "engine/bundle"}
    host = settings(machine, "host")
    assert (host["memory"], host["cold_dir"]) == ("1GiB", [f"/mnt/nvme{n}/kvorum" for n in (0, 1)])


def test_repeating_it_changes_nothing(site):
    machine = site["gpu-1"]
    before = installed(machine)
    for command in (HOST_COMMANDS[1], f"{KVORUM} install gpu-1.bundle"):
        assert machine.run(command).startswith("nothing to change")
    assert installed(machine) == before


def test_refusals_and_dry_runs_change_nothing(site):
    site["operator"].run(
        """
        kvorum init other --gpu-host gpu-1.example.com --zones 1
        kvorum init old --gpu-host gpu-4.example.com --zones 1 --valid-for 1s
        kvorum init new --gpu-host gpu-4.example.com --zones 1
        cp other/bundles/gpu-1.bundle foreign; cp old/bundles/gpu-4.bundle expired
        cp new/bundles/gpu-4.bundle good; cp prod/bundles/gpu-2.bundle neighbour
        head -c 2000 good >short; sed s/7421/7422/ good >changed
        cp prod/clients/admin.bundle client
        kvorum certs issue other --gpu-host gpu-4.example.com
        cp other/bundles/gpu-4.bundle stranger
        for to in gpu-1 gpu-4; do
          scp foreign stranger expired good neighbour short changed client $to:
        done
        sleep 1
        """
    )
    refusals = {
        "gpu-1": {
            "foreign": "from another cluster",
            "neighbour": "this machine has kvorum-a-0",
            "gpu-1.bundle --drive /mnt/nvme0 --drive /mnt/nvme2": "/mnt/nvme2 does not exist",
            "gpu-1.bundle --memory 3GiB": "too little memory",
            "--single": "belongs to a cluster",
        },
        "gpu-4": {
            "stranger": "another cluster than the member that runs at gpu-1.example.com",
            "short": "damaged",
            "changed": "damaged",
            "expired": "has expired",
            "neighbour": "is for gpu-2.example.com",
            "client": "bundle of a client",
            "good --drive /mnt/nvme2": "/mnt/nvme2 does not exist",
            "good --memory 1TiB": "too little memory",
            "good --engine-user absent": "no user",
        },
    }
    for name, cases in refusals.items():
        machine = site[name]
        before = installed(machine)
        for arguments, message in cases.items():
            done = machine.call(f"{KVORUM} install {arguments}")
            assert (done.returncode, done.stdout) == (2, ""), arguments
            assert message in done.stderr
        assert installed(machine) == before
    assert "with sudo" in site["gpu-1"].call("kvorum install gpu-1.bundle --dry-run").stderr
    assert "needs root" in machine.call("kvorum install good").stderr
    plan = machine.run("kvorum install good --dry-run --drive /mnt/nvme0")
    assert "would start kvorum@host.service" in plan
    assert "ExecStart=" in plan
    assert "PRIVATE KEY" not in plan
    assert "token =" not in plan
    assert installed(machine) == before


def test_a_new_ca_and_new_tokens_need_no_restart(site):
    before = [pids(site[name]) for name in GPU_HOSTS]
    rotate = "kvorum token rotate host --output prod/host.token"
    for change in ("kvorum certs add-ca prod", f"{rotate}; kvorum certs renew prod"):
        admin(site, change)
        for name in GPU_HOSTS:
            admin(site, f"scp prod/bundles/{name}.bundle {name}:")
            site[name].run(f"{KVORUM} install {name}.bundle")
    admin(site, "sleep 2; kvorum token rotate host --finish; kvorum certs drop-ca prod")
    for name in GPU_HOSTS:
        admin(site, f"scp prod/bundles/{name}.bundle {name}:")
        site[name].run(f"{KVORUM} install {name}.bundle")
    assert engine(site["gpu-3"], "store", 2)
    eventually(lambda: engine(site["gpu-1"], "load", 2))
    assert [pids(site[name]) for name in GPU_HOSTS] == before


def test_only_an_affected_node_restarts_and_it_keeps_its_kv(site):
    machine = site["gpu-2"]
    assert engine(machine, "store", 3)
    member, host = pids(machine)
    edit = "echo 'drain_s = 1  # mine' >>host.toml"
    machine.run(f"cd /etc/kvorum; sed -i /drain_s/d host.toml; {edit}", "root")
    machine.run(f"{KVORUM} install gpu-2.bundle")
    assert pids(machine)[0] == member
    assert pids(machine)[1] != host
    assert "# mine" in machine.path("/etc/kvorum/host.toml").read_text()

    before = pids(machine)
    machine.run("echo kvorum/new.py,, >>$(echo ~/env/lib/*/site-packages/kvorum-*/RECORD)")
    result = json.loads(machine.run(f"{KVORUM} install gpu-2.bundle --json"))
    assert [node["ready"] for node in result["nodes"]] == [True, True]
    assert set(pids(machine)).isdisjoint(before)
    assert engine(machine, "load", 3)


def test_kv_survives_a_reboot_and_an_uninstall(site):
    machine = site["gpu-3"]
    assert engine(machine, "store", 4)
    machine.shut_down()
    machine.boot()
    admin(site, "kvorum health gpu-3 --ready --wait 2m")
    assert engine(machine, "load", 4)

    ((uninstall,),) = guide_commands("systemd.md", "Remove Kvorum")
    machine.run(uninstall)
    assert machine.call("pgrep -u kvorum").returncode == 1
    left = machine.run("find /etc/kvorum /etc/systemd/system/*kvorum* -type f || true", "root")
    assert {name.rpartition("/")[2] for name in left.split()} == {
        "ca.pem",
        "node.toml",
        "host.toml",
    }
    assert machine.run(uninstall) == "nothing is installed\n"
    machine.run(f"{KVORUM} install gpu-3.bundle")
    admin(site, "kvorum health gpu-3 --ready --wait 2m")
    assert engine(machine, "load", 4)


def test_a_host_that_was_set_up_by_hand_is_taken_over(site):
    """The files are those that the guide of 0.6.0 had people write."""
    machine = site["gpu-4"]
    admin(site, "kvorum certs issue prod --node gpu-4 --host gpu-4.example.com")
    admin(site, "scp prod/{ca.pem,host.token,nodes/gpu-4.*} gpu-4:")
    by_hand = f"""
        chmod o+x /home/{USER}
        useradd --system kvorum
        install -D -m 644 ca.pem /etc/kvorum/ca.pem
        install -m 644 gpu-4.pem /etc/kvorum/node.pem
        install -m 600 -o kvorum gpu-4.key /etc/kvorum/node.key
        install -m 600 -o kvorum host.token /etc/kvorum/host.token
        install -d -m 700 -o kvorum /mnt/nvme0/kvorum
        cat >/etc/kvorum/host.toml <<EOF
        name = "gpu-4"
        address = "gpu-4.example.com:7411"
        join = "gpu-1.example.com:7411"
        host_token_file = "/etc/kvorum/host.token"
        memory = "300MiB"
        cold_dir = "/mnt/nvme0/kvorum"
        cold_max = "1GiB"
        EOF
        cat >/etc/systemd/system/kvorum@.service <<EOF
        [Service]
        User=kvorum
        StateDirectory=kvorum/%i
        KillMode=mixed
        ExecStart=/home/{USER}/env/bin/kvorum %i --settings /etc/kvorum/%i.toml \\
          --state-dir /var/lib/kvorum/%i --listen 0.0.0.0:7411 --bulk-port 7412 \\
          --tls-ca /etc/kvorum/ca.pem --tls-cert /etc/kvorum/node.pem --tls-key /etc/kvorum/node.key
        [Install]
        WantedBy=multi-user.target
        EOF
        systemctl enable --now kvorum@host
        """
    machine.run(textwrap.dedent(by_hand), "root")
    admin(site, "kvorum health gpu-4 --ready --wait 2m")
    assert engine(site["gpu-1"], "store", 5, f"{BUNDLE} KVORUM_HOST=gpu-4")

    ((issue,),) = guide_commands("systemd.md", "Add a machine")
    admin(site, f"{issue}; scp prod/bundles/gpu-4.bundle gpu-4:")
    machine.run(f"{KVORUM} install gpu-4.bundle")
    host = settings(machine, "host")
    assert (host["address"], host["memory"]) == ("gpu-4.example.com:7411", "300MiB")
    unit = machine.run("systemctl show --value -p FragmentPath kvorum@host")
    assert unit == "/etc/systemd/system/kvorum@host.service\n"
    assert not machine.path("/etc/kvorum/cluster.toml").exists()
    assert engine(machine, "load", 5)

    machine.run(f"{KVORUM} uninstall; sudo rm -r /etc/kvorum /var/lib/kvorum /mnt/nvme0/kvorum")


def test_a_single_host_starts_at_boot_with_its_kv(site):
    machine = site["gpu-4"]
    ((command,),) = guide_commands("single-host.md", "Start it at boot")
    with machine.running("python3 -um http.server --bind 127.0.0.1 9411", "Serving"):
        assert "the port 9411" in machine.call(command).stderr
    machine.run(command)
    assert engine(machine, "store", 6, variables="")
    assert machine.run(command).startswith("nothing to change")
    scrape = "python3 -c \"import urllib.request as r; r.urlopen('http://127.0.0.1:9421/metrics')\""
    machine.run(scrape)
    assert "401" in machine.call(f"sudo -u nobody {scrape}").stderr
    machine.shut_down()
    machine.boot()
    machine.run("kvorum health host-0 --ready --wait 2m")
    assert engine(machine, "load", 6, variables="")
    machine.run(f"{KVORUM} uninstall; {command}")
    assert engine(machine, "load", 6, variables="")
    machine.run(f"{KVORUM} uninstall; sudo rm -r /etc/kvorum /var/lib/kvorum /mnt/nvme0/kvorum")


def test_a_member_joins_with_a_bundle_or_is_a_cache_by_itself(site):
    """A member that joins has the peer token instead of the cluster file."""
    machine = site["gpu-4"]
    admin(site, "kvorum certs issue prod --member kvorum-a-1,a,1,gpu-4.example.org:7411")
    machine.run("echo '10.99.0.5 gpu-4.example.org' >>/etc/hosts", "root")
    admin(site, "scp prod/bundles/kvorum-a-1.bundle gpu-4:")
    machine.run(f"{KVORUM} install kvorum-a-1.bundle")
    assert not machine.path("/etc/kvorum/cluster.toml").exists()
    eventually(lambda: "kvorum-a-1" in site["operator"].call(f"{ADMIN}; kvorum status").stdout)
    machine.run(f"{KVORUM} uninstall; sudo rm -r /etc/kvorum /var/lib/kvorum")

    admin(site, "kvorum init members --member m,a,0,gpu-4.example.com:7411 --tenant alpha")
    admin(site, "scp members/bundles/m.bundle members/clients/alpha.bundle gpu-4:")
    assert "ready" in machine.run(f"{KVORUM} install m.bundle --drive /mnt/nvme0,/mnt/nvme1")
    assert "directory_max" not in settings(machine, "node")
    assert engine(machine, "store", 7, variables="KVORUM_BUNDLE=alpha.bundle")
