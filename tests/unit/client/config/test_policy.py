"""A policy without a locality leaves that choice to the cluster, and so do its copies."""

import copy
import pickle
from dataclasses import replace

import pytest

from kvorum.client import NamespacePolicy


def pickled(policy):
    return pickle.loads(pickle.dumps(policy))  # noqa: S301  # our own


@pytest.mark.parametrize("locality", [None, "spread", "host"])
@pytest.mark.parametrize("duplicate", [replace, copy.copy, copy.deepcopy, pickled])
def test_a_copy_is_equal_and_makes_the_same_request(duplicate, locality):
    policy = NamespacePolicy(ttl_s=60, **({"locality": locality} if locality else {}))
    assert duplicate(policy) == policy
    assert duplicate(policy).to_message() == policy.to_message()


def test_policies_that_make_different_requests_are_not_equal():
    unnamed, spread = NamespacePolicy(), NamespacePolicy(locality="spread")
    assert unnamed.to_message() != spread.to_message()
    assert unnamed != spread
