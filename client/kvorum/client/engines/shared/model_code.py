"""Detects that a program has changed the code of a torch model in memory.

A hook or a replaced `forward` changes the KV, but no weight, file or setting, and it can read
anything. So such a model shares no KV. An engine changes its own models in the same ways, for
offloading or compilation, so what decides is the package in which a function was written.

This module does not import torch.
"""

from __future__ import annotations

import functools
import logging
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from types import FunctionType, MethodType
from typing import Any, Final, NamedTuple, TypeAlias

from kvorum.client.engines.shared.model_identity import REMOTE_CODE, package_of
from kvorum.client.prompts.code_walk import is_library

_LOG: Final = logging.getLogger(__name__)

Module: TypeAlias = Any
"""A `torch.nn.Module`."""

_LIBRARIES: Final = ("torch", "transformers", "accelerate", "kernels", "compressed_tensors")
"""Engines build their models with these, and their configuration decides what they add."""
_DECORATORS: Final = ("contextlib", "functools", "typing", "typing_extensions", "warnings")
_GENERATED: Final = ""
"""The package of a function that was compiled from text, as by `torch.fx`."""
_WRAPPERS_MAX: Final = 16
_DELEGATES: Final = ("impl", "quant_method")
"""Attributes that are not modules, but do a layer's computation."""
_CONTAINERS: Final = ("ModuleList", "Sequential")
_WITHOUT_EFFECT_ON_KV: Final = re.compile(r".*(load|logits|sampl).*|__(?!call__).*")
"""Names of functions. RL frameworks replace those that load weights or compute logits."""
_FUNCTIONS: Final = (FunctionType, MethodType, functools.partial, staticmethod, classmethod)
_HOOK: Final = "a forward hook"


def origin(definition: object) -> str:
    """Return where a class or function was written. `functools.wraps` falsifies `__module__`."""
    function = getattr(definition, "func", definition)  # of a `partial`
    if namespace := getattr(function, "__globals__", None):
        return str(namespace.get("__name__", _GENERATED)).partition(".")[0]
    return package_of(function)


def _origins(function: object) -> set[str]:
    """Return the origins of a callable and of all that it decorates."""
    found = set()
    for _ in range(_WRAPPERS_MAX):
        if isinstance(function, functools.partial):
            function = function.func
        elif isinstance(function, MethodType | staticmethod | classmethod):
            function = function.__func__
        else:
            package = origin(function if isinstance(function, FunctionType) else type(function))
            function = getattr(function, "__dict__", {}).get("__wrapped__")
            if function is None:
                return found | {package}
            if package not in _DECORATORS:
                found.add(package)
    return found | {"functools"}  # unknown, so foreign


def forward_hooks(module: Module) -> list[object]:
    """Return the hooks that run before and after a module's forward pass."""
    state = vars(module)
    return [*state["_forward_hooks"].values(), *state["_forward_pre_hooks"].values()]


def _global_hooks() -> list[object]:
    state = getattr(sys.modules.get("torch.nn.modules.module"), "__dict__", {})
    names = ("_global_forward_hooks", "_global_forward_pre_hooks")
    return [hook for name in names for hook in list(state.get(name, {}).values())]


def is_from(function: object, packages: Collection[str]) -> bool:
    """Return whether a function, with all its decorators, was written in one of some packages."""
    return _origins(function).issubset(packages)


def has_foreign_hooks(modules: Iterable[Module], packages: Collection[str]) -> bool:
    """Return whether a hook from another package runs in the forward pass of one of the modules."""
    hooks = _global_hooks() + [hook for module in modules for hook in forward_hooks(module)]
    return not all(is_from(hook, packages) for hook in hooks)


class _Foreign(NamedTuple):
    """A function or class that a model runs, and that is not from its engine."""

    name: str
    place: str
    package: str

    def __str__(self) -> str:
        return f"{self.name} from {self.package or 'generated code'} in {self.place or 'the model'}"


class _Survey:
    """One walk through a model.

    Attributes:
        foreign: see `_Foreign`.
        structure: by name, what no engine changes once it has started.
        classes: of the modules and their delegates, with all bases.
    """

    def __init__(self, model: Module, packages: Collection[str]) -> None:
        self.foreign: set[_Foreign] = set()
        self.structure: dict[str, object] = {}
        self.classes: set[type] = set()
        self._packages = packages
        modules = dict(model.named_modules())
        self._paths = {id(module): path for path, module in modules.items()}
        for hook in _global_hooks():
            self._add(_HOOK, "every module", hook)
        for path, module in modules.items():
            self._read_module(path, module)

    def _read_module(self, path: str, module: Module) -> None:
        state = vars(module).copy()  # the engine's thread may be running
        for hook in forward_hooks(module):
            self._add(_HOOK, path, hook)
        self._read_object(path, module)
        for name in _DELEGATES:
            if hasattr(delegate := state.get(name), "__dict__"):
                self._read_object(f"{path}.{name}", delegate)
        prefix = f"{path}." if path else ""
        self.structure[path or "the model"] = type(module)
        if type(module).__name__ in _CONTAINERS:
            self.structure[f"the length of {path}"] = len(state["_modules"])
        owner = getattr(state.get("forward"), "__self__", module)
        self.structure[f"{prefix}forward"] = self._paths.get(id(owner), path)
        for name, value in state.items():
            if type(value) is float and not name.startswith("_"):  # such as a norm's epsilon
                self.structure[prefix + name] = repr(value)  # a NaN is not equal to itself

    def _read_object(self, path: str, holder: object) -> None:
        for name, function in _functions(holder):
            self._add(name, path, function)
        for kind in type(holder).__mro__[:-1]:
            if kind not in self.classes:
                self.classes.add(kind)
                for name, function in _functions(kind):
                    self._add(name, kind.__name__, function)
        if (package := package_of(type(holder))) not in self._packages:
            self.foreign.add(_Foreign(type(holder).__name__, path, package))

    def _add(self, name: str, place: str, function: object) -> None:
        foreign = _origins(function).difference(self._packages)
        self.foreign.update(_Foreign(name, place, package) for package in foreign)


def _functions(holder: object) -> Iterator[tuple[str, object]]:
    for name, value in vars(holder).copy().items():
        # `forward` may be any callable object.
        is_function = isinstance(value, _FUNCTIONS) or (name == "forward" and callable(value))
        if is_function and not _WITHOUT_EFFECT_ON_KV.fullmatch(name):
            yield name, value


def _is_installed(package: str) -> bool:
    file = getattr(sys.modules.get(package), "__file__", None)
    paths = getattr(sys.modules.get(package), "__path__", ())  # a namespace package has no file
    return is_library(package, str(file or next(iter(paths), "")))


class ModelCode:
    """The code of a serving engine's model at its start.

    Args:
        model: a torch module.
        engine: the packages of the engine and of its hardware plug-in.

    Attributes:
        packages: those whose functions the model may have from its start.
        initial_change: what a program had changed by then; empty if nothing. That stays, because
            the engine may have compiled it into a graph.
    """

    def __init__(self, model: Module, engine: Collection[str]) -> None:
        self._trusted = {*engine, *_LIBRARIES}
        self._hooks_seen = _hooks_registered()
        self._start = _Survey(model, self._trusted)
        # The model's identity has the source of its own classes. Libraries supply single layers.
        own = map(package_of, type(model).__mro__)
        libraries = filter(_is_installed, set(map(package_of, self._start.classes)))
        self.packages = {*self._trusted, *own, *libraries, REMOTE_CODE, _GENERATED}
        changes = [str(one) for one in self._start.foreign if self._is_initial_change(one)]
        self.initial_change = min(changes, default="")
        self._lasting_change = self.initial_change

    def _is_initial_change(self, found: _Foreign) -> bool:
        if found.package in self.packages:
            return False
        # A layer may hold a function of any library as its kernel.
        return found.name in (_HOOK, "forward", "__call__") or not _is_installed(found.package)

    def change(self, model: Module) -> str:
        """Describe how a program has changed the model's code; empty if it has not.

        It visits every module, so call it only if a program may have had access to the model.
        """
        if self.initial_change:
            return self.initial_change
        now = _Survey(model, self._trusted)
        changes = [str(one) for one in now.foreign - self._start.foreign]
        for name, value in self._start.structure.items():
            if now.structure.get(name) != value:
                changes.append(f"{name} was replaced")
        return min(changes, default="")

    def lasting_change(self, model: Module) -> str:
        """Return the first change, for a connector that learns of no call to the model.

        It looks only after the process has registered a hook, so it can run before each transfer.
        """
        registered = _hooks_registered()
        if registered != self._hooks_seen and not self._lasting_change:
            try:
                self._lasting_change = self.change(model)
            except RuntimeError:  # a dictionary has changed its size
                self._lasting_change = "it changed during the check"
            self._hooks_seen = registered
        return self._lasting_change


def _hooks_registered() -> int:
    handle = getattr(sys.modules.get("torch.utils.hooks"), "RemovableHandle", None)
    return getattr(handle, "next_id", 0)


def bypass_reason(change: str) -> str:
    """Return the text for a log."""
    return f"the model's code was changed in memory: {change}"


@functools.lru_cache(maxsize=16)  # so that each change is logged once
def must_bypass(change: str) -> bool:
    """Return whether there is a change, and log it."""
    if change:
        _LOG.warning("every request bypasses Kvorum: %s", bypass_reason(change))
    return bool(change)
