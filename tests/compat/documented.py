"""Selects the part of a release's surface that its user docs show. Only that part is promised."""

import ast
import re

from docs import generate
from tests.compat import surface

_USER_DOCS = (
    "README.md",
    "docs/guides/*.md",
    "docs/reference/*.md",
    "deploy/helm/kvorum/*.md",
    "deploy/helm/kvorum/values*.yaml",
)
_ADMIN_PARTS = (*generate.ADMIN_PARTS, "ClusterTuning")
_PROGRAMS = ("kvorum.cli.main", "kvorum.client.engines.calibrate")
"""Run with `python -m`: the first by the units of `kvorum install`."""


class UserDocs:
    """The user docs of the release in the directory `source`."""

    def __init__(self, source):
        paths = [path for pattern in _USER_DOCS for path in source.glob(pattern)]
        self._text = "\n".join(path.read_text() for path in paths)
        self._words = {*re.findall(r"[\w-]+", self._text), *re.findall(r"\w+", self._text)}

    def shows(self, name):
        """Return whether the docs have a snapshot's name, such as `node/memory`."""
        word = re.split(r"[./:]", name)[-1].removesuffix("[]")
        if name.startswith("connector/"):  # `endpoint` is a word, but no option of the tables
            return f"`{word}`" in self._text
        if name.startswith("env/"):  # a final "_" marks a prefix, whose settings have own lines
            return word in self._words and not word.endswith("_")
        if re.match(r"kvorum/(node|host|edge)/--", name):  # each setting of a node is also a flag
            return not self._words.isdisjoint({word, word[2:].replace("-", "_"), word[2:]})
        return word in self._words or bool(re.fullmatch(r"argument\d+|-h", word))

    def select_keys(self, shape):
        """Return a JSON shape without the keys that the docs do not show."""
        if isinstance(shape, list):
            return [self.select_keys(item) for item in shape]
        if not isinstance(shape, dict):
            return shape
        selected = {}
        for key, item in shape.items():
            inner = self.select_keys(item)
            has_shown_keys = isinstance(inner, dict | list) and any(inner)
            if key in self._words or has_shown_keys:
                selected[key] = inner
        return selected


def python_names(source):
    """Yield the names of the API reference, as `surface.describe_name` takes them."""
    yield from _PROGRAMS
    yield from (f"kvorum.v1.{path.stem}" for path in source.glob("proto/kvorum/v1/*_pb2*.py"))
    for module in generate.SUPPORTED:
        if module in surface.NEEDS_ENGINE:
            continue
        for name, origin in generate.supported_names(module).items():
            yield f"{module}:{name}"
            yield from (f"{module}:{name}.{member}" for member in _members(origin, name))
    for part in _ADMIN_PARTS:
        attribute = f"kvorum.client:AsyncAdmin.{part.removeprefix('Cluster').lower()}"
        yield from (f"{attribute}.{name}" for name in _members("kvorum.client.admin.api", part))


def _members(module, name):
    module, node, _ = generate.resolve(module, name)
    if not isinstance(node, ast.ClassDef):
        return []
    members = generate.members(module, node)
    shown = [member for member, (_, doc) in members.items() if generate.is_public(member, doc)]
    return [member for member in shown if member != "__init__"]  # the class has its signature
