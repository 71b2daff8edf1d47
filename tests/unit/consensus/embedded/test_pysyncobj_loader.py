"""The pysyncobj loader: an audited, private copy that uses no pickle, threads or sockets."""

from __future__ import annotations

import importlib
import pickle
import random
import shutil
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any, NoReturn

import pytest

from kvorum.consensus.embedded import pysyncobj_loader
from kvorum.consensus.errors import EngineMismatchError
from tests.unit.consensus.embedded.world import World

FOLDER = Path(importlib.import_module("pysyncobj").__file__ or "").parent


def test_the_installed_files_are_the_audited_ones() -> None:
    pysyncobj_loader.verify_sources(FOLDER)


@pytest.mark.parametrize("name", pysyncobj_loader.SHA256)
def test_modified_or_missing_source_file_is_refused(tmp_path: Path, name: str) -> None:
    for each in pysyncobj_loader.SHA256:
        shutil.copy(FOLDER / each, tmp_path / each)
    pysyncobj_loader.verify_sources(tmp_path)
    with (tmp_path / name).open("ab") as file:
        file.write(b"\n")
    with pytest.raises(EngineMismatchError) as caught:
        pysyncobj_loader.verify_sources(tmp_path)
    assert caught.value.field == f"pysyncobj/{name}"
    (tmp_path / name).unlink()
    with pytest.raises(EngineMismatchError, match="no file"):
        pysyncobj_loader.verify_sources(tmp_path)


def test_another_version_is_refused_at_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pysyncobj_loader, "version", lambda _: "0.3.18")
    with pytest.raises(EngineMismatchError, match=r"0\.3\.18"):
        pysyncobj_loader._load()


def test_stock_pysyncobj_import_is_unaffected() -> None:
    stock: Any = importlib.import_module("pysyncobj.syncobj")
    assert stock.SyncObj is not pysyncobj_loader.SyncObj
    assert stock.pickle.__name__ == "pysyncobj.pickle"
    assert stock.random is random
    assert stock.PIPE_NOTIFIER_ENABLED


def test_core_uses_no_pickle_clock_randomness_threads_or_sockets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Exercise a whole group with every forbidden function patched to raise."""

    def fail(*_args: object, **_kwargs: object) -> NoReturn:
        raise AssertionError("reached")

    theirs = importlib.import_module("pysyncobj.pickle")
    for module, names in (
        (pickle, ("loads", "dumps", "load", "dump", "Unpickler", "Pickler")),
        (theirs, ("loads", "dumps")),
        (time, ("sleep", "time")),
        (random, ("random",)),
        (socket, ("socket",)),
        (threading.Thread, ("start",)),
    ):
        for name in names:
            monkeypatch.setattr(module, name, fail)
    world = World(settings={"snapshot_entries": 30, "keep_entries": 2, "segment_bytes": 500})
    world.boot()
    leader = world.leader()
    lagging = next(name for name in world.names if name != leader)
    world.isolate(lagging)
    for batch in range(4):
        world.write(leader, *[f"k{batch}-{number}=v" for number in range(20)])
    world.heal()
    world.run(3.0)
    world.crash()
    world.boot()
    world.write(world.leader(), "last=1")
    world.run(1.0)
    assert [len(machine.values) for machine in world.machines.values()] == [81] * 3


def test_pickle_stub_raises_on_every_call() -> None:
    module: Any = pysyncobj_loader._module  # type: ignore[attr-defined]
    for name in ("loads", "dumps", "to_bytes"):
        with pytest.raises(AssertionError, match="neither pickles"):
            getattr(module.pickle, name)(b"")


def test_import_leaves_socket_inet_ntop_working() -> None:
    """pysyncobj replaces `socket.inet_ntop` by a function of Windows when it is imported."""
    code = (
        "import kvorum.consensus.embedded.pysyncobj_loader, socket;"
        "print(socket.inet_ntop(socket.AF_INET6, bytes(15) + bytes([1])))"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout == "::1\n"


def test_cryptography_is_not_imported() -> None:
    """Goal: a node does not pay for the core's encryption, which would be 7 MB of its memory."""
    code = (
        "import sys, kvorum.consensus.embedded.pysyncobj_loader;"
        "sys.exit('cryptography.hazmat' in sys.modules or 'cryptography' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=60).returncode == 0
