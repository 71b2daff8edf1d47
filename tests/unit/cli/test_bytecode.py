"""Under `sudo`, the command leaves no file of root in another user's environment."""

import os
from types import SimpleNamespace

import pytest

from kvorum.cli import bytecode

OWNER = 54_321


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_bytecode_goes_to_the_owner_of_its_package(tmp_path, monkeypatch):
    source, cached = tmp_path / "module.py", tmp_path / "__pycache__/module.pyc"
    cached.parent.mkdir()
    for file in (source, cached):
        file.touch()
    for path in (tmp_path, source):
        os.chown(path, OWNER, OWNER)
    module = SimpleNamespace(__spec__=SimpleNamespace(cached=str(cached)))
    process = SimpleNamespace(modules={"module": module}, dont_write_bytecode=False)
    monkeypatch.setattr(bytecode, "sys", process)
    monkeypatch.setattr(bytecode, "__file__", str(source))
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "")
    bytecode.leave_environment_to_its_owner()
    assert (cached.stat().st_uid, cached.parent.stat().st_uid) == (OWNER, OWNER)
    assert process.dont_write_bytecode
    assert os.environ["PYTHONDONTWRITEBYTECODE"] == "1"
