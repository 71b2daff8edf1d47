"""Removes one fix from the engine for one run, by patching the source text of a method.

The engine has no switches for this. A patch names a method, a string in its source, and the
replacement. If the source no longer contains the string, the patch fails instead of silently doing
nothing.
"""

from __future__ import annotations

import importlib
import inspect
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from types import FunctionType
from typing import Any
from unittest.mock import patch


@dataclass(frozen=True)
class SourcePatch:
    """A string in the source of a function or method, and its replacement.

    Attributes:
        where: module and qualified name, as in `kvorum.consensus.embedded.storage.wal:Wal.flush`.
    """

    where: str
    old: str
    new: str


@contextmanager
def patched(cuts: Sequence[SourcePatch]) -> Iterator[None]:
    """Run the block with the patches applied.

    Raises:
        LookupError: a method does not contain the string exactly once.
    """
    with ExitStack() as stack:
        for where in dict.fromkeys(cut.where for cut in cuts):
            owner, name, function = build_patched(where, tuple(c for c in cuts if c.where == where))
            stack.enter_context(patch.object(owner, name, function))
        yield


@cache
def build_patched(where: str, cuts: tuple[SourcePatch, ...]) -> tuple[Any, str, Any]:
    """Return the function's owner, its name, and the function with all patches applied."""
    module_name, _, path = where.partition(":")
    module = importlib.import_module(module_name)
    *parents, name = path.split(".")
    owner: Any = module
    for parent in parents:
        owner = getattr(owner, parent)
    function = inspect.getattr_static(owner, name)
    target = function.fget if isinstance(function, property) else function
    assert isinstance(target, FunctionType)
    source = textwrap.dedent(inspect.getsource(target))
    for cut in cuts:
        if source.count(cut.old) != 1:
            times = source.count(cut.old)
            raise LookupError(f"{where} has {cut.old!r} {times} times, not once")
        source = source.replace(cut.old, cut.new)
    lines = source.splitlines()
    while lines[0].startswith("@"):
        del lines[0]
    body = textwrap.indent("\n".join(lines), "    ")
    # A method's `super()` looks for the class in a variable of this name around it.
    factory = f"def make(__class__):\n{body}\n    return {name}\n"
    names: dict[str, Any] = {}
    namespace = sys.modules[module_name].__dict__
    factory = f"from __future__ import annotations\n{factory}"
    code = compile(factory, f"<cut {where}>", "exec")
    exec(code, namespace, names)  # noqa: S102 - source of this repository
    result = names["make"](owner)
    assert isinstance(result, FunctionType)
    return owner, name, property(result) if isinstance(function, property) else result
