"""Prints what engines and gateways load by name, with stubs in place of their packages."""

import importlib
import inspect
import sys
from importlib.machinery import ModuleSpec
from unittest.mock import MagicMock

CLASSES = (
    "kvorum.client.engines.lmcache:KvorumConnectorAdapter",
    "kvorum.client.engines.lmcache:KvorumL2Adapter",
    "kvorum.client.engines.sglang:KvorumStorage",
    "kvorum.client.engines.vllm:KvorumConnector",
)
STUBBED = ("huggingface_hub", "litellm", "lmcache", "safetensors", "sglang", "torch", "vllm")


class StubImporter:
    """Provides any module of an engine. Its capitalized names are classes, and the others mocks."""

    def find_spec(self, name, *_):
        is_stub = name.partition(".")[0] in STUBBED
        return ModuleSpec(name, self, is_package=True) if is_stub else None

    def create_module(self, _spec):
        return None

    def exec_module(self, module):
        module.__version__ = "0.32.0"
        module.__getattr__ = lambda name: type(name, (), {}) if name[0].isupper() else MagicMock()


if __name__ == "__main__":
    for package in STUBBED:
        sys.modules.pop(package, None)  # an entry there takes precedence over any importer
    sys.meta_path.insert(0, StubImporter())
    for path in CLASSES:
        module_name, _, class_name = path.partition(":")
        if isinstance(getattr(importlib.import_module(module_name), class_name, None), type):
            sys.stdout.write(f"{path}\n")
    gateway = importlib.import_module("kvorum.client.prompts.chat.litellm")
    keywords = " ".join(f"{name}=" for name in inspect.signature(gateway.KvorumHook).parameters)
    sys.stdout.write(f"{gateway.__name__}:KvorumHook {keywords}\n")
    if isinstance(gateway.hook, gateway.KvorumHook):
        sys.stdout.write(f"{gateway.__name__}:hook\n")
