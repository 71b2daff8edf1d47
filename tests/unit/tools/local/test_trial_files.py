"""A trial replaces what an earlier one has left, and nothing else."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.tools.chaos.runner import output_directory
from kvorum.tools.errors import FileError
from kvorum.tools.local.node_process import NodeProcess

NODE_STATE = "state/kvorum-a-0/log"


@pytest.fixture
def settings(tmp_path, monkeypatch):
    """Those of a cluster whose nodes never start."""
    monkeypatch.setattr(NodeProcess, "start", lambda *_, **__: None)
    monkeypatch.setattr(LocalCluster, "_wait_ready", lambda *_: None)
    return LocalSettings(zones=1, directory=tmp_path)


def write(path, text="mine"):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def run(settings):
    with LocalCluster(settings) as cluster:
        write(cluster.directory / NODE_STATE)
        return cluster.cluster_file.read_text()


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def assert_refused(settings, directory, reason):
    before = contents(directory)
    with pytest.raises(FileError, match=reason):
        LocalCluster(settings).start()
    assert contents(directory) == before


def test_a_trial_starts_empty_beside_a_users_files(settings, tmp_path):
    write(tmp_path / "notes.log")
    first = run(settings)
    write(tmp_path / "kvorum-a-0.log")
    write(tmp_path / "fleet/shard-0-ab")
    with LocalCluster(settings) as cluster:
        assert cluster.cluster_file.read_text() != first
        assert not (tmp_path / NODE_STATE).exists()
    assert (tmp_path / "notes.log").exists()


@pytest.mark.parametrize("after_a_trial", [False, True])
@pytest.mark.parametrize("name", ["state/notes", "fleet/notes", "cluster.toml", "host.token"])
def test_other_files_are_refused(settings, tmp_path, name, after_a_trial):
    if after_a_trial:
        run(settings)
    write(tmp_path / name)
    assert_refused(settings, tmp_path, Path(name).parts[0])


@pytest.mark.parametrize("name", [NODE_STATE, "kvorum-a-0.log"])
def test_the_files_of_a_node_of_the_same_name_are_refused(settings, tmp_path, name):
    write(tmp_path / name)
    assert_refused(settings, tmp_path, Path(name).parts[0])


def test_state_in_the_place_of_a_trials_is_refused(settings, tmp_path):
    run(settings)
    shutil.rmtree(tmp_path / "state")
    (tmp_path / "host.token").unlink()
    write(tmp_path / NODE_STATE)
    assert_refused(settings, tmp_path, "state")


@pytest.mark.parametrize("change", ["unmarked", "edited", "adopted"])
def test_the_cluster_file_of_a_lasting_cluster_is_refused(settings, tmp_path, change):
    path = tmp_path / "prod/cluster.toml"
    settings = replace(settings, directory=None, cluster_file=path)
    text = run(settings)
    if change == "adopted":
        write(path.with_name("node.toml"))
    else:
        write(path, text.partition("\n")[2] if change == "unmarked" else text + "# mine\n")
    assert_refused(settings, tmp_path, "cluster.toml")


def test_the_files_of_a_running_trial_are_refused(settings, tmp_path):
    with LocalCluster(settings) as first:
        same_file = replace(settings, directory=None, cluster_file=first.cluster_file)
        same_directory = replace(settings, cluster_file=tmp_path / "other.toml")
        for second in (same_file, same_directory):
            assert_refused(second, tmp_path, "running")


def test_chaos_removes_only_its_own_clusters_state(settings, tmp_path):
    with output_directory(tmp_path):
        run(settings)
    assert not (tmp_path / "state").exists()
    with output_directory(tmp_path / "given") as directory:
        write(directory / NODE_STATE)
    assert (directory / NODE_STATE).exists()
