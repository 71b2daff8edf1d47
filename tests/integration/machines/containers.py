"""Machines that boot the real systemd, each with a private root and a network namespace.

A root is an overlay on this machine's, so whatever a command writes stays in the test's directory.
The machines reach only each other. On each, the user `ops` has sudo and a Python environment, which
has this environment's packages but not Kvorum. `scp` copies into the other machine's root.
"""

import contextlib
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import psutil
import pytest

from tests import failure_report
from tests.engines.environments import ROOT, engine_environment
from tests.integration.support.settling import eventually

USER = "ops"
HOME = f"/home/{USER}"
MEMORY_KIB = 3 << 20
"""What a machine reports as its memory, so that several fit on this one with default sizes."""

needs_containers = pytest.mark.skipif(
    os.geteuid() != 0 or not all(map(shutil.which, ("systemd-nspawn", "ip", "sudo", "curl"))),
    reason="needs root, systemd-nspawn, ip, sudo and curl",
)

_BOOT = """
for group in $CGROUPS; do echo $$ >$group/cgroup.procs; done
mount --mkdir -t tmpfs tmpfs /run/systemd
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
if [ ! -e booted ]; then
  touch booted
  rm -rf root/etc/systemd/system/* root/etc/{fstab,kvorum,hosts} root/var/lib/kvorum
  ln -s /dev/null root/etc/systemd/system/console-getty.service
  cp hosts root/etc/hosts
fi
exec systemd-nspawn --quiet --boot --directory root --register no --keep-unit --console passive \
  --link-journal no --resolv-conf off --timezone off "$@"
"""

_PREPARE = f"""
chmod o+x /root  # this Python may be there
useradd --create-home --shell /bin/bash {USER}
chmod 750 {HOME}
echo '{USER} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{USER}
chown {USER} /mnt/inbox/*
runuser -u {USER} -- {Path(sys.executable).resolve()} -m venv --without-pip {HOME}/env
cd {HOME}/env/lib/python*/site-packages
for package in /opt/packages/*; do [[ $package == *kvorum* ]] || ln -s $package .; done
cd {HOME}/env/bin
printf '#!/bin/sh\\nexec python -m pip "$@"\\n' >pip
printf '#!/bin/bash\\nto=${{!#}}\\nexec cp "${{@:1:$#-1}}" /mnt/inbox/${{to%%%%[.:]*}}\\n' >scp
chmod +x pip scp
"""


def guide_commands(page, heading):
    """Return the commands of each shell example in a section of a guide."""
    text = (ROOT / "docs/guides" / page).read_text()
    section = re.search(rf"(?ms)^## {re.escape(heading)}\n(.*?)(?=^## |\Z)", text)[1]
    examples = re.findall(r"(?ms)^```sh\n(.*?)^```", section)
    return [re.split(r"\n(?! |done$)", example.strip(), flags=re.MULTILINE) for example in examples]


def build_wheel(directory):
    """Build from a copy, because a build in place would replace the C module that is in use."""
    listed = subprocess.check_output(["git", "ls-files", "-coz", "--exclude-standard"], cwd=ROOT)
    for name in map(os.fsdecode, filter(None, listed.split(b"\0"))):
        if not name.startswith(("tests/", "docs/")) and (ROOT / name).exists():
            (directory / "source" / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, directory / "source" / name)
    return wheel_of(directory, "source")


def wheel_of(directory, source):
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", f"./{source}"]
    subprocess.run(command, cwd=directory, capture_output=True, check=True)
    return next(directory.glob("kvorum-*.whl"))


def in_container(command, network=""):
    """Return a script that runs a command with the mount of the guide's `docker run`.

    Like a container, it has its own /run and no /etc/kvorum. Its network has only loopback, or is
    the named one. It runs as root.
    """
    ((_, run),) = guide_commands("containers.md", "Start the engine")
    ((source, target),) = re.findall(r"-v (/run/\S+):(/run/\S+):ro", run)
    script = f"""
        ip link set lo up
        mount --mkdir --bind -o ro {source} /mnt/volume
        mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /etc/kvorum
        mount --mkdir --bind /mnt/volume {target}
        exec {command}
    """
    enter = f"nsenter --net=/run/netns/{network}" if network else "unshare --net"
    return f"exec {enter} unshare --mount bash -ec {shlex.quote(script)}"


def _ip(words):
    subprocess.run(["ip", *words.split()], check=True)


def _systemd_hierarchies():
    """Return this process's cgroup in each hierarchy that systemd manages."""
    own = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    groups = []
    for mount in psutil.disk_partitions(all=True):
        if mount.fstype == "cgroup2":
            groups.append(Path(mount.mountpoint + own[""]))
        elif "name=systemd" in mount.opts:
            groups.append(Path(mount.mountpoint + own["name=systemd"]))
    return groups


class Machine:
    def __init__(self, name, directory, namespace, flags):
        self.name = name
        self.directory = directory
        self._flags = [f"--hostname={name}", f"--network-namespace-path=/run/netns/{namespace}"]
        self._flags += [f"--machine={namespace}", *flags]
        self._cgroups = [parent / namespace for parent in _systemd_hierarchies()]
        self._container = self._pid = None

    def boot(self):
        for group in self._cgroups:
            group.mkdir()
        log = self.directory / "boot.log"
        with log.open("a") as output:
            self._container = subprocess.Popen(
                ["unshare", "--mount", "bash", "-ec", _BOOT, "boot", *self._flags],
                cwd=self.directory,
                env={"PATH": os.environ["PATH"], "CGROUPS": " ".join(map(str, self._cgroups))},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        failure_report.watch(self._container, log)
        eventually(self._is_booted, deadline_s=120, poll_s=0.2)
        self.run("mount --bind /opt/meminfo /proc/meminfo", user="root")

    def _is_booted(self):
        assert self._container.poll() is None, (self.directory / "boot.log").read_text()
        with contextlib.suppress(psutil.NoSuchProcess):
            for child in psutil.Process(self._container.pid).children():
                if child.name() == "systemd":
                    self._pid = child.pid
                    state = self.call("systemctl is-system-running", user="root").stdout
                    return state.strip() in ("running", "degraded")
        return False

    def cut_power(self):
        os.kill(self._pid, signal.SIGKILL)
        self._container.wait()
        self.shut_down()

    def shut_down(self):
        if self._container is not None:
            self._container.terminate()  # an orderly shutdown
            try:
                self._container.wait(300)
            except subprocess.TimeoutExpired:
                os.kill(self._pid, signal.SIGKILL)
                self._container.wait()
        self._container = None
        for group in self._cgroups:
            for path, _, _ in os.walk(group, topdown=False):
                Path(path).rmdir()

    def path(self, name):
        """Return where this process finds one of the machine's files."""
        return Path(f"/proc/{self._pid}/root", name.lstrip("/"))

    def _arguments(self, script, user):
        kept = engine_environment().items() - os.environ.items()
        variables = dict(kept) | {
            "DO_NOT_TRACK": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "HF_HUB_OFFLINE": "1",
            "PIP_NO_INDEX": "1",
            "PIP_CONFIG_FILE": "/dev/null",
            "PATH": f"{HOME}/env/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        }
        enter = [shutil.which("nsenter"), f"--target={self._pid}", "--all"]
        shell = ["runuser", "-u", user, "--", "bash", "-ec", f"cd /mnt/inbox/{self.name}\n{script}"]
        return {"args": enter + shell, "env": variables, "stdin": subprocess.DEVNULL, "text": True}

    def call(self, script, user=USER):
        return subprocess.run(**self._arguments(script, user), capture_output=True, check=False)

    def run(self, script, user=USER):
        """Return the output of a script that must succeed."""
        done = self.call(script, user)
        if done.returncode:
            journal = self.call("journalctl -n 30 -u 'kvorum@*'", "root").stdout
            pytest.fail(f"{self.name}: {script}\n{done.stdout}{done.stderr}{journal}")
        return done.stdout

    @contextlib.contextmanager
    def running(self, script, until, user=USER):
        """Start a command, wait for a text in its output, and end it with Ctrl-C."""
        log = self.directory / f"{secrets.token_hex(4)}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                **self._arguments(script, user), stdout=output, stderr=output, process_group=0
            )
        failure_report.watch(process, log)
        try:
            eventually(
                lambda: process.poll() is not None or until in log.read_text(),
                deadline_s=600,
                poll_s=0.5,
            )
            assert until in log.read_text()
            yield log
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                # The command is the child of nsenter and runuser.
                for runuser in psutil.Process(process.pid).children():
                    for command in runuser.children():
                        command.send_signal(signal.SIGINT)
            process.wait(300)


@contextlib.contextmanager
def machines(directory, names, flags=()):
    """Boot NAME.example.com for each name, with drives in /mnt/nvme0 and /mnt/nvme1."""
    prefix = f"kvorum-test-{secrets.token_hex(3)}"
    hosts = [f"10.99.0.{at} {name}.example.com {name}\n" for at, name in enumerate(names, 1)]
    fields = {"MemTotal": MEMORY_KIB, "MemFree": MEMORY_KIB, "MemAvailable": MEMORY_KIB}
    fields |= dict.fromkeys(("Buffers", "Cached", "Shmem", "Active", "Inactive"), 0)
    (directory / "meminfo").write_text("".join(f"{x}: {y} kB\n" for x, y in fields.items()))
    with contextlib.ExitStack() as stack:
        _ip(f"netns add {prefix}")
        stack.callback(_ip, f"netns delete {prefix}")
        _ip(f"-n {prefix} link add switch up type bridge")
        booted = {}
        for name in names:
            (directory / "inbox" / name).mkdir(parents=True)
        for at, name in enumerate(names, 1):
            namespace, own = f"{prefix}-{at}", directory / name
            _ip(f"netns add {namespace}")
            stack.callback(_ip, f"netns delete {namespace}")
            _ip(f"-n {prefix} link add port{at} type veth peer eth0 netns {namespace}")
            _ip(f"-n {prefix} link set port{at} up master switch")
            _ip(f"-n {namespace} address add 10.99.0.{at}/24 dev eth0")
            for link in ("eth0", "lo"):
                _ip(f"-n {namespace} link set {link} up")
            for part in ("upper", "work", "root", "nvme0", "nvme1"):
                (own / part).mkdir(parents=True)
            (own / "hosts").write_text("127.0.0.1 localhost\n" + "".join(hosts))
            binds = [f"--bind={own / drive}:/mnt/{drive}" for drive in ("nvme0", "nvme1")]
            binds.append(f"--bind={directory / 'inbox'}:/mnt/inbox")
            binds.append(f"--bind-ro={directory / 'meminfo'}:/opt/meminfo")
            binds.append(f"--bind-ro={sysconfig.get_path('purelib')}:/opt/packages")
            machine = booted[name] = Machine(name, own, namespace, [*binds, *flags])
            stack.callback(machine.shut_down)
            machine.boot()
            machine.run(_PREPARE, user="root")
        yield booted
