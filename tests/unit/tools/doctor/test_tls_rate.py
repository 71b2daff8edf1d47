"""The TLS rate is measured through the stream that carries payload."""

import re
import tempfile

from kvorum.tools.doctor import tls_rate
from kvorum.wire import stream


def test_both_directions_are_measured_with_tls(monkeypatch):
    materials, open_stream = [], stream.open_stream

    def recorded(connection, tls, server_name):
        materials.append(tls)
        return open_stream(connection, tls, server_name)

    monkeypatch.setattr(stream, "open_stream", recorded)
    found = tls_rate.check()
    assert found.status == "ok", found
    assert re.fullmatch(r"one core sends [\d.]+ GB/s and receives [\d.]+ GB/s \(.+\)", found.detail)
    assert [material is not None for material in materials] == [True, True]


def test_a_host_without_a_temporary_directory_gets_a_warning(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert tls_rate.check().status == "warn"
