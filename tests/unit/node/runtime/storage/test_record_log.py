"""The byte format of a record log, and detection of corrupt and partial records."""

from __future__ import annotations

import struct
from contextlib import closing
from pathlib import Path

from kvorum.node.runtime.storage.record_log import RecordLog, read_log
from kvorum.system.ballast import Ballast

LAYOUT = struct.Struct("<9s")
BODY = b"123456789"
RECORD = BODY + (0xE3069283).to_bytes(4, "little")  # the standard CRC-32C check value


def test_a_record_is_its_fields_followed_by_their_checksum(tmp_path: Path) -> None:
    with closing(RecordLog(tmp_path / "log", LAYOUT, Ballast(tmp_path, 0))) as log:
        log.append((BODY,), (BODY,))
    assert (tmp_path / "log").read_bytes() == 2 * RECORD


def test_corrupt_and_partial_records_are_reported_in_place(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"x" + RECORD[1:] + RECORD + RECORD[:-1])
    assert list(read_log(path, LAYOUT)) == [None, (BODY,), None]
    with closing(RecordLog(path, LAYOUT, Ballast(tmp_path, 0))) as log:
        log.truncate(2)
        log.append((BODY,))
    assert list(read_log(path, LAYOUT)) == [None, (BODY,), (BODY,)]
