"""What decides the KV of a model, in the same terms for every engine.

Content decides, and never a path or a name. An engine that cannot tell which weights it has needs
the user to name them. docs/design/identity.md lists the inputs of each engine.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import secrets
import sys
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from kvorum.client.engines.shared.model_files import files_digest
from kvorum.core.errors import FingerprintError

REMOTE_CODE: Final = "transformers_modules"
"""The package into which transformers imports the code of a model's repository."""

_CONFIG_IGNORED: Final = ("_name_or_path", "name_or_path", "_commit_hash", "transformers_version")


def unnamed_weights(reason: str) -> FingerprintError:
    """Return the error with which a connector refuses to start until the user names the weights."""
    return FingerprintError(
        f"Kvorum cannot identify the weights: {reason}",
        field="weights_revision",
        hint="set Kvorum's option weights_revision to a text that identifies them, such as their "
        "commit, and change it whenever they change",
    )


def computation(
    config: Any,  # noqa: ANN401  # a configuration of transformers
    options: Mapping[str, object],
    *,
    context_tokens: int,
    files: Sequence[Path] = (),
) -> dict[str, Any]:
    """Return what changes the KV of given weights, as values for `digest`.

    An input that is absent adds no key, so that a new kind of input changes only the fingerprints
    of the models that have it.

    Args:
        config: the model's configuration, after all overrides.
        options: the engine's settings that change the KV, such as the quantization.
        context_tokens: the longest request that the engine accepts.
        files: what the model reads besides its weights and configuration.

    Raises:
        FingerprintError: a file cannot be read.
    """
    fields = without_paths(config.to_dict())
    values = {**options, "config": fields}
    if "long_factor" in str(fields):  # LongRoPE selects its factors by the maximum length
        values["max_model_len"] = context_tokens
    if files:
        values["files"] = named_digest(files)
    if code := code_digest(one for one in type(config).__mro__ if _computes_fields(one)):
        values["config_code"] = code
    return values


def named_digest(files: Sequence[Path]) -> list[str]:
    """Identify files whose names say how they are read, wherever their directory is."""
    return [*(file.name for file in files), files_digest(files)]


def without_paths(config: Mapping[Any, Any]) -> dict[str, Any]:
    """Return a configuration's fields, except those that say where and by what it was loaded."""
    return {
        str(name): without_paths(value) if isinstance(value, Mapping) else value
        for name, value in config.items()
        if name not in _CONFIG_IGNORED
    }


def _computes_fields(config_class: type) -> bool:
    """Return whether remote code gives a configuration values that `to_dict` does not show."""
    is_remote = package_of(config_class) == REMOTE_CODE
    return is_remote and any(isinstance(one, property) for one in vars(config_class).values())


def package_of(definition: object) -> str:
    """Return the top-level package of a class or a function."""
    return str(getattr(definition, "__module__", "")).partition(".")[0]


def foreign_classes(classes: Iterable[type], known_packages: Collection[str]) -> set[type]:
    """Return those of the classes and their bases that are not part of an engine or of Python."""
    known = {*known_packages, "typing_extensions", *sys.stdlib_module_names}
    return {base for one in set(classes) for base in one.__mro__ if package_of(base) not in known}


def engine_code(model: Any, engine_package: str) -> str:  # noqa: ANN401  # a torch module
    """Identify the remote code or the plug-in of a serving engine's model; empty without any."""
    # Not every foreign layer: those of kernel libraries differ between hosts that share KV.
    remote = [type(layer) for layer in model.modules() if package_of(type(layer)) == REMOTE_CODE]
    known = (engine_package, "torch", "transformers")
    return code_digest(foreign_classes([type(model), *remote], known))


def code_digest(definitions: Iterable[Hashable]) -> str:
    """Identify the source of classes and functions, and what it imports from its own package.

    The result is empty without definitions. For one that has no source file, as in a notebook, it
    is unique to that object.
    """
    return ",".join(sorted(set(map(_source_digest, definitions))))


@functools.lru_cache(maxsize=1_024)  # the file may change later, but what was imported does not
def _source_digest(definition: Hashable) -> str:
    name = str(getattr(definition, "__module__", ""))
    with contextlib.suppress(OSError, KeyError, TypeError, ValueError, SyntaxError):
        source = Path(vars(sys.modules[name])["__file__"])
        files, unread = {source}, [source]
        while unread:
            imported = set(_imported_files(unread.pop(), name.partition(".")[0]))
            unread += imported - files
            files |= imported
        return files_digest(sorted(files))
    return secrets.token_hex(16)


def _imported_files(source: Path, package: str) -> Iterator[Path]:
    """Yield the files of a package that a source file imports, without importing them."""
    roots = [parent.parent for parent in source.parents if parent.name == package]
    for node in ast.walk(ast.parse(source.read_bytes())):
        if isinstance(node, ast.ImportFrom):
            starts = [source.parents[node.level - 1]] if node.level else roots
            module = node.module or ""
            names = [module, *(f"{module}.{alias.name}" for alias in node.names)]
        elif isinstance(node, ast.Import):
            starts, names = roots, [alias.name for alias in node.names]
        else:
            continue
        is_relative = isinstance(node, ast.ImportFrom) and node.level > 0
        for name in names:
            parts = [part for part in name.split(".") if part]
            is_own = is_relative or parts[:1] == [package]
            if starts and parts and is_own:
                path = starts[0].joinpath(*parts)
                yield from filter(Path.is_file, (path.with_suffix(".py"), path / "__init__.py"))
