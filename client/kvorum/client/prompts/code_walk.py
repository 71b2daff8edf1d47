"""Describes the code and the globals that decide what a function returns.

It follows each global that the code reads into the program's other functions, classes and modules.
A library counts by its name and version. File names and line numbers do not count, so replicas of a
program agree wherever they are installed.

Some objects hide their state, such as a database connection. They count by their *origin*: the
source of the modules that hold them, and whatever the statements that assign them read. If even
that is unknown, the walk raises `UnknownStateError`.
"""

from __future__ import annotations

import ast
import dataclasses
import dis
import functools
import hashlib
import importlib.util
import os
import re
import sys
import sysconfig
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from pathlib import Path
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeAlias

import numpy as np

from kvorum.client.prompts.canonical import ExactEncoder, attributes_of

Namespace: TypeAlias = dict[str, Any]

VALUES_MAX: Final = 500_000
"""A function whose globals hold more values shares no results with other processes."""
_STDLIB: Final = Path(sysconfig.get_path("stdlib"))
_LOADS: Final = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
_ATTRIBUTE_LOADS: Final = ("LOAD_ATTR", "LOAD_METHOD")
_CALLS_AND_INDEXING: Final = ("PRECALL", "CALL", "BINARY_SUBSCR")
_ENVIRONMENT: Final = ("environ", "environb", "getenv", "getenvb", "expandvars")
_DYNAMIC_CODE: Final = ("import_module", "__import__", "__subclasses__", "entry_points")
"""Functions that return code which the bytecode does not name."""
_VARIABLE: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}")
_WITHOUT_EFFECT: Final = ("_thread", "logging", "threading")
"""Packages whose objects do not change a result."""
_PARTS: Final[dict[type, tuple[str, ...]]] = {
    MethodType: ("__func__", "__self__"),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget",),
    functools.cached_property: ("func",),
    functools.partial: ("func", "args", "keywords"),
    functools.partialmethod: ("func", "args", "keywords"),
}
"""The attributes that describe each kind of wrapper."""


class Binding(NamedTuple):
    """A name, and the value that it had when a digest was computed."""

    namespace: Mapping[str, object]
    name: str
    value: object

    def is_current(self) -> bool:
        """Return whether the name still has that value."""
        found = self.namespace.get(self.name)
        if self.namespace is os.environ:  # it returns a new string each time
            return found == self.value
        return found is self.value


class UnknownStateError(Exception):
    """Something that may decide the result cannot be described."""


class CodeWalk(ExactEncoder):
    """Describes all that is reachable from one function or class, as a set of facts.

    Globals and classes are queued, so that each is described once and in no particular order.

    Args:
        home: the globals of a module whose package is part of the program even if it is installed.

    Attributes:
        context: each returns a value that the code reads, and that may differ for every call.
    """

    def __init__(self, home: Namespace) -> None:
        super().__init__()
        self.context: list[Callable[[], object]] = []
        self._home = home
        self._root: object = None
        self._facts: set[str] = set()
        self._queue: list[Callable[[], None]] = []
        self._visited: set[object] = set()
        self._ancestors: list[int] = []  # ids of the values that are being encoded
        self._bindings: list[Binding] = []
        self._assigned: set[str] = set()
        self._values = 0
        self._has_hidden_state = False  # of the current fact

    def digest(self, root: Any) -> str:  # noqa: ANN401  # of any type
        """Return a SHA-256 of the facts about `root`.

        Raises:
            UnknownStateError: something that it reaches cannot be described.
        """
        self._root = root
        self._add_fact("root", root, self._home, root)
        owner, _, method = getattr(root, "__qualname__", "").partition(".")
        if method and not method.startswith("<locals>"):  # `self` may be ignored, but not its class
            self._read_global(self._home, (owner,))
        while self._queue:
            self._queue.pop()()
        return _hash("\n".join(sorted(self._facts)))

    def watched(self) -> list[Binding]:
        """Return the bindings that were read, except the code's own state, such as a counter."""
        return [binding for binding in self._bindings if binding.name not in self._assigned]

    def encode(self, value: Any) -> str:  # noqa: ANN401  # of any type
        """See `Encoder.encode`."""
        self._values += 1
        if self._values > VALUES_MAX:
            raise UnknownStateError(f"its globals hold more than {VALUES_MAX} values")
        if type(value) is str and _VARIABLE.fullmatch(value) and value in os.environ:
            self._bindings.append(Binding(os.environ, value, os.environ[value]))
            self._facts.add(f"environment {value}={os.environ[value]!r}")
        if id(value) in self._ancestors:
            return f"ancestor({self._ancestors.index(id(value))})"
        self._ancestors.append(id(value))
        try:
            return super().encode(value)
        finally:
            self._ancestors.pop()

    def _encode_object(self, value: Any) -> str:  # noqa: ANN401  # of any type
        kind = type(value)  # `isinstance` would believe a proxy's `__class__`
        if issubclass(kind, type):
            return self._encode_class(value)
        if issubclass(kind, ModuleType):
            return self._encode_module(value)
        if kind is FunctionType:
            return self._encode_function(value)
        return f"{self._encode_class(kind)}({self._encode_state(value)})"

    def _encode_state(self, value: Any) -> str:  # noqa: ANN401  # of any type
        kind = type(value)
        if kind is CodeType:
            parts = [value.co_code, value.co_exceptiontable, value.co_consts, value.co_names]
            signature = [value.co_argcount, value.co_kwonlyargcount, value.co_flags]
            return self.encode([*parts, *signature, value.co_varnames, value.co_freevars])
        if kind is BuiltinMethodType:
            return self.encode([value.__qualname__, value.__self__])
        if kind in _PARTS:
            return self.encode([getattr(value, name) for name in _PARTS[kind]])
        if kind is np.ndarray and not value.dtype.hasobject:
            return f"{value.dtype} {value.shape} {hashlib.sha256(value.tobytes()).hexdigest()}"
        if is_context := issubclass(kind, ContextVar | threading.local):
            self._read_context(value)
        if is_context or value is os.environ or _package(kind.__module__) in _WITHOUT_EFFECT:
            return ""
        return self._encode_instance(value)

    def _encode_instance(self, value: object) -> str:
        with suppress(TypeError):  # it is compared by identity, or has state in C
            return super()._encode_object(value).partition("(")[2]  # without the class's local name
        kind, attributes = type(value), attributes_of(value)
        if self._is_program_class(kind):
            self._has_hidden_state |= not all(map(self._is_program_class, kind.__mro__[:-1]))
            return self.encode(attributes)
        # A library's object has state that differs between replicas, such as its open sockets.
        self._has_hidden_state = True
        for attribute in attributes.values():
            if type(attribute) is ContextVar:  # it stands for the current request, as Flask's `g`
                self._read_context(attribute)
        return self.encode(attributes.get("__wrapped__"))

    def _read_context(self, holder: Any) -> None:  # noqa: ANN401  # a variable or a thread-local
        if not self._is_new(("context", id(holder))):
            return
        if type(holder) is ContextVar:
            self.context.append(lambda: [holder.name, _value_of(holder)])
        else:
            self.context.append(lambda: dict(vars(holder)))

    def _read_environment(self) -> None:
        if self._is_new("environment"):
            self.context.append(lambda: sorted(os.environ.items()))

    def _encode_function(self, function: FunctionType) -> str:
        namespace = function.__globals__
        if not self._is_program(namespace):
            self._has_hidden_state |= function.__closure__ is not None
            inner = [vars(function).get(name) for name in ("__wrapped__", "registry")]
            return f"{_library_name(namespace)}.{function.__qualname__}({self.encode(inner)})"
        self._read_code(function.__code__, namespace)
        cells = []
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # not assigned yet
                cells.append(cell.cell_contents)
        parts = [function.__code__, function.__defaults__, function.__kwdefaults__, cells]
        attributes = [function.__doc__, vars(function)]
        return _hash(self.encode([namespace.get("__name__"), *parts, *attributes]))

    def _encode_class(self, kind: type) -> str:
        namespace = _namespace_of(kind)
        if not self._is_program(namespace):
            return f"{_library_name(namespace)}.{kind.__qualname__}"
        label = f"class {kind.__module__}.{kind.__qualname__}"
        if self._is_new(id(kind)):
            # Other special attributes are bookkeeping, and some contain addresses.
            members = {
                name: member
                for name, member in vars(kind).items()
                if callable(member) or not name.startswith(("__", "_abc_"))
            }
            members.pop("__annotate_func__", None)  # Python 3.14's; it holds the class's whole body
            # That of a dataclass may be generated, and show the addresses of its defaults.
            docstring = None if dataclasses.is_dataclass(kind) else kind.__doc__
            parts = [type(kind), kind.__bases__, members, docstring]
            self._queue.append(lambda: self._add_fact(label, parts, namespace, kind))
            if (
                type(kind) is not type
            ):  # a metaclass may move the body elsewhere, as Pydantic's does
                self._queue.append(lambda: self._add_origin(namespace, kind))
        return label

    def _encode_module(self, module: ModuleType) -> str:
        if not self._is_program(vars(module)):
            return _library_name(vars(module))
        self._read_all(vars(module))
        return f"module {module.__name__}"

    def _read_code(self, code: CodeType, namespace: Namespace) -> None:
        """Queue the globals and the modules that code reads."""
        skipped = ("EXTENDED_ARG", "PUSH_NULL")
        steps = [step for step in dis.get_instructions(code) if step.opname not in skipped]
        for at, step in enumerate(steps):
            name = step.argval if step.opname in (*_LOADS, *_ATTRIBUTE_LOADS, "IMPORT_FROM") else ""
            if name in _DYNAMIC_CODE or (name == "modules" and steps[at - 1].argval == "sys"):
                raise UnknownStateError(f"{code.co_qualname} finds code through {name}")
            if name in _ENVIRONMENT and not _names_one_variable(steps, at):
                self._read_environment()
            if step.opname in _LOADS:
                end = at + 1
                while steps[end].opname in _ATTRIBUTE_LOADS:
                    end += 1
                self._read_global(namespace, tuple(load.argval for load in steps[at:end]))
            elif step.opname in ("STORE_GLOBAL", "STORE_ATTR"):
                self._assigned.add(step.argval)
            elif step.opname == "IMPORT_NAME":
                level, names = steps[at - 2].argval, steps[at - 1].argval
                self._read_import(namespace, "." * level + step.argval, names or ())
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                self._read_code(constant, namespace)

    def _read_import(self, namespace: Namespace, name: str, names: tuple[str, ...]) -> None:
        """Follow an import within a function. A library is not imported early."""
        with suppress(ImportError):  # the function will get this error too
            name = importlib.util.resolve_name(name, namespace.get("__package__"))
            spec = importlib.util.find_spec(_package(name))
            if spec and self._is_program({"__name__": name, "__file__": spec.origin}):
                __import__(name, fromlist=names)
                module = sys.modules[name]
                for imported in names:
                    self._read_global(vars(module), (imported,))
                if not names:
                    self._read_all(vars(module))

    def _read_all(self, namespace: Namespace) -> None:
        if self._is_new(id(namespace)):
            for name in [name for name in namespace if not name.startswith("__")]:
                self._read_global(namespace, (name,))

    def _read_global(self, namespace: Namespace, path: tuple[str, ...]) -> None:
        """Queue what an expression such as `settings.url` reads, without its other attributes."""
        if path[0] in ("globals", "eval", "exec"):
            self._read_all(namespace)
        if path[0] not in namespace or not self._is_new((id(namespace), path)):
            return
        label = ".".join([str(namespace.get("__name__")), *path])
        if (found := self._follow(namespace, path)) is None:
            return
        holder, value = found
        if (value is os.environ or value is os.getenv) and set(path).isdisjoint(_ENVIRONMENT):
            self._read_environment()  # under another name, whose uses are not examined
        self._queue.append(lambda: self._add_fact(label, value, namespace, holder))

    def _follow(self, namespace: Namespace, path: tuple[str, ...]) -> tuple[object, object] | None:
        """Return a path's last global, and the part of it that counts; None if nothing does."""
        holder = value = namespace[path[0]]
        self._bindings.append(Binding(namespace, path[0], value))
        for name in path[1:]:
            kind = type(value)
            if kind is list and name in ("append", "extend"):
                return None  # the code only adds to it, as to a log
            if issubclass(kind, type):
                self._bindings.append(Binding(vars(value), name, vars(value).get(name)))
            is_module = issubclass(kind, ModuleType)
            if not is_module and (issubclass(kind, type | threading.local) or hasattr(kind, name)):
                break  # a method or a property may read any attribute
            attributes = vars(value) if kind.__dictoffset__ else {}
            if name not in attributes:
                break
            value = attributes[name]
            self._bindings.append(Binding(attributes, name, value))
            if is_module:
                holder = value
        return holder, value

    def _add_fact(self, label: str, value: object, namespace: Namespace, holder: object) -> None:
        """Describe a value that code in `namespace` reaches through the global `holder`."""
        self._has_hidden_state = False
        self._facts.add(f"{label}={_hash(self.encode(value))}")
        if self._has_hidden_state:
            self._add_origin(namespace, holder)

    def _add_origin(self, reader: Namespace, holder: object) -> None:
        if not self._is_new((id(reader), id(holder))):
            return
        self._add_source(reader)
        statements = []
        for namespace in filter(self._is_program, _loaded_namespaces()):
            names = {name for name, value in list(namespace.items()) if value is holder}
            if not names:
                continue
            # A module that only imports it does not count, so a web server and a worker can agree.
            for statement in _assignments(ast.parse(_source(namespace)), names):
                statements.append(statement)
                self._add_source(namespace)
                code = compile(ast.Module([statement], []), "", "exec", dont_inherit=True)
                self._read_code(code, namespace)
                self.encode(code)  # for the environment variables that it names
        if statements and all(map(_is_constant, statements)):
            raise UnknownStateError("another module assigns a global that has hidden state")

    def _add_source(self, namespace: Namespace) -> None:
        self._facts.add(f"source {namespace.get('__name__')}={_hash(_source(namespace))}")

    def _is_new(self, key: object) -> bool:
        is_new = key not in self._visited
        self._visited.add(key)
        return is_new

    def _is_program_class(self, kind: type) -> bool:
        return self._is_program(_namespace_of(kind))

    def _is_program(self, namespace: Namespace) -> bool:
        """Return whether a module is in the function's own package, or is not a library's."""
        package = _package(namespace.get("__name__"))
        if package == _package(self._home.get("__name__")):
            return True
        return not is_library(package, str(namespace.get("__file__") or ""))


class ValueWalk(CodeWalk):
    """Describes values that no global holds, so that hidden state in them has no origin."""

    def _add_origin(self, reader: Namespace, holder: object) -> None:
        if holder is self._root:
            raise UnknownStateError("it reads an object whose state is hidden")
        super()._add_origin(reader, holder)


@functools.lru_cache(maxsize=16_384)
def is_library(package: str, file: str) -> bool:
    """Return whether a module's file is installed, as opposed to a part of the program."""
    if package == "kvorum":  # also from a checkout
        return True
    if file in ("", "built-in", "frozen"):
        return package in sys.stdlib_module_names
    path = Path(file)
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return is_installed or path.is_relative_to(_STDLIB)


def _names_one_variable(steps: list[dis.Instruction], at: int) -> bool:
    """Return whether a use of the environment is like `environ["A"]` or `getenv("A", default)`."""
    if steps[at].argval == "expandvars":
        return False
    rest = steps[at + 1 : at + 5]
    if rest[0].opname == "CONTAINS_OP":
        return any(step.opname == "LOAD_CONST" for step in steps[max(at - 2, 0) : at])
    if rest[0].opname in _ATTRIBUTE_LOADS and rest[0].argval in ("get", "setdefault"):
        del rest[0]
    if rest.pop(0).opname != "LOAD_CONST":
        return False
    if rest[0].opname.startswith("LOAD_") and rest[0].opname not in _ATTRIBUTE_LOADS:
        del rest[0]  # the default
    return rest[0].opname in _CALLS_AND_INDEXING or rest[0].argrepr == "[]"


def _value_of(variable: ContextVar[object]) -> list[object]:
    """Return a list with the variable's value or default; empty if it has neither."""
    try:
        return [variable.get()]
    except LookupError:
        return []


def _loaded_namespaces() -> Iterator[Namespace]:
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            yield object.__getattribute__(module, "__dict__")  # `vars` would load a lazy module


def _package(module: object) -> str:
    return str(module).partition(".")[0]


def _namespace_of(kind: type) -> Namespace:
    """Return the globals of a class's module, or of its package if an extension has no module."""
    module = sys.modules.get(kind.__module__)
    if not hasattr(module, "__file__"):
        module = sys.modules.get(_package(kind.__module__))
    return vars(module) if module else {"__name__": kind.__module__}


def _library_name(namespace: Namespace) -> str:
    name = namespace.get("__name__")
    version = getattr(sys.modules.get(_package(name)), "__dict__", {}).get("__version__")
    return f"{name} {version if isinstance(version, str) else ''}"


def _source(namespace: Namespace) -> str:
    try:
        return importlib.util.decode_source(Path(namespace["__file__"]).read_bytes())
    except (KeyError, TypeError, OSError, ValueError, SyntaxError):
        raise UnknownStateError(
            f"it uses an object with hidden state, and {namespace.get('__name__')} has no source"
        ) from None


def _assignments(scope: ast.AST, names: set[str]) -> Iterator[ast.stmt]:
    """Yield the code that assigns one of a module's `names`: expressions, functions and classes."""
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if _sets_global(node, names):
                yield node
            continue
        if isinstance(node, ast.ClassDef) and node.name in names:
            yield node
        targets = [getattr(node, field, None) for field in ("target", "optional_vars")]
        targets += getattr(node, "targets", [])
        value = getattr(node, "value", None) or getattr(node, "context_expr", None)
        if value and any(target and _names(target) & names for target in targets):
            yield ast.copy_location(ast.Expr(value), value)
        yield from _assignments(node, names)


def _sets_global(function: ast.FunctionDef | ast.AsyncFunctionDef, names: set[str]) -> bool:
    """Return whether a function assigns one of `names`; raises if its caller decides the value."""
    declared = [node.names for node in ast.walk(function) if isinstance(node, ast.Global)]
    if all(map(names.isdisjoint, declared)):
        return False
    parameters = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}
    if parameters & _names(function):
        raise UnknownStateError(f"the arguments of {function.name} decide a global's hidden state")
    return True


def _names(tree: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


def _is_constant(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
