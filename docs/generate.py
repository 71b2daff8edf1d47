"""Fills the generated sections of the reference pages from the code.

A section lies between `<!-- generated: NAME -->` and `<!-- end -->`, where NAME is a key of
`SECTIONS`. Run `make docs` after changing a setting, flag, limit or public docstring.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import functools
import importlib
import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import click

from docs import plans
from kvorum.autoscaler.settings import SECTIONS as AUTOSCALER_SECTIONS
from kvorum.autoscaler.settings import AutoscalerSettings
from kvorum.autoscaler.signals.catalog import SIGNALS
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.cli.commands.node import descriptions
from kvorum.cli.main import COMMANDS
from kvorum.client import ClientSettings, NamespacePolicy
from kvorum.client.engines.transformers.settings import GeneratorSettings
from kvorum.client.monitoring import metrics as client_metrics
from kvorum.core.config.setting_scopes import LOCALITIES, ROLES, SCOPES, Scope
from kvorum.core.config.settings import DURATION, SIZE, SIZE_PER_S, declaration
from kvorum.node.config import NodeConfig
from kvorum.node.control.reporting import catalog
from kvorum.node.edge.status import EDGE_METRICS
from kvorum.node.host.status import HOST_METRICS
from kvorum.node.member.reporting import audit_metrics, autoscaler_metrics, model_metrics
from kvorum.offload import OffloadSettings
from kvorum.system.exposition import Metric
from kvorum.tools.errors import MEANING

ROOT: Final = Path(__file__).parents[1]
PAGES: Final = [
    ROOT / f"docs/reference/{name}.md"
    for name in ("api", "cli", "configuration", "limits", "metrics", "signals")
] + [ROOT / "docs/guides/sizing.md", ROOT / "bench/README.md"]
_SECTION: Final = re.compile(r"(<!-- generated: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_EVERY_COMMAND: Final = {"--json", "--debug"}

SUPPORTED: Final[dict[str, tuple[str, ...]]] = {
    "kvorum.client": (),
    "kvorum.core.errors": (),
    "kvorum.cli": (),
    "kvorum.client.prompts": (),
    "kvorum.client.prompts.analysis": (),
    "kvorum.client.prompts.chat.litellm": ("KvorumHook",),
    "kvorum.client.engines": (),
    "kvorum.client.engines.transformers": (),
    "kvorum.client.engines.identity": ("weights_checksum",),
    "kvorum.client.engines.vllm": (),
    "kvorum.client.engines.lmcache": ("l2.KvorumL2Adapter", "remote.KvorumConnectorAdapter"),
    "kvorum.client.engines.sglang": (),
    "kvorum.client.history": (),
    "kvorum.client.tuning": (),
    "kvorum.core.codecs": ("Calibration",),
    "kvorum.core.pricing": ("PriceList",),
    "kvorum.offload": (),
    "kvorum.offload.conformance": (),
    "kvorum.offload.transports": (),
}
"""The modules that users may import, with their supported names. An empty tuple means all."""

ADMIN_PARTS: Final = ("Backups", "Billing", "Credentials", "Edges", "Shards")
"""Classes that users reach as attributes of `AsyncAdmin` and never import."""

_WIDTH: Final = 120
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_SPECIAL_METHODS: Final = {"__init__", "__call__", "__enter__", "__aenter__", "__iter__", "__len__"}


def table(header: str, rows: Iterable[Iterable[object]]) -> str:
    """Return a Markdown table; `header` has the column names separated by commas."""
    columns = header.split(", ")
    lines = [
        "| " + " | ".join(" ".join(str(cell).split()).replace("|", r"\|") for cell in row) + " |"
        for row in (columns, *rows)
    ]
    return "\n".join([lines[0], "|---" * len(columns) + "|", *lines[1:]]) + "\n"


def link_pages(text: str) -> str:
    """Turn the paths of pages in a docstring into links from a reference page."""

    def link(match: re.Match[str]) -> str:
        heading = (ROOT / match[0]).read_text(encoding="utf-8").partition("\n")[0]
        return f"[{heading.removeprefix('# ')}](../{match[1]})"

    return re.sub(r"\bdocs/([\w/-]+\.md)", link, text)


def format_value(value: object) -> str:
    """Format a default or a limit."""
    if isinstance(value, enum.Enum):
        value = value.value
    if value is dataclasses.MISSING:
        return "required"
    if isinstance(value, int) and not isinstance(value, bool):
        return f"{value:,}"
    return f"{value:g}" if isinstance(value, float) else f"`{value!r}`"


def format_default(field: dataclasses.Field[Any], value: object) -> str:
    """Format a setting's default as a user would write it."""
    if value == "":
        return "none"
    kind = declaration(field).kind
    if type(value) is int and (kind in (SIZE, SIZE_PER_S) or "_bytes" in field.name):
        for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB")):
            if value and not value % (1 << shift):
                return f"{value >> shift}{unit}"
    if isinstance(value, int | float) and kind is DURATION:
        for seconds, unit in ((86_400, "d"), (3_600, "h"), (60, "m"), (1, "s"), (0.001, "ms")):
            if value and (unit == "ms" or not value % seconds):
                return f"{value / seconds:g}{unit}"
    return format_value(value)


def scope_cells(scope: Scope, description: str) -> list[str]:
    """Return where a setting applies, and its description with the exceptions."""
    limits = []
    if scope.roles != ROLES:
        limits.append(", ".join(f"{role}s" for role in scope.roles))
    if scope.localities != LOCALITIES:
        limits.append(", ".join(f"`{locality}`" for locality in scope.localities))
    if scope.on_hosts:
        description += f" With the locality `host`, {scope.on_hosts}."
    if scope.rejected_by:
        roles = " and ".join(f"{role}s" for role in scope.rejected_by)
        description += f" {roles.capitalize()} do not start with it."
    return ["; ".join(limits) or "all", description]


def settings(cls: type, common: str = "") -> str:
    """Return the table of a settings dataclass, from the `Attributes:` of its docstring.

    The settings named in `common` get a table of their own, before the others.
    """
    described, header = descriptions(cls), "Setting, Default, Description"
    scopes = SCOPES.get(cls.__name__)
    if scopes:
        header = "Setting, Default, Applies to, Description"
    rows = {}
    for field in dataclasses.fields(cls):
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        shown = "" if dataclasses.is_dataclass(default) else format_default(field, default)
        cells = [link_pages(described[field.name])]
        if scopes:
            cells = scope_cells(scopes[field.name], *cells)
        rows[field.name] = (f"`{field.name}`", shown, *cells)
    if not common:
        return table(header, rows.values())
    first = table(header, [rows.pop(name) for name in common.split()])
    return f"### Common\n\n{first}\n### Advanced\n\n{table(header, rows.values())}"


def autoscaler_settings() -> str:
    """Return the tables of the autoscaler's top-level settings and of each section."""
    sections = (f"### `[{name}]`\n\n{settings(cls)}" for name, cls in AUTOSCALER_SECTIONS.items())
    return "\n".join((settings(AutoscalerSettings), *sections))


def leaf_commands() -> Iterator[tuple[str, click.Command]]:
    """Yield every runnable command with its full name."""
    for name, (module, _) in COMMANDS.items():
        command = importlib.import_module(module).command
        if isinstance(command, click.Group):
            if command.invoke_without_command:
                yield name, command
            yield from ((f"{name} {sub}", leaf) for sub, leaf in command.commands.items())
        else:
            yield name, command


def flags(command: click.Command) -> dict[str, str]:
    """Return the help of each flag, except those that are documented once for all commands."""
    context = click.Context(command)
    node_settings = {field.name for field in dataclasses.fields(NodeConfig)}
    found = {}
    for option in command.params:
        if not isinstance(option, click.Option) or _EVERY_COMMAND & set(option.opts):
            continue
        record = option.get_help_record(context)
        if record and not (command.name == "node" and option.name in node_settings):
            flag, text = record
            if option.envvar and str(option.envvar) not in text:
                text += f" [{option.envvar}]"
            found[f"`{flag}`"] = text
    return found


def connection_flags() -> dict[str, str]:
    """Return the flags that all commands that connect to a cluster share."""
    commands = dict(leaf_commands())
    return dict(
        item for item in flags(commands["get"]).items() if item in flags(commands["status"]).items()
    )


def commands() -> str:
    """Return a section for each command, with its usage, description and flags."""
    shared = connection_flags()
    sections = []
    for name, command in leaf_commands():
        usage = " ".join(command.collect_usage_pieces(click.Context(command)))
        text = inspect.cleandoc(command.help or "").replace("\b\n", "")
        own = flags(command)
        if shared.items() <= own.items():
            own = {flag: line for flag, line in own.items() if flag not in shared}
            text += "\nTakes the [connection flags](#connection-flags)."
        sections.append(f"### `kvorum {name}`\n\n    kvorum {name} {usage}\n\n{text}\n")
        if own:
            sections.append(table("Flag, Description", own.items()))
    return "\n".join(sections)


def constants(path: Path) -> Iterator[tuple[str, object, str]]:
    """Yield name, value and docstring of each public constant that a source file defines."""
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts[1:])
    body = ast.parse(path.read_text(encoding="utf-8")).body
    for node, following in pairwise([*body, ast.Pass()]):
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            name = node.target.id
            if name.endswith("_MAX") or (module == "kvorum.core.limits" and name.isupper()):
                text = following.value if isinstance(following, ast.Expr) else None
                doc = str(text.value) if isinstance(text, ast.Constant) else ""
                if name.startswith("_"):
                    continue
                if isinstance(node.value, ast.Constant):  # its module may need an engine
                    yield name, node.value.value, doc
                else:
                    yield name, getattr(importlib.import_module(module), name), doc


def api_limits() -> str:
    """Return the table of `kvorum.core.limits`."""
    found = constants(ROOT / "core/kvorum/core/limits.py")
    return table("Name, Value, Description", ((f"`{n}`", format_value(v), d) for n, v, d in found))


def machine_limits() -> str:
    """Return a table of the `*_MAX` constants of the state machines."""
    package = ROOT / "consensus/kvorum/consensus/machines"
    rows = [
        (f"`{path.relative_to(package)}`", f"`{constant}`", format_value(value), doc)
        for path in sorted(package.rglob("*.py"))
        for constant, value, doc in constants(path)
    ]
    return table("Module, Name, Value, Notes", rows)


def metrics(listed: Iterable[Metric[Any]]) -> str:
    """Return a table of Prometheus metrics."""
    return table(
        "Name, Type, Labels, Description",
        ((f"`{m.name}`", m.kind, ", ".join(f"`{x}`" for x in m.labels), m.help) for m in listed),
    )


def source_file(module: str) -> Path:
    """Return the file of a module of Kvorum."""
    name = module.replace(".", "/")
    (path,) = [*ROOT.glob(f"*/{name}.py"), *ROOT.glob(f"*/{name}/__init__.py")]
    return path


@functools.cache
def parse(module: str) -> ast.Module:
    """Return the syntax tree of a module of Kvorum. Importing it might need an engine."""
    return ast.parse(source_file(module).read_text(encoding="utf-8"))


def definitions(body: list[ast.stmt]) -> dict[str, tuple[ast.stmt, str]]:
    """Return the statement and docstring of each name that a module or class body defines."""
    defined = {}
    for node, following in pairwise([*body, ast.Pass()]):
        if isinstance(node, (ast.ClassDef, *_FUNCTIONS)):
            if not any(ast.unparse(d).endswith(".setter") for d in node.decorator_list):
                defined[node.name] = (node, ast.get_docstring(node) or "")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            doc = ast.get_docstring(ast.Module([following], [])) or ""
            defined[ast.unparse(target)] = (node, doc)
    return defined


def is_public(name: str, doc: str) -> bool:
    """Return whether a name is for users. A docstring that starts with "Internal:" hides it."""
    return (name[0] != "_" or name in _SPECIAL_METHODS) and not doc.startswith("Internal:")


def exports(module: str) -> list[str]:
    """Return a module's `__all__`, or else the public names that it defines."""
    defined = definitions(parse(module).body)
    if "__all__" in defined:
        return ast.literal_eval(defined["__all__"][0].value)
    return [name for name, (_, doc) in defined.items() if is_public(name, doc)]


def supported_names(module: str) -> dict[str, str]:
    """Return the supported names of a module, each with the module in which to look for it."""
    paths = [f"{module}.{name}".rpartition(".") for name in SUPPORTED[module] or exports(module)]
    return {name: source for source, _, name in paths}


def resolve(module: str, name: str) -> tuple[str, ast.stmt, str] | None:
    """Follow imports to a name's module, statement and docstring; None if it is not Kvorum's."""
    if definition := definitions(parse(module).body).get(name):
        return module, *definition
    for node in ast.walk(parse(module)):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("kvorum."):
            for alias in node.names:
                if name == (alias.asname or alias.name):
                    return resolve(node.module, alias.name)
    return None


def members(module: str, cls: ast.ClassDef) -> dict[str, tuple[ast.stmt, str]]:
    """Return the members of a class, with those of its base classes that no module exports."""
    inherited = {}
    for base in cls.bases:
        found = resolve(module, ast.unparse(base))
        if found and found[1].name not in {n for m in SUPPORTED for n in exports(m)}:
            inherited |= members(found[0], found[1])
    return inherited | definitions(cls.body)


def signature(node: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Return a `def` line, with one parameter per line if it is long."""
    start = f"{'async ' * isinstance(node, ast.AsyncFunctionDef)}def {node.name}("
    end = f") -> {ast.unparse(node.returns)}:"
    parameters = re.sub(r"(: [^=]+?)=", r"\1 = ", ast.unparse(node.args))
    if len(start + parameters + end) <= _WIDTH:
        return start + parameters + end
    return "\n    ".join([start, *re.split(r"(?<=,) (?=[*/]|\w+: )", parameters)]) + f",\n{end}"


def stub(module: str, node: ast.stmt, doc: str) -> str:
    """Return a definition as Python without function bodies and private members."""
    doc = doc.replace("  # doctest: +SKIP", "")
    quoted = f'"""{doc}\n"""' if "\n" in doc else doc and f'"""{doc}"""'
    if isinstance(node, ast.Assign | ast.AnnAssign):
        text = ast.unparse(node)
        match node.value:
            case ast.Call(func=ast.Name("setting" | "choice"), args=[default, *_]):
                text = f"{text.split(' = ')[0]} = {ast.unparse(default)}"
        return f"{text if len(text) <= _WIDTH else text.split(' = ')[0]}\n{quoted}".strip()
    lines = [f"@{ast.unparse(decorator)}" for decorator in node.decorator_list]
    body = [quoted] if doc else []
    if isinstance(node, ast.ClassDef):
        bases = ", ".join(map(ast.unparse, node.bases))
        lines.append(f"class {node.name}({bases}):".replace("()", ""))
        for name, (member, text) in members(module, node).items():
            if is_public(name, text):
                body.append("\n" * isinstance(member, _FUNCTIONS) + stub(module, member, text))
    else:
        lines.append(signature(node) + " ..." * (not doc))
    return "\n".join(lines + [textwrap.indent(part, "    ") for part in body])


def api_modules() -> str:
    """Return the table of the supported modules and their names."""
    rows = []
    for module in SUPPORTED:
        link = f"[`{module}`](../../{source_file(module).relative_to(ROOT)})"
        rows.append((link, ", ".join(f"`{name}`" for name in supported_names(module))))
    return table("Module, Names", rows)


def api_reference() -> str:
    """Return what the site shows in place of `api_modules`: the same table, and its entries."""
    seen = Counter[str]()

    def link(heading: str) -> str:
        """Return a link to the next such heading. Zensical numbers those that repeat."""
        anchor = heading.lower().replace(".", "")
        suffix = f"_{seen[anchor]}" if seen[anchor] else ""
        seen[anchor] += 1
        return f"[`{heading}`](#{anchor}{suffix})"

    rows, sections = [], []
    for module in SUPPORTED:
        summary = ast.get_docstring(parse(module)).splitlines()[0]
        source_link = f"[Source](../../{source_file(module).relative_to(ROOT)})"
        sections.append(f"## `{module}`\n\n{link_pages(summary)} {source_link}.\n")
        names = supported_names(module)
        rows.append((link(module), ", ".join(map(link, names))))
        for name, source in names.items():
            stubs = {name: stub(*resolve(source, name))}
            for part in ADMIN_PARTS if name == "AsyncAdmin" else ():
                stubs[f"{name}.{part.lower()}"] = stub(*resolve("kvorum.client.admin.api", part))
            sections += (f"### `{key}`\n\n```python\n{text}\n```\n" for key, text in stubs.items())
    return "\n".join([table("Module, Names", rows), *sections])


SECTIONS: Final[dict[str, Callable[[], str]]] = {
    "api modules": api_modules,
    "node metrics": lambda: "\n".join(
        f"### {title}\n\n{metrics(listed)}" for title, listed in catalog.SECTIONS.items()
    ),
    "model metrics": lambda: metrics(model_metrics.METRICS),
    "audit metrics": lambda: metrics(audit_metrics.METRICS),
    "autoscaler metrics": lambda: metrics(autoscaler_metrics.METRICS),
    "host metrics": lambda: metrics(HOST_METRICS),
    "shared metrics": lambda: ", ".join(f"`{one.name}`" for one in catalog.SHARED_METRICS) + "\n",
    "edge metrics": lambda: metrics(EDGE_METRICS),
    "client metrics": lambda: metrics(client_metrics.METRICS),
    "exit codes": lambda: table(
        "Code, Name, Meaning", ((code.value, code.name, text) for code, text in MEANING.items())
    ),
    "connection flags": lambda: table("Flag, Description", connection_flags().items()),
    "commands": commands,
    "node": lambda: settings(
        NodeConfig,
        "name memory memory_limit state_dir listen http_listen resp_port cold_dir cold_max "
        "tls_cert tls_key tls_ca cross_zone_price log_format join zone shard address",
    ),
    "client": lambda: settings(
        ClientSettings,
        "lookup_budget_s fetch_deadline_s store_deadline_s call_deadline_s transport report_usage",
    ),
    "namespace": lambda: settings(NamespacePolicy),
    "generator": lambda: settings(GeneratorSettings),
    "offload": lambda: settings(OffloadSettings),
    "autoscaler": autoscaler_settings,
    "signals": lambda: table(
        "Name, Unit, Source, Used for", ((f"`{name}`", *rest) for name, *rest in SIGNALS)
    ),
    "signal settings": lambda: settings(SignalSettings),
    "api limits": api_limits,
    "machine limits": machine_limits,
    "when it pays": lambda: table(plans.HEADER, plans.situations()),
    "plan example": plans.example,
    "route costs": lambda: table(plans.COSTS_HEADER, plans.costs()),
}


def render(page: Path) -> str:
    """Return the text of `page` with its generated sections up to date."""
    text = page.read_text(encoding="utf-8")
    return _SECTION.sub(lambda match: match[1] + SECTIONS[match[2]]() + match[3], text)


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(render(page), encoding="utf-8")
