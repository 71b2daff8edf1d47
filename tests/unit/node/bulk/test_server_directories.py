"""Socket directories: only those left by a killed node of the same name are removed."""

from __future__ import annotations

import socket
import tempfile
from pathlib import Path

import pytest

from kvorum.node.bulk.server import private_directory
from tests.unit.node.bulk.rig import running


def bound(folder: Path, name: str) -> socket.socket:
    folder.mkdir(exist_ok=True)
    one = socket.socket(socket.AF_UNIX)
    one.bind(str(folder / name))
    return one


def test_only_stale_socket_directories_of_the_same_node_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    bound(tmp_path / "kvorum-dead", "node-a-0-11.sock").close()
    bound(tmp_path / "kvorum-other", "node-a-1-12.sock").close()
    bound(tmp_path / "strange", "node-a-0-13.sock").close()
    bound(tmp_path / "kvorum-mixed", "node-a-0-14.sock").close()
    (tmp_path / "kvorum-mixed" / "file").touch()
    (tmp_path / "kvorum-empty").mkdir()  # of a node that is starting
    made = Path(private_directory("node-a-0"))
    assert made.stat().st_mode & 0o777 == 0o700
    left = {folder.name for folder in tmp_path.iterdir()} - {made.name}
    assert left == {"kvorum-other", "strange", "kvorum-mixed", "kvorum-empty"}


async def test_a_starting_node_does_not_disturb_another_of_the_same_name(monkeypatch) -> None:
    """Method: clean up just before and after the other node listens."""
    listen = socket.socket.listen

    def clean_up() -> None:
        Path(private_directory("rig-a-0")).rmdir()

    def listen_between_cleanups(listener, backlog) -> None:
        clean_up()
        listen(listener, backlog)
        clean_up()

    monkeypatch.setattr(socket.socket, "listen", listen_between_cleanups)
    async with running() as rig:
        await rig.client("unix")
        assert rig.server.status()["accepted"] == 1


def test_without_a_temporary_directory_the_fallback_is_used(tmp_path, monkeypatch) -> None:
    def none_is_writable() -> str:
        raise FileNotFoundError

    monkeypatch.setattr("tempfile.gettempdir", none_is_writable)
    assert Path(private_directory("n", str(tmp_path / "state"))).parent == tmp_path / "state"
