"""The repository layout that its tools rely on."""

from __future__ import annotations

import ast
import graphlib
import importlib
import re
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.integration.support.reduced_python import MISSING_NAMES

ROOT = Path(__file__).parents[1]
SOURCE_ROOTS = sorted(path.parent.name for path in ROOT.glob("*/kvorum") if path.is_dir())
PORTIONS = {
    portion.name: portion
    for root in SOURCE_ROOTS
    for portion in sorted((ROOT / root / "kvorum").iterdir())
    if portion.is_dir() and any(portion.rglob("*.py"))
}


def written_by_hand(*endings: str) -> Iterator[Path]:
    """Files of the repository, generated code left out."""
    for folder in ROOT.iterdir():
        if folder.is_dir() and not folder.name.startswith(".") and folder.name != "build":
            for path in folder.rglob("*"):
                if path.suffix in endings and "_pb2" not in path.name:
                    yield path


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_the_source_roots_are_found() -> None:
    assert {"core", "placement", "proto", "client", "node", "cli"} <= set(SOURCE_ROOTS)
    assert {"core", "placement", "v1"} <= set(PORTIONS)


def test_no_source_root_has_an_init_for_the_kvorum_namespace() -> None:
    assert [relative(path) for path in ROOT.glob("*/kvorum/__init__.py")] == []


def test_every_portion_is_a_typed_package() -> None:
    missing = [
        relative(portion / name)
        for portion in PORTIONS.values()
        for name in ("__init__.py", "py.typed")
        if not (portion / name).exists()
    ]
    assert missing == []


def test_every_folder_of_code_is_a_package() -> None:
    folders = {path.parent for portion in PORTIONS.values() for path in portion.rglob("*.py")}
    assert [relative(path) for path in folders if not (path / "__init__.py").exists()] == []


def test_every_tool_config_lists_every_source_root() -> None:
    tool = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]
    build = tool["hatch"]["build"]
    portion_root = {name: relative(path).split("/")[0] for name, path in PORTIONS.items()}
    configured = {
        "editable install": build["dev-mode-dirs"],
        "wheel": [path.removesuffix("/kvorum") for path in build["targets"]["wheel"]["packages"]],
        "mypy": [path for path in tool["mypy"]["mypy_path"].split(":") if path != "typings"],
        "mypy files": [*tool["mypy"]["files"], "proto"],  # proto is checked through its importers
        "pyright": tool["pyright"]["extraPaths"],
        "import-linter": [
            portion_root.get(name.removeprefix("kvorum."), name)
            for name in tool["importlinter"]["root_packages"]
        ],
    }
    assert {name: sorted(roots) for name, roots in configured.items()} == dict.fromkeys(
        configured, SOURCE_ROOTS
    )


def test_every_portion_is_in_the_import_layers_contract() -> None:
    tool = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]
    contracts = tool["importlinter"]["contracts"]
    (layers,) = (c for c in contracts if c["type"] == "layers" and "containers" not in c)
    named = [name.strip() for layer in layers["layers"] for name in layer.split("|")]
    assert sorted(named) == sorted(f"kvorum.{name}" for name in PORTIONS)


def run_time_imports(statements: Iterable[ast.AST]) -> Iterator[str]:
    """The dotted names that are imported, also in functions, but not only for type checking."""
    for node in statements:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.If) and getattr(node.test, "id", "") == "TYPE_CHECKING":
            yield from run_time_imports(node.orelse)
        else:
            for block in ("body", "orelse", "handlers", "finalbody", "cases"):
                yield from run_time_imports(getattr(node, block, ()))


@pytest.mark.slow
@pytest.mark.smoke
def test_modules_have_no_run_time_import_cycle() -> None:
    paths = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts[1:]).removesuffix(".__init__"): path
        for path in ROOT.glob("*/kvorum/**/*.py")
    }
    graph = {}
    for module, path in paths.items():
        text = path.read_text(encoding="utf-8")
        names = re.findall(r'import_module\("([\w.]+)"\)', text)
        names += run_time_imports(ast.parse(text).body)
        imported = {name if name in paths else name.rpartition(".")[0] for name in names}
        graph[module] = imported - {module}
    graphlib.TopologicalSorter(graph).prepare()  # its `CycleError` lists the modules


@pytest.mark.slow
@pytest.mark.smoke
def test_no_unfinished_work_markers_remain() -> None:
    marks = re.compile(r"\b(T[O]DO|F[I]XME|X[X]X)\b")  # brackets, so as not to find itself
    assert [
        f"{relative(path)}: {found[0]}"
        for path in written_by_hand(".py", ".pyi", ".proto", ".md", ".toml")
        if (found := marks.search(path.read_text(encoding="utf-8")))
    ] == []


def names_a_module(test: Path, folder: Path) -> bool:
    """Whether test_<module>.py, or test_<module>_<aspect>.py, is about a module in `folder`."""
    words = test.stem.removeprefix("test_").split("_")
    names = ["_".join(words[:count]) for count in range(1, len(words) + 1)]
    return any((folder / f"{n}.py").exists() or (folder / n).is_dir() for n in names)


def test_unit_tests_mirror_the_tree() -> None:
    unit = ROOT / "tests" / "unit"
    misplaced = []
    for test in sorted(unit.rglob("test_*.py")):
        portion, *inner = test.parent.relative_to(unit).parts
        folder = PORTIONS[portion].joinpath(*inner) if portion in PORTIONS else None
        if folder is None or not names_a_module(test, folder):
            misplaced.append(relative(test))
    assert misplaced == []


@pytest.mark.parametrize("name", PORTIONS)
def test_exported_names_exist_and_are_unique(name: str) -> None:
    module = importlib.import_module(f"kvorum.{name}")
    exported: list[str] = getattr(module, "__all__", [])
    assert [public for public in exported if not hasattr(module, public)] == []
    assert len(set(exported)) == len(exported)


def test_the_source_checks_for_names_that_some_python_builds_lack():
    unchecked = []
    for path in ROOT.glob("*/kvorum/**/*.py"):
        text = path.read_text()
        for module, names in MISSING_NAMES.items():
            for name in names:
                is_used = f"{module}.{name}" in text
                if is_used and f'hasattr({module}, "{name}")' not in text:
                    unchecked.append(f"{relative(path)}: {module}.{name}")
    assert unchecked == []


def test_the_source_does_not_use_asyncio_wait_for():
    """On Python 3.11 it loses a cancellation that arrives with its result; use `timeout`."""
    sources = ROOT.glob("*/kvorum/**/*.py")
    assert [relative(path) for path in sources if "asyncio.wait_for" in path.read_text()] == []
