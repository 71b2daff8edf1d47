"""The C functions that turn a prompt into keys equal the Python ones."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum import native
from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.core.keys import hash_blocks
from kvorum.core.tokens import pack_token_ids

pytestmark = pytest.mark.skipif(not native.ENABLED, reason=native.DESCRIPTION)


def in_c(function, *args):
    """Return the result of the C function alone; None if it declines."""
    return native.extension.Accelerated(function.__name__, lambda *_: None, function.context)(*args)


@given(
    st.binary(max_size=80),
    st.binary(max_size=600),
    st.integers(1, 200),
    st.lists(st.binary(max_size=100), max_size=5).map(tuple),
)
def test_both_hash_blocks_to_the_same_keys(parent, ids, block_bytes, suffixes):
    args = parent, ids, block_bytes, suffixes
    assert in_c(hash_blocks, *args) == hash_blocks.__wrapped__(*args)


@given(st.lists(st.integers(0, limits.TOKEN_ID_MAX), min_size=1), st.sampled_from([list, tuple]))
def test_both_pack_the_same_token_ids(tokens, kind):
    assert in_c(pack_token_ids, kind(tokens)) == pack_token_ids.__wrapped__(tokens)


@pytest.mark.parametrize(
    "tokens",
    [[], [1, -1], [2**32], [2**70], [True], [1.0], [None], [0] * (limits.PROMPT_TOKENS_MAX + 1)],
    ids=lambda tokens: str(tokens[:2]),
)
def test_invalid_token_ids_are_left_to_python(tokens):
    assert in_c(pack_token_ids, tokens) is None
    with pytest.raises(KvorumError):
        pack_token_ids(tokens)
