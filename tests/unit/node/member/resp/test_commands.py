"""Glob patterns. tests/integration/resp compares the commands themselves with Redis."""

import fnmatch

from hypothesis import given
from hypothesis import strategies as st

from kvorum.node.member.resp.commands import compile_glob

TOKENS = st.sampled_from([b"a", b"b", b".", b"\n", b"*", b"?", b"[ab]", b"[a-c]", b"[^a]"])


@given(st.lists(TOKENS, max_size=5).map(b"".join), st.text("ab.\n", max_size=4).map(str.encode))
def test_patterns_match_like_those_of_a_shell(pattern, key):
    expected = fnmatch.fnmatchcase(key, pattern.replace(b"[^", b"[!"))
    assert bool(compile_glob(pattern).fullmatch(key)) == expected


@given(st.binary(max_size=12) | st.text("[]^-\\*a", max_size=12).map(str.encode))
def test_every_pattern_compiles_and_every_key_can_be_escaped(word):
    compile_glob(word)
    assert compile_glob(b"".join(b"\\%c" % byte for byte in word)).fullmatch(word)


def test_many_stars_do_not_take_exponential_time():
    assert not compile_glob(b"*a" * 500 + b"b").fullmatch(b"a" * 4096)
