"""The guides and examples use the supported API, and internal packages export nothing."""

from __future__ import annotations

import ast
import importlib
import re
import textwrap
from pathlib import Path

import pytest

import kvorum.client
from docs import generate

ROOT = generate.ROOT
SUPPORTED = set(generate.SUPPORTED) | {
    f"{module}.{name}" for module in generate.SUPPORTED for name in generate.supported_names(module)
}
USER_FILES = sorted(
    path.relative_to(ROOT)
    for pattern in ("README.md", "docs/guides/*.md", "examples/*.py", "examples/*_plugin/*.py")
    for path in ROOT.glob(pattern)
)
IMPORT = re.compile(r"^ *(?:from kvorum\S* import (?:\([^)]*\)|.*)|import kvorum.*)", re.MULTILINE)


def unsupported_imports(text: str) -> list[str]:
    imported = [
        f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
        for statement in IMPORT.findall(text)
        for node in ast.parse(textwrap.dedent(statement)).body
        for alias in node.names
    ]
    return [n for n in imported if n not in SUPPORTED and not re.match(r"kvorum\.v1\.\w+_pb2", n)]


@pytest.mark.parametrize("path", USER_FILES, ids=str)
def test_guides_and_examples_import_only_supported_names(path: Path) -> None:
    assert unsupported_imports((ROOT / path).read_text(encoding="utf-8")) == []


def test_unsupported_imports_are_found() -> None:
    text = """
        import kvorum.node
        from kvorum.v1 import common_pb2
        from kvorum.client import (
            Client,
            forks,
        )
    """
    assert unsupported_imports(text) == ["kvorum.node", "kvorum.client.forks"]


@pytest.mark.slow
@pytest.mark.smoke
def test_the_reference_has_every_supported_name() -> None:
    _table, *sections = generate.api_reference().split("\n## ")
    for module, section in zip(generate.SUPPORTED, sections, strict=True):
        headings = set(re.findall(r"^### `(\w+)`$", section, re.MULTILINE))
        assert headings == set(generate.supported_names(module))


def test_only_supported_packages_export_names() -> None:
    packages = {
        ".".join(path.relative_to(ROOT).parts[1:-1])
        for path in ROOT.glob("*/kvorum/**/__init__.py")
        if re.search(r"(?m)^__all__", path.read_text(encoding="utf-8"))
    }
    assert packages
    internal = sorted(packages - generate.SUPPORTED.keys())
    assert internal == [], "import internals from the module that defines them"


def test_lazy_client_exports_are_those_that_a_type_checker_sees():
    tree = ast.parse((ROOT / "client/kvorum/client/__init__.py").read_text(encoding="utf-8"))
    declared = {
        alias.name: getattr(importlib.import_module(node.module), alias.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.name in kvorum.client.__all__
    }
    assert {name: getattr(kvorum.client, name) for name in kvorum.client.__all__} == declared
