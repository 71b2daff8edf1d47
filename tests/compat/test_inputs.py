"""The command lines, settings files and Helm values that each release accepted still work."""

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

ENOUGH_CLIENTS = 1_000
"""About what the chart reserves memory for."""


def pinned(release):
    return Path(__file__).with_name(f"v{release}") / "inputs"


def cases(release, kind):
    return [
        json.loads(line) for line in (pinned(release) / f"{kind}.jsonl").read_text().splitlines()
    ]


def releases(*marks):
    """Those without host nodes are release tests."""
    return [
        pytest.param(one, marks=[*marks, *[pytest.mark.release] * (one not in inputs.WITH_HOSTS)])
        for one in inputs.SINCE_0_2
    ]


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
    for line in sorted(
        {one for release in inputs.SINCE_0_2 for one in cases(release, "documented")}
    ):
        with subtests.test(line):
            parse(group, shlex.split(line))


@pytest.mark.parametrize("release", releases(pytest.mark.slow))
def test_command_lines_succeed_and_set_the_same_policy(tmp_path, capfd, release):
    with inputs.site(tmp_path, release):
        for case in cases(release, "commands"):
            capfd.readouterr()
            status = run(shlex.split(case["command"]))
            output = capfd.readouterr()
            assert status == 0, f"{case['command']}: {output.err}{output.out}"
            if case["policy"]:
                shown = json.loads(output.out)
                if release == "0.6.0":  # only this release gave the key another meaning
                    shown["policy"]["replicas"] = shown["copies"]
                assert case["policy"].items() <= shown["policy"].items(), case["command"]


@pytest.mark.parametrize("release", inputs.SINCE_0_2)
def test_settings_files_load_and_leave_room_for_clients(release):
    for case in cases(release, "settings"):
        settings = inputs.load(case["program"], case["text"])
        if case["program"] != "autoscale":
            assert limits_of(settings).clients >= ENOUGH_CLIENTS, case


@pytest.mark.parametrize("release", releases(*NEEDS_HELM))
@pytest.mark.parametrize("files", ["today's", "copied", "reused"])
def test_helm_values_give_nodes_that_start_on_the_same_volumes(tmp_path, subtests, release, files):
    """Users pass today's values files, or their copy of the release's, or `--reuse-values`."""
    presets, chart = CHART if files == "today's" else pinned(release), CHART
    if files == "reused":  # Helm then replaces the chart's defaults by those of the release
        chart = shutil.copytree(CHART, tmp_path / "chart")
        shutil.copy(pinned(release) / "values.yaml", chart)
    for case in cases(release, "values"):
        with subtests.test(f"{case['preset']}: {case['name']}"):
            preset = case["preset"] and presets / case["preset"]
            nodes = inputs.rendered_nodes(chart, preset, case["values"])
            for component, before in case["nodes"].items():
                after = nodes[component]
                assert after["claims"] == before["claims"]
                if release != "0.2.0":  # its chart set no memory aside for clients
                    assert after["clients"] >= min(before["clients"], ENOUGH_CLIENTS)
                if f"{component}.settings.memory" in case["values"]:
                    assert after["memory"] == before["memory"]
