"""The names of cache salts, with and without their tags."""

import hashlib

import pytest

from kvorum.client.prompts.salts import is_unsaved, recorded_salt_names, salt_name, unsaved_salt
from kvorum.core.errors import InvalidArgumentError

TAG = "dynamo-cache-salt:"


def name_in_0_8(salt):
    return hashlib.sha256(b"kvorum.salt-name.v1\0" + salt.encode()).hexdigest()[:32]


def test_a_salt_has_one_name_with_and_without_dynamos_tag():
    spellings = ["red", b"red", f"{TAG}red", f"{TAG}red".encode(), f"{TAG}{TAG}red"]
    assert set(map(salt_name, spellings)) == {name_in_0_8("red")}
    assert len(set(map(salt_name, ["red", f"red{TAG}", f"x{TAG}red", TAG]))) == 4


@pytest.mark.parametrize("sent", ["red", f"{TAG}red"])
def test_every_name_that_an_engine_of_0_8_records_for_a_salt_is_known(sent):
    received = [tag + salt for tag in ("", TAG) for salt in (sent, unsaved_salt(sent))]
    assert {salt_name(sent), *map(name_in_0_8, received)} <= set(recorded_salt_names(sent))
    assert not set(recorded_salt_names(sent)) & set(recorded_salt_names("blue"))


@pytest.mark.parametrize("name", [salt_name, recorded_salt_names, unsaved_salt])
@pytest.mark.parametrize("salt", ["", 7])
def test_a_malformed_salt_is_refused(name, salt):
    with pytest.raises(InvalidArgumentError, match="cache salt"):
        name(salt)


def test_an_unsaved_salt_separates_the_same_callers_and_fits_vllms_limit():
    given = [None, "red", "blue", "x" * 128]
    salts = list(map(unsaved_salt, given))
    assert len(set(salts)) == len(given)
    assert max(map(len, salts)) <= 128
    assert list(map(unsaved_salt, salts)) == salts
    assert all(is_unsaved(salt) and is_unsaved(TAG + salt) for salt in salts)
    assert not any(map(is_unsaved, [*given, "", 7]))
