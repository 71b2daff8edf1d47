"""Runs `kvorum plan` for the generated sections of the sizing guide, and lists its CPU costs."""

from __future__ import annotations

import contextlib
import io
import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from kvorum.cli.main import run
from kvorum.tools.plan.rates import Route, costs_of

_ROOT: Final = Path(__file__).parents[1]
_AGENTS: Final = "--prompt-tokens 32k --reuse 90% --reuse-after 20m"
_SITUATIONS: Final = (
    ("Llama 3 8B, chat", "llama-3-8b.json", "--requests-per-s 100"),
    ("Llama 3 70B, chat", "llama-3-70b.json", ""),
    ("Llama 3 70B, agents", "llama-3-70b.json", f"{_AGENTS} --host-disk 16TiB"),
    (
        "the same, on better disks",
        "llama-3-70b.json",
        f"{_AGENTS} --host-disk 16TiB --disk-rate 10GB/s --disk-writes-per-day 3",
    ),
    ("DeepSeek-V3, chat", "deepseek-v3.json", "--gpu h200"),
    ("DeepSeek-V3, agents", "deepseek-v3.json", f"{_AGENTS} --gpu h200 --host-disk 16TiB"),
    (
        "the same, less sticky",
        "deepseek-v3.json",
        f"{_AGENTS} --gpu h200 --host-disk 16TiB --sticky 50%",
    ),
    (
        "the same, without spare memory",
        "deepseek-v3.json",
        f"{_AGENTS} --gpu h200 --host-memory 0 --node-disk 8TiB",
    ),
)
_EXAMPLE: Final = f"examples/models/deepseek-v3.json --gpu h200 {_AGENTS} --host-disk 16TiB"
_CHOICES: Final = {
    "offload": "Offload",
    "gpu_hosts": "Host nodes",
    "own_nodes": "Kvorum on own nodes",
}
HEADER: Final = ", ".join(("Situation", "Flags", *_CHOICES.values()))
COSTS_HEADER: Final = "KV of the ranks, Operation, Engine, Nodes, Event loops, Limit of one node"
_ROUTES: Final = {Route.DIRECT: "distinct", Route.LATENT: "equal"}


def _output(arguments: str) -> str:
    with contextlib.chdir(_ROOT), contextlib.redirect_stdout(io.StringIO()) as output:
        status = run(["plan", *shlex.split(arguments)])
    if status:
        raise RuntimeError(f"kvorum plan {arguments} failed: {output.getvalue()}")
    return output.getvalue()


def example() -> str:
    """Return one command with its output, up to the settings that it recommends."""
    output = _output(_EXAMPLE)
    comparison = output[: output.index("\nSettings without Kubernetes:")]
    return f"```console\n$ kvorum plan {_EXAMPLE}\n{comparison}...\n```\n"


def situations() -> Iterator[list[str]]:
    """Yield a row for each situation, with the net saving of each choice."""
    for title, model, flags in _SITUATIONS:
        result = json.loads(_output(f"examples/models/{model} {flags} --json"))
        others = flags.removeprefix(_AGENTS).strip()
        yield [title, f"`{others}`" if others else "", *(_cell(result, name) for name in _CHOICES)]


def costs() -> Iterator[list[str]]:
    """Yield a row for each case and operation, with its CPU time in ms per GB."""
    for route, title in _ROUTES.items():
        found = costs_of(route)
        operations = (
            ("store", found.store, found.store),
            ("local load", found.local_load, found.local_load),
            ("disk load", found.disk_load, found.disk_load),
            (f"remote load, over {found.flows:g} flows", found.remote_load, found.network),
        )
        for name, cost, of_one_node in operations:
            limit = f"{of_one_node.loop_bytes_per_s / 1e9:.1f} GB/s"
            yield [title, name, *(f"{ms:,.0f}" for ms in cost), limit]


def _cell(result: dict[str, Any], name: str) -> str:
    choice = next((one for one in result["choices"] if one["choice"] == name), None)
    if choice is None:
        return "no room"
    if choice["overloaded"]:
        return "overloaded"
    share = f"{100 * choice['net'] / result['fleet_cost']:+z.0f} %"
    return f"**{share}**" if name == result["recommended"] else share
