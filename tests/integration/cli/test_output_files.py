"""A command that is given an output file does not replace other data in it."""

import pytest

from tests.integration.cli.commands import call

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("group", [[], ["named"]])
def test_get_replaces_other_contents_only_with_overwrite(kvorum, tmp_path, group):
    source, out = tmp_path / "source", tmp_path / "out"
    source.write_text("stored")
    put = ["put", "asked", str(source)] if group else ["put", str(source), "--name", "asked"]
    assert kvorum(*group, *put).code == 0
    out.write_text("my own")
    get = [*group, "get", "asked", "-o", str(out)]
    refused = kvorum(*get)
    assert (refused.code, out.read_text()) == (2, "my own")
    assert "--overwrite" in refused.err
    assert (kvorum(*get, "--overwrite").code, out.read_text()) == (0, "stored")
    assert kvorum(*get).code == 0


def test_a_rotation_replaces_only_its_own_token(cluster, tmp_path):
    def rotate(path, *flags):
        access = f"--cluster={cluster.cluster_file}"
        line = ("token", "rotate", "admin", f"--output={path}", access, *flags)
        return call(*line, endpoints=cluster.endpoints).code

    assert call("init", str(tmp_path / "other")).code == 0
    for path in (tmp_path / "other/cluster.toml", tmp_path / "other/admin.token"):
        before = path.read_text()
        assert (rotate(path), path.read_text()) == (2, before)
    assert rotate(path, "--overwrite") == 0
    assert rotate(path) == 0


def test_chaos_refuses_a_report_or_plot_in_the_place_of_another_file(tmp_path):
    path = tmp_path / "mine.svg"
    path.write_text("{}")
    for flag in ("--report", "--plot"):
        refused = call("chaos", "run", "zone-kill", flag, str(path))
        assert (refused.code, path.read_text()) == (2, "{}")
        assert "exists" in refused.err
