"""Parsing and validation of per-request parameters, which any caller may send."""

import pytest

from kvorum.client.engines.shared.request_params import RequestParams
from kvorum.core.errors import InvalidArgumentError


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, []),
        ({"name": "a"}, [(None, 300)]),
        ({"pin_tokens": "512", "ttl_s": "1h"}, [(512, 3600)]),
        ({"pin_tokens": 512.0, "pins": [{"ttl_s": 1.5}]}, [(None, 1.5), (512, 300)]),
        ({"name": "a", "ttl_s": 0}, [(None, 0)]),
    ],
)
def test_pins_are_parsed_in_every_accepted_form(given, expected):
    assert [(x.pin_tokens, x.lifetime_s) for x in RequestParams.parse(given).pins] == expected


@pytest.mark.parametrize(
    "given",
    [
        True,
        {"ttl": 5},
        {"ttl_s": -1},
        {"ttl_s": "nan"},
        {"ttl_s": 0},
        {"pin_tokens": -1},
        {"pin_tokens": 1 << 70},
        {"name": "a/b"},
        {"pins": [{}] * 5},
        {"pins": [{"user": "a"}]},
        {"save": "perhaps"},
        {"user": ""},
        {"user": "\ud800", "x": 1},
        {"conversation": "x" * 257},
    ],
)
def test_invalid_parameters_are_rejected(given):
    with pytest.raises(InvalidArgumentError):
        RequestParams.parse(given)
