"""NamespaceFile: namespace records persist, so that deleted blocks are not resurrected."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from kvorum.node.data.namespace_file import NamespaceFile
from kvorum.node.engine.events import NamespaceId, NamespaceRecord, Policy
from kvorum.node.tiers.errors import ColdDiskError
from tests.unit.node.fake_node import OPAQUE, SPACE

LIVE = NamespaceRecord(SPACE, OPAQUE, Policy(2, ttl_ms=5), 3, created=1 << 60)
DEAD = replace(LIVE, id=NamespaceId("t", "gone"), deleted=True)


def test_written_records_are_read_back(tmp_path: Path) -> None:
    file = NamespaceFile(tmp_path)
    assert file.read() == ()
    file.write([LIVE, DEAD])
    file.write([DEAD])
    assert NamespaceFile(tmp_path).read() == (DEAD,)
    assert [one.name for one in tmp_path.iterdir()] == ["namespaces"]


@pytest.mark.parametrize("at", [0, 5, 20])
def test_corrupt_or_truncated_file_reads_as_empty(tmp_path: Path, at: int) -> None:
    NamespaceFile(tmp_path).write([LIVE])
    path = tmp_path / "namespaces"
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    assert NamespaceFile(tmp_path).read() == ()
    path.write_bytes(data[:3])
    assert NamespaceFile(tmp_path).read() == ()


def test_failed_write_raises_and_can_be_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = NamespaceFile(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", _fail)
        with pytest.raises(ColdDiskError):
            file.write([DEAD])
    file.write([DEAD])
    assert NamespaceFile(tmp_path).read() == (DEAD,)


def _fail(_: int) -> None:
    raise OSError(5, "no")
