"""Key extras change exactly the keys that they should, and reject bad input."""

import numpy as np
import pytest

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.extras import KeyExtras, MediaHash, check_extras
from kvorum.core.keys import chain_of


def keys(extras):
    return chain_of(bytes(64), 16, bytes(4 * 64), check_extras(extras)).keys


def test_equivalent_forms_give_equal_keys():
    assert keys(None) == keys(KeyExtras())
    assert keys("é") == keys("é".encode()) == keys(KeyExtras(cache_salt="é"))
    media = [MediaHash(1, 2, "a"), MediaHash(np.int64(5), 2, b"b")]
    assert keys(KeyExtras(media=media)) == keys(KeyExtras(media=media[::-1]))


def test_different_extras_share_no_key():
    cases = [None, "x", "xy", "xa\1\0y", KeyExtras(adapter="x"), KeyExtras("x", "y")]
    for item in (0, 1, "x"), (1, 1, "x"), (0, 2, "x"), (0, 1, "y"):
        cases += [KeyExtras(media=[MediaHash(*item)])]
    assert len({key for case in cases for key in keys(case)}) == 4 * len(cases)


@pytest.mark.parametrize(("offset", "shared"), [(0, 0), (15, 0), (16, 1), (63, 3), (64, 4)])
def test_blocks_before_an_image_are_shared(offset, shared):
    changed = keys(KeyExtras(media=[MediaHash(offset, 20, "cat")]))
    assert set(changed) & set(keys(None)) == set(changed[:shared])


@pytest.mark.parametrize("value", ["", 7, ["secret"], "secret" * 200, "secret\ud800"], ids=range(5))
@pytest.mark.parametrize(
    "make",
    [check_extras, lambda x: KeyExtras(adapter=x), lambda x: MediaHash(0, 1, x)],
    ids=["salt", "adapter", "digest"],
)
def test_a_bad_value_is_rejected_and_not_shown(make, value):
    with pytest.raises(InvalidArgumentError) as caught:
        make(value)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("span", [(-1, 1), (0, 0), (2**32, 1), (1.0, 1), (True, 1), (0, None)])
def test_bad_positions_are_rejected(span):
    with pytest.raises(InvalidArgumentError):
        MediaHash(*span, "x")


@pytest.mark.parametrize("media", [None, "x", [(0, 1, "x")], [MediaHash(0, 1, "x")] * 4097])
def test_bad_media_are_rejected(media):
    with pytest.raises(InvalidArgumentError):
        KeyExtras(media=media)


def test_the_salt_is_not_in_the_repr():
    assert "secret" not in repr(KeyExtras("secret"))
