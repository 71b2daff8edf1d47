"""vLLM's plug-in registers a name, loads nothing else, and never raises."""

import json
import subprocess
import sys
from dataclasses import dataclass
from importlib.metadata import entry_points
from types import SimpleNamespace
from unittest import mock

import pytest

from kvorum.client.engines import vllm as connector_module
from kvorum.core.errors import InvalidArgumentError
from kvorum.system import vllm_plugin

FACTORY = "vllm.distributed.kv_transfer.kv_connector.factory"
PROGRAM = f"""
import contextlib, importlib, json, os, sys, threading, types, typing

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


KVORUM = {"kv_connector": "KvorumConnector"}
MULTI = {"kv_connector": "MultiConnector", "kv_connector_extra_config": {"connectors": [KVORUM]}}


@pytest.fixture
def configure(monkeypatch):
    @dataclass
    class VllmConfig:
        kv_transfer_config: SimpleNamespace
        cache_config: SimpleNamespace
        replacement: str | None

        def __post_init__(self):
            if self.replacement:
                self.kv_transfer_config.kv_connector = self.replacement

    monkeypatch.setitem(sys.modules, FACTORY, None)
    monkeypatch.setitem(sys.modules, "vllm.config", SimpleNamespace(VllmConfig=VllmConfig))
    vllm_plugin.register()
    return lambda transfer, offload=None, replacement=None: VllmConfig(
        SimpleNamespace(**transfer), SimpleNamespace(kv_offloading_size=offload), replacement
    )


@pytest.mark.parametrize("transfer", [KVORUM, MULTI])
def test_flags_that_remove_the_connector_stop_the_start(configure, transfer):
    configure(transfer)
    with pytest.raises(ValueError, match="--kv-offloading-size"):
        configure(transfer, offload=64)
    with pytest.raises(ValueError, match="drop Kvorum's connector"):
        configure(transfer, replacement="Another")


def test_an_engine_without_kvorum_keeps_its_offload(configure):
    configure({"kv_connector": None}, offload=64, replacement="OffloadingConnector")


def test_with_a_module_path_the_refusal_needs_no_plugin():
    with pytest.raises(InvalidArgumentError, match="--kv-offloading-size"):
        _ = connector_module.OffloadingConnector
