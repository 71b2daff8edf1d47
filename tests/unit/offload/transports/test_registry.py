"""A name that selects no single transport is refused with the reason."""

from __future__ import annotations

from importlib import metadata

import pytest

from kvorum.core.errors import UnavailableError
from kvorum.offload.transports import GROUP, load


@pytest.mark.parametrize(
    ("name", "message"),
    [("x", "unknown transport 'x'"), ("nixl", "ambiguous transport 'nixl': .*other:Transport")],
)
def test_the_error_says_why_a_name_is_refused(monkeypatch, name, message):
    point = metadata.EntryPoint("nixl", "other:Transport", GROUP)
    monkeypatch.setattr(metadata, "entry_points", lambda **_: [point])
    with pytest.raises(UnavailableError, match=message):
        load(name)
