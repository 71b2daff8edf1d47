"""The command lines, settings files and Helm values that the last release accepted still work."""

import json
import shlex
import shutil
from pathlib import Path

import click
import pytest

from deploy.helm.generate import CHART
from kvorum.cli.main import group, run
from kvorum.node.control.memory_budget import limits_of
from tests.compat import inputs
from tests.helm.support import NEEDS_HELM
from tests.integration.support.release import NEWEST

PINNED = Path(__file__).with_name(f"v{NEWEST}") / "inputs"
ENOUGH_CLIENTS = 1_000
"""About what the chart reserves memory for."""


def cases(kind):
    return [json.loads(line) for line in (PINNED / f"{kind}.jsonl").read_text().splitlines()]


def parse(command, arguments):
    """Check the flags and their values as `kvorum` does, without running the command."""
    context = command.make_context(command.name, list(arguments))
    if isinstance(command, click.Group) and arguments and not arguments[0].startswith("-"):
        _, subcommand, rest = command.resolve_command(context, arguments)
        parse(subcommand, rest)


@pytest.mark.slow
def test_the_guides_command_lines_are_accepted(tmp_path, monkeypatch, subtests):
    (tmp_path / "prod").mkdir()
    monkeypatch.chdir(tmp_path)
    for line in cases("documented"):
        with subtests.test(line):
            parse(group, shlex.split(line))


@pytest.mark.slow
def test_command_lines_succeed_and_set_the_same_policy(tmp_path, capfd):
    with inputs.site(tmp_path, NEWEST):
        for case in cases("commands"):
            capfd.readouterr()
            status = run(shlex.split(case["command"]))
            output = capfd.readouterr()
            assert status == 0, f"{case['command']}: {output.err}{output.out}"
            if case["policy"]:
                shown = json.loads(output.out)
                assert case["policy"].items() <= shown["policy"].items(), case["command"]


def test_settings_files_load_and_leave_room_for_clients():
    for case in cases("settings"):
        settings = inputs.load(case["program"], case["text"])
        if case["program"] != "autoscale":
            assert limits_of(settings).clients >= ENOUGH_CLIENTS, case


@pytest.mark.parametrize(
    "files", [pytest.param(files, marks=NEEDS_HELM) for files in ("today's", "copied", "reused")]
)
def test_helm_values_give_nodes_that_start_on_the_same_volumes(tmp_path, subtests, files):
    """Users pass today's values files, or their copy of the release's, or `--reuse-values`."""
    presets, chart = CHART if files == "today's" else PINNED, CHART
    if files == "reused":  # Helm then replaces the chart's defaults by those of the release
        chart = shutil.copytree(CHART, tmp_path / "chart")
        shutil.copy(PINNED / "values.yaml", chart)
    for case in cases("values"):
        with subtests.test(f"{case['preset']}: {case['name']}"):
            preset = case["preset"] and presets / case["preset"]
            nodes = inputs.rendered_nodes(chart, preset, case["values"])
            for component, before in case["nodes"].items():
                after = nodes[component]
                assert after["claims"] == before["claims"]
                assert after["clients"] >= min(before["clients"], ENOUGH_CLIENTS)
                if f"{component}.settings.memory" in case["values"]:
                    assert after["memory"] == before["memory"]
