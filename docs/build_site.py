"""Builds the documentation site with Zensical; `make site` runs it.

The pages use relative links, so that they also work on a Git host. The site has no repository to
point to, so every linked source file or directory becomes a page under `source/`.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any, Final

import tomli_w

from docs import generate

TOOLS: Final = generate.ROOT / ".venv/site"
"""The environment in which `make site` installs Zensical and Mermaid."""

_HOME: Final = Path("README.md")
_INDEX: Final = Path("docs/README.md")
_API: Final = Path("docs/reference/api.md")
_MERMAID: Final = "node_modules/@mermaid-js/tiny/dist/mermaid.tiny.js"
_IMAGE_SUFFIXES: Final = {".png", ".svg"}
_LANGUAGES: Final = {".py": "python", ".proto": "protobuf", ".yml": "yaml", ".h": "c"}
"""Pygments' name for a suffix, where the two differ."""
_UNSEARCHED: Final = "---\nsearch:\n  exclude: true\n---\n\n"

# Code is matched too, so that brackets in it are not taken for a link.
_CODE_OR_LINK: Final = re.compile(
    r"^```.*?^```|`[^`\n]*`|\]\((?P<target>[^)\s#:]+)(?P<anchor>#[^)\s]*)?\)",
    re.MULTILINE | re.DOTALL,
)


class BrokenLinkError(Exception):
    """A page links to something that is not in the repository."""


class Pages:
    """Copies files of the repository at `root`, and all that they link to, into `output`."""

    def __init__(self, root: Path, output: Path) -> None:
        self._root = root.resolve()
        self._output = output
        self._added: set[Path] = set()

    def add(self, path: Path) -> Path:
        """Add a file or directory, and return its place in the output. Both paths are relative."""
        source = self._root / path
        place = self._place_of(path)
        if path in self._added:
            return place
        self._added.add(path)
        target = self._output / place
        target.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in _IMAGE_SUFFIXES:
            shutil.copyfile(source, target)
        elif source.is_dir():
            target.write_text(self._directory_page(path), encoding="utf-8")
        elif path.suffix == ".md":
            target.write_text(self._document_page(path), encoding="utf-8")
        else:
            target.write_text(self._source_page(path), encoding="utf-8")
        return place

    def _place_of(self, path: Path) -> Path:
        # Zensical skips hidden files, such as those in `.ci`.
        visible = Path(*(part.lstrip(".") for part in path.parts))
        if (self._root / path).is_dir():
            return "source" / visible / "index.md"
        if path.suffix == ".md" or path.suffix in _IMAGE_SUFFIXES:
            return visible
        return Path(f"source/{visible}.md")

    def _link(self, page: Path, path: Path) -> str:
        """Add `path`, and return the link to it from the page that is made of `page`."""
        return os.path.relpath(self.add(path), self._place_of(page).parent)

    def _document_page(self, page: Path) -> str:
        def rewrite(match: re.Match[str]) -> str:
            if not match["target"]:
                return match[0]
            target = (self._root / page.parent / match["target"]).resolve()
            if not target.exists() or not target.is_relative_to(self._root):
                raise BrokenLinkError(f"{page}: {match['target']} is not in the repository")
            link = self._link(page, target.relative_to(self._root))
            return f"]({link}{match['anchor'] or ''})"

        text = (self._root / page).read_text(encoding="utf-8")
        if page == _API:
            text = text.replace(generate.api_modules(), generate.api_reference())
        return _to_python_markdown(_CODE_OR_LINK.sub(rewrite, text))

    def _source_page(self, path: Path) -> str:
        try:
            code = (self._root / path).read_text(encoding="utf-8")
        except UnicodeDecodeError:
            return f"{_UNSEARCHED}# `{path}`\n\nThis is a binary file.\n"
        language = _LANGUAGES.get(path.suffix, path.suffix.lstrip("."))
        fence = "```" + max(re.findall("`+", code), key=len, default="")
        return f"{_UNSEARCHED}# `{path}`\n\n{fence}{language}\n{code.rstrip()}\n{fence}\n"

    def _directory_page(self, path: Path) -> str:
        """List the files, without subdirectories: those could add most of the repository."""
        # Only tracked files, because a checkout may also hold secrets and build products.
        command = ["git", "ls-files", "-z", "--", ":(glob)*", ":!*_pb2*"]
        listing = subprocess.check_output(command, cwd=self._root / path, text=True)  # noqa: S603  # a fixed command
        names = [name for name in listing.split("\0") if name]
        items = [f"- [`{name}`]({self._link(path, path / name)})\n" for name in names]
        return f"{_UNSEARCHED}# `{path}/`\n\n{''.join(items)}"


def _to_python_markdown(text: str) -> str:
    """Adapt GitHub's Markdown where Zensical's dialect differs."""
    # A table needs a blank line before and after it, so the markers of generated sections go.
    text = re.sub(r"(?m)^<!-- .* -->$", "", text)

    # In a table, a pipe in code needs no escape, and its backslash would be shown.
    def unescape(row: re.Match[str]) -> str:
        return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    return re.sub(r"(?m)^\|.*", unescape, text)


def navigation(index: str) -> list[dict[str, Any]]:
    """Return a tab for each section of the index page, with the pages that it links to."""
    tabs: list[dict[str, Any]] = [{"Home": [str(_HOME), {"All pages": str(_INDEX)}]}]
    for section in index.split("\n## ")[1:]:
        title, _, body = section.partition("\n")
        links = re.findall(r"\]\(([^)#:]+\.md)\)", body)
        tabs.append({title: [os.path.normpath(_INDEX.parent / link) for link in links]})
    return tabs


def build(root: Path, output: Path) -> int:
    """Build the site of the repository at `root` in `output`/site; return Zensical's exit code.

    Zensical checks the anchors.

    Raises:
        BrokenLinkError: a linked file does not exist.
    """
    staged = output / "site-pages"
    for stale in (staged, output / "site"):
        shutil.rmtree(stale, ignore_errors=True)
    pages = Pages(root, staged)
    for path in (*root.glob("*.md"), *root.glob("docs/**/*.md")):
        pages.add(path.relative_to(root))
    (staged / "assets").mkdir()
    shutil.copyfile(TOOLS / _MERMAID, staged / "assets/mermaid.js")
    shutil.copyfile(Path(__file__).with_name("site.css"), staged / "assets/site.css")

    config = tomllib.loads(Path(__file__).with_name("site.toml").read_text(encoding="utf-8"))
    config["project"]["docs_dir"] = staged.name
    config["project"]["site_dir"] = "site"
    config["project"]["nav"] = navigation((root / _INDEX).read_text(encoding="utf-8"))
    (output / "zensical.toml").write_text(tomli_w.dumps(config), encoding="utf-8")
    command = [TOOLS / "bin/zensical", "build", "--clean", "--strict"]
    return subprocess.call(command, cwd=output)  # noqa: S603  # a fixed command


if __name__ == "__main__":
    try:
        sys.exit(build(generate.ROOT, generate.ROOT / "build"))
    except BrokenLinkError as error:
        sys.exit(f"broken link: {error}")
