"""`kvorum install` and `uninstall` change no file of others, on a machine in `tmp_path`."""

import contextlib
import json
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum.cli.main import run
from kvorum.core.config.bundle import Bundle
from kvorum.core.errors import DeadlineError
from kvorum.tools.errors import FileError
from kvorum.tools.install import checks, installation, layout, systemd
from kvorum.tools.install.checks import check_program

MARK = "# Written by `kvorum install`.\n"
INSTALL = "install c/bundles/gpu.bundle --skip-address-check --memory 64MiB --engine-user root"


@pytest.fixture(autouse=True)
def _machine(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    config = tmp_path / "etc"
    paths = {
        "CONFIG": config,
        "STATE": tmp_path / "state",
        "CA": config / "ca.pem",
        "ENGINE_BUNDLE": config / "engine/bundle",
        "ENGINE_BUNDLE_COPY": tmp_path / "run/bundle",
        "TMPFILES": tmp_path / "tmpfiles.conf",
        "METRICS_TOKEN": config / "metrics.token",
        "TOKENS": {"node": config / "peer.token", "host": config / "host.token"},
    }
    for name, path in paths.items():
        monkeypatch.setattr(layout, name, path)
    for name in ("CONFIG", "TMPFILES"):
        monkeypatch.setattr(installation, name, paths[name])
    monkeypatch.setattr(systemd, "UNITS", tmp_path / "units")
    monkeypatch.setattr(systemd, "unit_state", lambda _: "stopped")
    monkeypatch.setattr(installation, "_is_ready", lambda _: False)
    monkeypatch.setattr(checks, "check_program", lambda: None)
    monkeypatch.setattr(checks, "check_ports", lambda *_: None)
    assert run(["init", "c", "--zones=1", "--gpu-host=gpu", "--json"]) == 0
    monkeypatch.setattr(layout, "_resolve", lambda _: [])
    capsys.readouterr()


def write(name, text="mine"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def dry_run(line, capsys):
    code = run([*line.split(), "--dry-run", "--json"])
    return code, json.loads(capsys.readouterr().out)


def assert_refused(line, capsys, reason):
    code, value = dry_run(line, capsys)
    assert code == 2
    assert reason in value["error"]["message"]


@pytest.mark.parametrize(
    "name",
    ["units/kvorum@host.service", "tmpfiles.conf", "etc/host.key", "etc/engine/bundle"],
)
def test_install_refuses_to_replace_a_file_that_it_did_not_write(name, capsys):
    write(name)
    assert_refused(INSTALL, capsys, name)


def test_install_refuses_the_file_of_another_cluster_with_the_same_ca(capsys):
    assert run(["init", "other", "--json"]) == 0
    capsys.readouterr()
    Path("etc").mkdir()
    shutil.copy("c/ca.pem", "etc")
    shutil.copy("other/cluster.toml", "etc")
    assert_refused(INSTALL, capsys, "another key_secret")


def test_a_single_host_does_not_take_another_nodes_settings(capsys):
    write("etc/host.toml", 'name = "gpu-7"')
    assert_refused("install --single", capsys, "host.toml")


def test_a_running_member_restarts_only_once_it_is_safe_to_stop(monkeypatch, capsys):
    monkeypatch.setattr(systemd, "unit_state", lambda _: "running")
    monkeypatch.setattr(installation, "_is_ready", lambda _: True)
    steps = dry_run(INSTALL, capsys)[1]["steps"]
    wait = steps.index("wait until kvorum-a-0 is safe to stop")
    assert wait < steps.index("restart kvorum@node.service")


@pytest.mark.parametrize("is_back", [True, False])
def test_the_wait_for_a_safe_stop_ends_with_the_probe_or_fails(is_back, monkeypatch):
    answers = ["another member is down", "" if is_back else "another member is down"]
    times_s = iter([0.0, 0.0, 1e9])
    clock = SimpleNamespace(monotonic=lambda: next(times_s), sleep=lambda _: None)
    monkeypatch.setattr(installation, "time", clock)
    monkeypatch.setattr(installation, "_failed_checks", lambda *_: answers.pop(0))
    monkeypatch.setattr(systemd, "unit_state", lambda _: "running")
    machine = SimpleNamespace(configs={"node": SimpleNamespace(name="kvorum-a-0")})
    refusal = pytest.raises(DeadlineError, match="not safe to stop: another member is down")
    with contextlib.nullcontext() if is_back else refusal:
        installation.Installation._require_safe_to_stop(machine)
    assert not answers


def test_uninstall_removes_only_what_was_installed(capsys):
    def removed():
        steps = dry_run("uninstall", capsys)[1]["steps"]
        return {Path(step).name for step in steps if step.startswith("remove")}

    for name in ("ca.pem", "cluster.toml", "peer.token", "host.token", "engine/bundle"):
        write(f"etc/{name}")
    for name in ("tmpfiles.conf", "units/kvorum@host.service", "units/kvorum@node.service"):
        write(name)
    assert removed() == set()

    write("etc/host.toml", 'name = "gpu"')
    write("units/kvorum@host.service", MARK)
    write("units/kvorum@node.service", f"{MARK}ExecStart=kvorum node --cluster=cluster.toml")
    shutil.copy("c/clients/admin.bundle", "etc/engine/bundle")
    own = {"cluster.toml", "host.token", "kvorum@host.service", "kvorum@node.service"}
    assert removed() == own

    bundle = Bundle.parse(Path("c/bundles/gpu.bundle").read_bytes(), "bundle")
    write("etc/engine/bundle", bundle.for_client().render())
    write("tmpfiles.conf", layout.TMPFILES_TEXT)
    assert removed() == own | {"bundle", "tmpfiles.conf"}


def test_install_without_a_bundle_needs_installed_nodes_with_their_settings(capsys):
    assert_refused("install", capsys, "nothing is installed")
    write("units/kvorum@node.service", MARK)
    write("etc/node.toml", "")
    assert_refused("install", capsys, "has lost its settings")


@pytest.mark.parametrize(("rules", "is_written"), [("conf.d", True), ("absent", False)])
def test_needrestart_is_told_to_leave_the_nodes(rules, is_written, capsys, monkeypatch):
    Path("conf.d").mkdir()
    file = replace(layout.NEEDRESTART, path=Path(rules, "kvorum.conf"))
    monkeypatch.setattr(layout, "NEEDRESTART", file)
    assert (f"write {file.path}" in dry_run(INSTALL, capsys)[1]["steps"]) == is_written


def test_selinux_refuses_a_python_in_a_home_directory(tmp_path, monkeypatch):
    write(enforce := tmp_path / "enforce", "1")
    monkeypatch.setattr(checks, "_SELINUX_ENFORCE", enforce)
    monkeypatch.setattr("os.getxattr", lambda *_, **__: b"unconfined_u:object_r:user_home_t:s0\0")
    with pytest.raises(FileError, match="SELinux"):
        check_program()


def test_a_unit_shows_the_link_through_which_the_python_of_uv_finds_its_library(monkeypatch):
    real, link = Path("cpython-3.14.2").absolute(), Path("cpython-3.14").absolute()
    real.mkdir()
    link.symlink_to(real)
    monkeypatch.setattr("sys.base_prefix", str(real))
    monkeypatch.setattr("sys.base_exec_prefix", str(link))
    assert {real, link} <= set(systemd.program_paths())
