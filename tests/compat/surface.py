"""Describes the installed public API and command line, one line of text per name.

A line is a name followed by its properties. `0=key` is a positional parameter, `key=` a keyword
parameter, and `!key` a required one. Settings appear as parameters of the settings classes.
"""

import enum
import importlib
import inspect
import pkgutil

import click

from kvorum.cli.main import group

# Public in addition to every `__all__` of a package.
DOCUMENTED_MODULES = (
    "kvorum.client.engines.transformers",
    "kvorum.client.engines.calibrate",
    "kvorum.cli.local_cluster",
    "kvorum.core.errors",
    "kvorum.v1.frames",
)
PACKAGES = ("cli", "client", "consensus", "core", "node", "offload", "placement", "v1")


def public_names():
    """Yield `module:name` for each export and `module:name.member` for each public member."""
    packages = [importlib.import_module(f"kvorum.{name}") for name in PACKAGES]
    for package in packages:
        children = pkgutil.iter_modules(package.__path__, f"{package.__name__}.")
        packages.extend(importlib.import_module(child.name) for child in children if child.ispkg)
    for module in [*packages, *map(importlib.import_module, DOCUMENTED_MODULES)]:
        defined = [
            name
            for name, value in vars(module).items()
            if getattr(value, "__module__", None) == module.__name__ and name[0] != "_"
        ]
        for name in getattr(module, "__all__", defined):
            yield f"{module.__name__}:{name}"
            for member in members(getattr(module, name)):
                yield f"{module.__name__}:{name}.{member}"


def members(value):
    names = set(getattr(value, "__members__", ()))
    for base in getattr(value, "__mro__", ()):
        if base.__module__.startswith("kvorum"):
            names.update(vars(base), inspect.get_annotations(base))
    return {name for name in names if name[0] != "_"}


def describe_name(path):
    """Return the properties of a name from `public_names`, or None if it no longer exists."""
    module_name, _, qualified = path.partition(":")
    name, _, member = qualified.partition(".")
    module = importlib.import_module(module_name)
    if not hasattr(module, name):
        return None
    value = getattr(module, name)
    if member:
        if member not in members(value):
            return None
        value = getattr(value, member, None)
    return list(_properties(value))


def _properties(value):
    if isinstance(value, enum.Enum):
        yield f"value={value.value!r}".replace(" ", "_")
    if isinstance(value, enum.EnumType):
        return
    try:
        parameters = inspect.signature(value).parameters
    except (TypeError, ValueError):
        return
    yield "async" if inspect.iscoroutinefunction(value) else "def"
    for index, parameter in enumerate(p for p in parameters.values() if p.name != "self"):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        if parameter.kind is not parameter.KEYWORD_ONLY:
            yield f"{index}={parameter.name}"
        if parameter.kind is not parameter.POSITIONAL_ONLY:
            yield f"{parameter.name}="
        if parameter.default is parameter.empty:
            yield f"!{parameter.name}"


def describe_commands(command=group, path="kvorum"):
    """Return the properties of every command and flag."""
    arguments = [param for param in command.params if isinstance(param, click.Argument)]
    lines = {path: []}
    for param in command.params:
        flags = param.opts + param.secondary_opts
        if param in arguments:
            flags = [f"argument{arguments.index(param)}"]
        if param.required:
            lines[path].append(f"!{flags[0]}")
        properties = ["flag" if getattr(param, "is_flag", False) else "value"]
        properties += [f"choice={choice}" for choice in getattr(param.type, "choices", ())]
        properties += [f"env={param.envvar}"] if param.envvar else []
        properties += ["repeated"] if param.multiple or param.nargs < 0 else []
        lines |= {f"{path}/{flag}": properties for flag in flags}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            lines |= describe_commands(command.get_command(context, name), f"{path}/{name}")
    return lines


def write_snapshot(path, lines):
    path.write_text("".join(" ".join([name, *lines[name]]) + "\n" for name in sorted(lines)))


def read_snapshot(path):
    rows = map(str.split, path.read_text().splitlines())
    return {name: properties for name, *properties in rows}


def breaking_changes(released, current):
    """List the removed names and properties, and the newly required parameters."""
    changes = []
    for name, before in released.items():
        after = current.get(name)
        if after is None:
            changes.append(f"{name} was removed")
            continue
        changes += [f"{name} lost {p}" for p in before if p not in after and p[0] != "!"]
        changes += [f"{name} requires {p[1:]}" for p in after if p not in before and p[0] == "!"]
    return changes
