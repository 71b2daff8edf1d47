"""Any value in `kv_transfer_params` has a meaning."""

import math

import pytest

from kvorum.client.engines.vllm.provenance.transfer_params import (
    UNLIMITED,
    drop_invalid_params,
    transfer_limits,
)
from tests.integration.vllm.fakes import FakeRequest


def limits_of(params):
    return transfer_limits(FakeRequest([], kv_transfer_params=params))


@pytest.mark.parametrize(
    ("value", "tokens"),
    [(0, 0), (127, 0), (600, 512), (600.0, 512), (10**400, UNLIMITED), (None, UNLIMITED)],
)
def test_a_cap_is_rounded_down_to_blocks(value, tokens):
    for name in ("max_offload_tokens", "lmcache.max_offload_tokens"):
        limits = limits_of({name: value, "max_load_tokens": value})
        assert (limits.save_tokens, limits.load_tokens, limits.error) == (tokens, tokens, None)


@pytest.mark.parametrize("value", [-1, 0.5, math.nan, math.inf, True, "600", [600], {}])
def test_an_invalid_cap_saves_nothing_and_loads_all(value):
    limits = limits_of({"max_offload_tokens": value, "max_load_tokens": value})
    assert (limits.save_tokens, limits.load_tokens) == (0, UNLIMITED)
    assert "max_offload_tokens" in limits.error


@pytest.mark.parametrize(
    ("tiers", "is_allowed"),
    [
        ([], False),
        ([{"medium": "CPU"}], False),
        ([{"locality": "local"}, 7], False),
        ([{"medium": "cpu"}, {"medium": "storage", "locality": "remote"}], True),
        ([{}], True),
        ([{"medium": []}, {"medium": "tape"}, None], True),
        ("cpu", True),
    ],
)
def test_the_cluster_is_remote_storage(tiers, is_allowed):
    assert limits_of({"kv_load_tiers": tiers}).allows_cluster == is_allowed


@pytest.mark.parametrize("params", ["text", [1], 7, True])
def test_parameters_that_are_no_object_are_dropped(params):
    request = FakeRequest([], kv_transfer_params=params)
    drop_invalid_params(request)
    assert request.kv_transfer_params is None
