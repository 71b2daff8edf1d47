"""vLLM's plug-in registers a name, loads nothing else, and never raises."""

import json
import subprocess
import sys
from importlib.metadata import entry_points
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.system import vllm_plugin

FACTORY = "vllm.distributed.kv_transfer.kv_connector.factory"
PROGRAM = f"""
import contextlib, importlib, json, os, sys, threading, types

calls = []
factory = types.SimpleNamespace(register_connector=lambda *arguments: calls.append(arguments))
sys.modules[{FACTORY!r}] = types.SimpleNamespace(KVConnectorFactory=factory)
modules, variables = set(sys.modules), dict(os.environ)
getattr(importlib.import_module(sys.argv[1]), sys.argv[2])()
assert (threading.active_count(), os.environ) == (1, variables)
print(json.dumps([calls, sorted(sys.modules.keys() - modules)]))
"""


def test_the_entry_point_registers_the_name_and_imports_and_prints_nothing():
    (plugin,) = entry_points(group="vllm.general_plugins", name="kvorum")
    command = [sys.executable, "-c", PROGRAM, plugin.module, plugin.attr]
    calls, imported = json.loads(subprocess.check_output(command, stderr=subprocess.STDOUT))
    assert calls == [["KvorumConnector", "kvorum.client.engines.vllm", "KvorumConnector"]]
    assert imported == ["kvorum", "kvorum.system", "kvorum.system.vllm_plugin"]


def factory_with(register_connector):
    return SimpleNamespace(
        KVConnectorFactory=SimpleNamespace(register_connector=register_connector)
    )


@pytest.mark.parametrize(
    "module",
    [
        pytest.param(None, id="no module"),
        pytest.param(SimpleNamespace(), id="no class"),
        pytest.param(factory_with(lambda _name: None), id="another signature"),
        pytest.param(factory_with(mock.Mock(side_effect=ValueError)), id="name taken"),
    ],
)
def test_a_registry_that_fails_does_not_stop_vllm(monkeypatch, caplog, module):
    monkeypatch.setitem(sys.modules, FACTORY, module)
    vllm_plugin.register()
    assert caplog.records == []
