"""Documents are checked like code: links resolve, and tables equal what they describe."""

from __future__ import annotations

import ast
import json
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from docs import generate
from kvorum.consensus.machines.command import Kind, Outcome
from kvorum.core import errors, fingerprint
from kvorum.placement.cluster_file import ClusterFile
from kvorum.placement.moves import MoveStep
from kvorum.v1 import status

ROOT = Path(__file__).parents[1]
FOLDERS = [
    path
    for path in ROOT.iterdir()
    if path.is_dir() and not path.name.startswith(".") and path.name not in {"build", "dist"}
]
DOCUMENTS = sorted(
    path.relative_to(ROOT)
    for path in [*ROOT.glob("*.md"), *(p for folder in FOLDERS for p in folder.rglob("*.md"))]
)
SOURCES = [
    path for folder in FOLDERS for path in folder.rglob("*.p*") if path.suffix in {".py", ".proto"}
]
SHORT_PATHS = "\n".join(re.sub(r"/kvorum/\w+/", "/", f"/{p.relative_to(ROOT)}") for p in SOURCES)
REPOSITORY_FILE = re.compile(r"\bdocs/\w+/|\bREADME\.md|\bcheckout\b|\bexamples/")
LINK = re.compile(r"\[[^\]]*\]\(\s*<?([^)\s>]+)>?[^)]*\)|^\[[^\]]+\]:\s*(\S+)", re.MULTILINE)


def prose(text: str) -> str:
    """The text without code, in which brackets mean something else."""
    text = re.sub(r"^(```|~~~).*?^\1[^\n]*$", "", text, flags=re.MULTILINE | re.DOTALL)
    return re.sub(r"`[^`\n]*`", "`code`", text)


def anchors(text: str) -> set[str]:
    """The anchors that GitHub makes of a document's headings."""
    seen: Counter[str] = Counter()
    found = set()
    body = re.sub(r"^(```|~~~).*?^\1[^\n]*$", "", text, flags=re.MULTILINE | re.DOTALL)
    for heading in re.findall(r"^#{1,6}\s+(.+?)\s*#*$", body, re.MULTILINE):
        plain = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading)
        slug = re.sub(r"[^\w\- ]", "", plain.lower()).replace(" ", "-")
        found.add(f"{slug}-{seen[slug]}" if seen[slug] else slug)
        seen[slug] += 1
    return found


def links(path: Path) -> Iterator[str]:
    for match in LINK.finditer(prose((ROOT / path).read_text(encoding="utf-8"))):
        yield match[1] or match[2]


def broken(path: Path, link: str) -> str | None:
    """Why a relative link leads nowhere; None if it leads somewhere."""
    if re.match(r"[a-z][a-z0-9+.-]*:", link):
        return None
    name, _, anchor = link.partition("#")
    target = (ROOT / path).parent / name if name else ROOT / path
    if not target.resolve().is_relative_to(ROOT):
        return "outside the repository"
    if not target.exists():
        return "no such file"
    if anchor and anchor not in anchors(target.read_text(encoding="utf-8")):
        return "no such heading"
    return None


@pytest.mark.parametrize("path", DOCUMENTS, ids=str)
def test_every_relative_link_and_anchor_resolves(path: Path) -> None:
    assert {link: why for link in links(path) if (why := broken(path, link))} == {}


def test_the_index_links_to_every_page() -> None:
    """The site's navigation is made from it."""
    linked = {(ROOT / "docs" / link).resolve() for link in links(Path("docs/README.md"))}
    assert sorted(set(ROOT.resolve().glob("docs/*/*.md")) - linked) == []


def test_the_link_checker_sees_what_is_broken() -> None:
    here = Path("docs/reference/errors.md")
    text = (
        "# A `b`, c!\n```\n[x](y)\n# no heading\n```\n"
        "`[x](y)` [x](a.md 'title')\n[r]: b.md\n# d e\n# d\n## d"
    )
    assert anchors(text) == {"a-b-c", "d-e", "d", "d-1"}
    assert [m[1] or m[2] for m in LINK.finditer(prose(text))] == ["a.md", "b.md"]
    assert broken(here, "keys.md#fingerprint") is None
    assert broken(here, "https://example.com/no") is None
    assert broken(here, "none.md") == "no such file"
    assert broken(here, "#none") == "no such heading"
    assert broken(here, "keys.md#none") == "no such heading"
    assert broken(here, "../../../elsewhere") == "outside the repository"


def rows(path: str, columns: int) -> list[list[str]]:
    """The body rows, of that many columns, of every table of a document."""
    text = (ROOT / path).read_text(encoding="utf-8")
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        body = [
            [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
            for line in table.splitlines()
        ]
        if len(body[0]) == columns:
            found += body[2:]
    return found


@pytest.mark.parametrize(
    "page",
    [
        # The sizing guide's tables take many plans.
        pytest.param(page, marks=[pytest.mark.slow, pytest.mark.smoke] * (page.stem == "sizing"))
        for page in generate.PAGES
    ],
    ids=lambda page: page.name,
)
def test_generated_reference_is_current(page):
    assert page.read_text(encoding="utf-8") == generate.render(page), "run `make docs`"


def test_command_kinds_outcomes_and_migration_steps_match_the_code():
    def numbered(path):
        text = (ROOT / path).read_text(encoding="utf-8")
        return re.findall(r"^\| `([A-Z_]+)` \| (\d+) \|", text, re.MULTILINE)

    assert numbered("docs/reference/formats.md") == [
        (member.name, str(member.value)) for member in (*Kind, *Outcome)
    ]
    assert numbered("docs/design/migration.md") == [(s.name, str(s.value)) for s in MoveStep]


def test_the_example_cluster_file_parses():
    text = (ROOT / "docs/reference/cluster-file.md").read_text(encoding="utf-8")
    cluster = ClusterFile.parse(re.findall(r"```toml\n(.*?)```", text, re.DOTALL)[0])
    assert [member.zone for member in cluster.map.members] == ["a", "b", "c"]


@pytest.mark.parametrize("path", DOCUMENTS, ids=str)
def test_source_files_named_in_documents_exist(path):
    """Documents write `node/kvorum/node/engine/core.py` as `node/engine/core.py` or shorter."""
    text = (ROOT / path).read_text(encoding="utf-8")
    named = re.findall(r"`((?:\w+/)*\w+\.py|(?:\w+/){2,})`", text)
    unknown = {name for name in named if f"/{name}" not in SHORT_PATHS}
    assert {name for name in unknown if not (ROOT / name).exists()} <= {"syncobj.py", "journal.py"}


def test_documents_named_in_the_code_exist():
    named = {
        name
        for path in SOURCES
        for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text(encoding="utf-8"))
    }
    assert named
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_messages_name_no_file_of_the_repository():
    """They must make sense to someone who has only the wheel."""
    found = []
    for path in ROOT.glob("*/kvorum/**/*.py"):
        text = path.read_text(encoding="utf-8")
        if not REPOSITORY_FILE.search(text):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        literals = {node for node in nodes if isinstance(node, ast.Constant)} - docstrings
        found += [one.value for one in literals if REPOSITORY_FILE.search(str(one.value))]
    assert found == []


def test_every_error_class_is_described_as_it_is() -> None:
    written = [tuple(row[:5]) for row in rows("docs/reference/errors.md", 6)]
    real = []
    for code, cls in errors.ERROR_BY_CODE.items():
        depth = len(cls.mro()) - len(errors.KvorumError.mro())
        real.append(
            (
                "↳ " * (depth - 1) + f"`{cls.__name__}`",
                f"`{code.name}`",
                f"{code.value}",
                f"`{status._STATUS[code].name}`",
                "yes" if cls.retryable else "no",
            )
        )
    assert written == real
    assert len(real) == len(errors.ErrorCode)


def test_statuses_without_a_detail_are_described_as_they_are_read() -> None:
    *written, rest = rows("docs/reference/errors.md", 2)
    assert [tuple(row) for row in written] == [
        (f"`{code.name}`", f"`{cls.__name__}`") for code, cls in status._BARE.items()
    ]
    assert rest == ["any other", "`InternalError`"]


def test_sizes_of_an_error_on_the_wire_are_those_of_the_code() -> None:
    text = " ".join((ROOT / "docs/reference/errors.md").read_text(encoding="utf-8").split())
    assert f"{status._MESSAGE_BYTES_MAX:,} bytes (`message`)" in text
    assert f"{status._FIELD_BYTES_MAX:,} bytes (`field`, `limit`)" in text


def test_fingerprint_fields_are_described_in_their_order() -> None:
    kinds = {"str": "text", "int": "number"}
    written = [tuple(row[:3]) for row in rows("docs/reference/keys.md", 4)]
    real = [
        (f"{number}", f"`{name}`", kinds[f"{field.type}"])
        for number, (name, field) in enumerate(
            fingerprint.Fingerprint.__dataclass_fields__.items(), 1
        )
    ]
    assert written == real
    kv_dtype = next(row[3] for row in rows("docs/reference/keys.md", 4) if row[1] == "`kv_dtype`")
    assert re.findall(r"`(\w+)`", kv_dtype) == list(fingerprint.DTYPE_BYTES)


def test_the_example_of_the_keys_is_the_first_vector() -> None:
    vectors: list[dict[str, Any]] = json.loads((ROOT / "tests/vectors/keys.json").read_text())
    first = vectors[0]
    text = (ROOT / "docs/reference/keys.md").read_text(encoding="utf-8")
    assert f'the vector "{first["name"]}"' in text
    shown = {row[0]: row[1].split(",")[0].strip("`") for row in rows("docs/reference/keys.md", 2)}
    assert shown["fingerprint digest"] == first["digest"]
    assert shown["salt"] == first["salt"]
    assert shown["H0"] == first["root"]
    assert shown["H1, also the prompt id"] == first["keys"][0] == first["prompt_id"]
    assert f"| slot | {first['slots'][0]:,}," in text


def test_every_key_of_a_vector_is_described() -> None:
    vectors: list[dict[str, Any]] = json.loads((ROOT / "tests/vectors/keys.json").read_text())
    section = (
        (ROOT / "docs/reference/keys.md")
        .read_text(encoding="utf-8")
        .partition("## Test vectors")[2]
    )
    first_cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    described = set(re.findall(r"`(\w+)`", "".join(first_cells)))
    assert {frozenset(vector) for vector in vectors} == {frozenset(described)}
