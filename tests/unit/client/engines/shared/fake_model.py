"""A model with the attributes of torch's modules, whose code belongs to the package `ENGINE`."""

from types import ModuleType

ENGINE = "fake_engine"
_SOURCE = """
import functools

class Module:
    def __init__(self, **children):
        self._forward_hooks, self._forward_pre_hooks, self._modules = {}, {}, children

    def __getattr__(self, name):
        return self._modules[name]

    def named_modules(self):
        return [("", self), *self._modules.items()]

    def forward(self): ...

class Kernel:
    def forward(self): ...

class Layer(Module):
    def __init__(self):
        super().__init__()
        self.epsilon, self.impl = 1e-6, Kernel()

    def forward(self): ...

    def rotate(self): ...

def decorate(function):
    return functools.wraps(function)(lambda *arguments: function(*arguments))
"""

engine = ModuleType(ENGINE)
exec(_SOURCE, vars(engine))  # noqa: S102  # a function's globals name its package


def make_model():
    return engine.Module(first=engine.Layer(), second=engine.Layer())
