"""SGLang's plug-in stops a server that names Kvorum's backend and has not imported it."""

import json
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum.system import sglang_plugin

STORAGE = "kvorum.client.engines.sglang.storage"
OPTIONS = json.dumps({"module_path": "kvorum.client.engines.sglang"})


@pytest.fixture
def start(monkeypatch):
    class Scheduler:
        def __init__(self, options, *, attaches=False):
            self.server_args = SimpleNamespace(hicache_storage_backend_extra_config=options)
            if attaches:
                monkeypatch.setitem(sys.modules, STORAGE, SimpleNamespace())

    module = SimpleNamespace(Scheduler=Scheduler)
    monkeypatch.setitem(sys.modules, "sglang.srt.managers.scheduler", module)
    monkeypatch.delitem(sys.modules, STORAGE, raising=False)
    sglang_plugin.register()
    return Scheduler


def test_options_without_the_backend_stop_the_start(start, tmp_path):
    (tmp_path / "options.json").write_text(OPTIONS)
    for options in (OPTIONS, f"@{tmp_path}/options.json"):
        with pytest.raises(ValueError, match="--enable-hierarchical-cache"):
            start(options)
    start(OPTIONS, attaches=True)


@pytest.mark.parametrize("options", [None, "{}", "@/missing.json"])
def test_other_servers_start(start, options):
    start(options)


def test_it_is_an_entry_point():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    (target,) = project["entry-points"]["sglang.srt.plugins"].values()
    assert target == f"{sglang_plugin.__name__}:register"
