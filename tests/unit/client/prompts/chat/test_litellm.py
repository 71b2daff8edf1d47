"""The hook's start, with a stub for LiteLLM. `tests/engines` runs it in the real proxy."""

import runpy
import sys
from types import SimpleNamespace

import pytest

from tests.compat.connectors import StubImporter


@pytest.fixture
def module(monkeypatch):
    monkeypatch.setattr(sys, "meta_path", [StubImporter(), *sys.meta_path])
    before = set(sys.modules)
    yield SimpleNamespace(**runpy.run_module("kvorum.client.prompts.chat.litellm"))
    for name in sys.modules.keys() - before:
        if "litellm" in name:
            del sys.modules[name]


def test_the_hook_warns_once_and_only_on_python_3_11(caplog, module):
    module.KvorumHook()
    records = [*caplog.get_records("setup"), *caplog.records]
    warnings = [record for record in records if "Python 3.12 or newer" in record.getMessage()]
    assert len(warnings) == (1 if sys.version_info < (3, 12) else 0)
