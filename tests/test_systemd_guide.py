"""The unit and the settings files in the guide to systemd are valid."""

import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from kvorum.cli.commands.host import host_config
from kvorum.cli.main import group
from kvorum.core.config.setting_scopes import locality_warnings, role_warnings
from kvorum.node.config import load_config

GUIDE = (Path(__file__).parents[1] / "docs/guides/systemd.md").read_text()
FILES = dict(re.findall(r"(?ms)^cat >(\S+) <<'?EOF'?\n(.*?)^EOF$", GUIDE))
UNIT = FILES["/etc/systemd/system/kvorum@.service"]
DRIVES = FILES["/etc/systemd/system/kvorum@host.service.d/drives.conf"]
ANALYZE = shutil.which("systemd-analyze")


def unit_setting(name):
    return re.search(rf"(?m)^{name}=(.*)", UNIT.replace("\\\n", ""))[1]


@pytest.mark.skipif(ANALYZE is None, reason="needs systemd-analyze")
@pytest.mark.parametrize("instance", ["node", "host"])
def test_systemd_accepts_the_unit(instance, tmp_path):
    (tmp_path / "kvorum@.service").write_text(UNIT.replace("/opt/kvorum", sys.prefix))
    (tmp_path / "kvorum@host.service.d").mkdir()
    (tmp_path / "kvorum@host.service.d/drives.conf").write_text(DRIVES)
    command = [ANALYZE, "verify", tmp_path / f"kvorum@{instance}.service"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "kvorum@" not in done.stderr  # an unknown key is only a warning


@pytest.mark.parametrize(("instance", "load"), [("node", load_config), ("host", host_config)])
def test_the_node_accepts_the_units_flags_and_drains_within_its_timeout(instance, load):
    _, name, *arguments = shlex.split(unit_setting("ExecStart").replace("%i", instance))
    options = group.get_command(None, name).make_context(name, arguments).params
    settings = FILES[str(options["settings"])].replace("$NAME", "example")
    flags = {key: value for key, value in options.items() if isinstance(value, str)}
    del flags["log_level"]
    config = load(flags, {}, settings)
    assert (config.name, config.bulk_port) == ("example", 7412)
    role = "member" if instance == "node" else "host"
    assert [*role_warnings(config, role), *locality_warnings(config, "host", role)] == []
    assert config.drain_s < 60 * int(unit_setting("TimeoutStopSec").removesuffix("min"))


def test_a_host_node_waits_for_each_drive_but_does_not_require_it():
    directories = tomllib.loads(FILES["/etc/kvorum/host.toml"])["cold_dir"].split(",")
    units = " ".join("-".join(Path(one).parts[1:-1]) + ".mount" for one in directories)
    assert DRIVES.splitlines() == ["[Unit]", f"Wants={units}", f"After={units}"]
