"""A command that would change nothing, or would ignore a flag, fails."""

import pytest

from kvorum.cli.main import run
from kvorum.tools.errors import ExitCode


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("usage --tenant mistyped", ExitCode.USAGE),
        ("usage --namespace mistyped", ExitCode.NOT_FOUND),
        ("unpin support --cache-salt team-a", ExitCode.USAGE),
        ("token rotate host --finish --overlap 1h", ExitCode.USAGE),
        ("backup monday --verify --keep 7", ExitCode.USAGE),
    ],
)
def test_it_is_refused(shared_cluster, capsys, line, code):
    flags = f"--endpoints={shared_cluster.endpoints[0]}", f"--cluster={shared_cluster.cluster_file}"
    assert run([*line.split(), *flags]) == code
    assert line.split()[-2] in capsys.readouterr().err


def test_a_namespace_without_usage_is_no_error(shared_cluster, client, capsys):
    flags = f"--endpoints={shared_cluster.endpoints[0]}", f"--namespace={client.namespace}"
    for token in ((), (f"--cluster={shared_cluster.cluster_file}",)):
        assert run(["usage", *flags, *token]) == ExitCode.OK
        assert capsys.readouterr().out == "no usage\n"
