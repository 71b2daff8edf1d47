"""The canonical encoding is stable and unambiguous."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.placement import canonical_encoding


def test_the_bytes_are_pinned() -> None:
    assert canonical_encoding.text("zoé") == b"\x04\0\0\0zo\xc3\xa9"
    assert canonical_encoding.numbers(1, 2**64 - 1) == b"\1\0\0\0\0\0\0\0" + b"\xff" * 8


@given(st.lists(st.text("ab", max_size=4), max_size=4), st.lists(st.text("ab", max_size=4)))
def test_concatenated_texts_are_unambiguous(one: list[str], two: list[str]) -> None:
    joined = [b"".join(map(canonical_encoding.text, texts)) for texts in (one, two)]
    assert (joined[0] == joined[1]) == (one == two)
